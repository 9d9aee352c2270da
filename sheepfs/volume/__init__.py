"""One open VDI or snapshot: its map, reads, writes, flushes, copy-on-write and throttling.

`Volume` has an `Attached` as long as this mount holds the VDI; both that and a `FrozenVolume` read
through a `MapReader`.
"""
