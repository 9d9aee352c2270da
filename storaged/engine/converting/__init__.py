"""The segment engine on a directory that has had object files (docs/internals/conversion.md)."""
