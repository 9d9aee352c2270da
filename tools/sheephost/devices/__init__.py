"""Block devices: what is on them, LUKS headers and keys, and crypttab."""
