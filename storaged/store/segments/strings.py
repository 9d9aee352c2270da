"""A list of byte strings as one: their number, their lengths, and then themselves."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import accumulate

LENGTH_SIZE = 4


def join(strings: Sequence[bytes]) -> bytes:
    """Return what `split` reads."""
    lengths = struct.pack(f"<I{len(strings)}I", len(strings), *map(len, strings))
    return lengths + b"".join(strings)


def split(data: bytes) -> list[bytes]:
    """Return the strings at the start of verified data."""
    (count,) = struct.unpack_from("<I", data)
    lengths = struct.unpack_from(f"<{count}I", data, LENGTH_SIZE)
    ends = list(accumulate(lengths, initial=LENGTH_SIZE * (count + 1)))
    return list(map(data.__getitem__, map(slice, ends, ends[1:])))
