"""Erasure coding with Intel's ISA-L (Debian's libisal2), where it is installed and correct.

Always holds: ISA-L is used only after it has matched the Python coder in this process. It chooses
its instructions by the processor, so a test on another machine proves little.
"""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Sequence
from functools import cache
from hashlib import shake_128
from itertools import product

from sheepfs.core.stripes import MAX_DATA, MAX_PARITY
from storaged.cold import galois
from storaged.cold.galois import Matrix, Multiply

log = logging.getLogger(__name__)

_LIBRARY = "libisal.so.2"
_TABLE_BYTES = 32
"""For each factor, as erasure_code.h demands. The content depends on the processor."""
_TRIED_LENGTHS = (1, 15, 16, 33, 63, 64, 257, 4099)
"""Vectors have 16 to 64 bytes; shorter shards and the rest of longer ones take other paths."""


class Isal:
    """A `Multiply` that releases the GIL. Raises OSError if the library cannot be loaded."""

    def __init__(self) -> None:
        library = ctypes.CDLL(_LIBRARY)
        number, pointer = ctypes.c_int, ctypes.c_void_p
        self._init_tables, self._encode = library.ec_init_tables, library.ec_encode_data
        self._init_tables.argtypes = number, number, pointer, pointer
        self._encode.argtypes = number, number, number, pointer, pointer, pointer
        self._init_tables.restype = self._encode.restype = None

    def __call__(self, matrix: Matrix, shards: Sequence[bytes]) -> Sequence[bytes]:
        count, rows, length = len(shards), len(matrix), len(shards[0])
        if any(len(row) != count for row in matrix) or any(len(s) != length for s in shards):
            raise ValueError("the matrices do not fit")  # C would read past their ends.
        if not rows or not length:
            return [b""] * rows
        tables = ctypes.create_string_buffer(_TABLE_BYTES * count * rows)
        self._init_tables(count, rows, b"".join(matrix), tables)
        # `create_string_buffer` would make a new class for each length, which is slow.
        results = [bytearray(length) for _ in matrix]
        sources = (ctypes.c_char_p * count)(*shards)
        targets = (ctypes.c_void_p * rows)(*map(_address, results))
        self._encode(length, count, rows, tables, sources, targets)
        return list(map(bytes, results))


def _address(memory: bytearray) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def is_correct(multiply: Multiply) -> bool:
    """Return whether a coder matches the Python one, for each shape that codes need."""
    shapes = product(range(1, MAX_DATA + 1), range(1, MAX_PARITY + 1), _TRIED_LENGTHS)
    for count, rows, length in shapes:
        matrix = tuple(shake_128(bytes((count, rows, n))).digest(count) for n in range(rows))
        shards = [shake_128(bytes((count, n))).digest(length) for n in range(count)]
        if tuple(multiply(matrix, shards)) != galois.multiply(matrix, shards):
            return False
    return True


@cache
def fastest_coder() -> Multiply:
    """Return ISA-L if it can be used, else the Python coder. Blocks at first."""
    try:
        coder = Isal()
    except OSError as error:
        log.warning("erasure coding is slow without the package libisal2: %s", error)
        return galois.multiply
    if not is_correct(coder):
        log.error("%s computes wrong results on this processor, and is not used", _LIBRARY)
        return galois.multiply
    return coder
