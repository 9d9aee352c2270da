"""The daemon's door to its objects (docs/internals/engine.md), and the segment store behind it."""
