"""Checksums of many blocks at once: what large reads and writes spend most of their time on."""

from __future__ import annotations

from xxhash import xxh3_64_intdigest

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE

BLOCK_SLICES = [slice(start, start + BLOCK_SIZE) for start in range(0, OBJECT_SIZE, BLOCK_SIZE)]


def block_digests(view: memoryview) -> list[int]:
    """Return the xxh3_64 of each 4 KiB of up to 4 MiB; the last piece may be shorter."""
    return [xxh3_64_intdigest(view[block]) for block in BLOCK_SLICES[: -(-len(view) // BLOCK_SIZE)]]
