"""The seeds of disasters, and of an administrator who errs. See docs/internals/simulation.md."""
