"""The log-first segment store (docs/internals/segments.md). Its door is store.py and rows.py."""
