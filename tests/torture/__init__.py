"""`tools/torture`: checked I/O on a cluster whose parts fail (docs/reference/reliability.md)."""
