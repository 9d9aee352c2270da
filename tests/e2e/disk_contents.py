"""Change the data of mounted disks, and check it."""

from __future__ import annotations

import ctypes
import os
from random import Random

from e2e.packed_site import MIB, digest


def discard(fd: int, offset: int, length: int) -> None:
    """Discard a range (fallocate with FALLOC_FL_PUNCH_HOLE)."""
    libc = ctypes.CDLL(None, use_errno=True)
    result = libc.fallocate(fd, 0x02 | 0x01, ctypes.c_int64(offset), ctypes.c_int64(length))
    assert result == 0, os.strerror(ctypes.get_errno())


def content(seed):
    """Return two objects and a half, of which a part compresses."""
    rng = Random(seed)
    return rng.randbytes(3 * MIB) + rng.randbytes(2 * MIB).hex().encode() + rng.randbytes(3 * MIB)


def change(site, name, data, seed):
    """Write inside a block, across two objects, and enough for a pack; return the disk's bytes."""
    rng, data = Random(seed), bytearray(data)
    sizes = {5000 + seed: 700, 4 * MIB - 6000: 20_000, 8 * MIB + 4096 * seed: MIB // 2}
    pieces = {offset: rng.randbytes(size) for offset, size in sizes.items()}
    site.write(name, pieces)
    for offset, piece in pieces.items():
        data[offset : offset + len(piece)] = piece
    return bytes(data)


def expect(site, disks):
    assert {name: digest(site.read(name)) for name in disks} == {
        name: digest(data) for name, data in disks.items()
    }
