"""The report that goes with a question or a bug: what it has, and what it must not have."""
