"""Cold data: immutable, compressed, erasure-coded packs (docs/internals/packs.md)."""
