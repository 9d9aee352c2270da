"""A node's data directory, and the `Store` that keeps its objects (docs/internals/engine.md)."""
