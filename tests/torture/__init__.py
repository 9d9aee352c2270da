"""`tools/torture`: checked I/O on a real cluster whose parts fail (docs/reliability.md)."""
