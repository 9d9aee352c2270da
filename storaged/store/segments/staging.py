"""Memory for the data of large writes, which reads and the drive both use without another copy.

The memory is aligned for direct I/O. It asks for huge pages, because each direct write has to pin
its pages and describe every one to the drive.

Always holds:
- An arena is reused only when no view of it is left, so the data behind a view never changes.
- The memory is bounded. When all arenas are in use, a write gets none, and copies each block.
"""

from __future__ import annotations

import ctypes
import mmap
from contextlib import suppress
from functools import cached_property
from weakref import WeakValueDictionary

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.wire import Buffer

ARENAS = 5
"""Enough for the 8 MiB that may queue for the drive, and as much that is being written."""
_ARENA_BYTES = OBJECT_SIZE
_Arena = ctypes.c_char * _ARENA_BYTES
_NO_MEMORY = memoryview(b"")


class Staging:
    """Hands out the memory of one store. Only the event loop calls it."""

    def __init__(self) -> None:
        self._in_use: WeakValueDictionary[int, object] = WeakValueDictionary()
        """Arenas by number. Every view refers to its arena, so the last view removes the entry."""
        self._rest = _NO_MEMORY
        """What is left of the newest arena."""

    @cached_property
    def _memory(self) -> mmap.mmap:
        memory = mmap.mmap(-1, ARENAS * _ARENA_BYTES, mmap.MAP_PRIVATE)
        with suppress(OSError):
            memory.madvise(mmap.MADV_HUGEPAGE)
        return memory

    def take(self, size_bytes: int) -> memoryview | None:
        """Return memory for whole blocks of one object, or None if there is none."""
        if size_bytes > len(self._rest):
            self._rest = _NO_MEMORY  # First, or this view would keep its arena in use.
            self._rest = self._free_arena()
        piece, self._rest = self._rest[:size_bytes], self._rest[size_bytes:]
        return piece or None

    def _free_arena(self) -> memoryview:
        """Take the lowest one, so that a light load touches little memory."""
        for number in range(ARENAS):
            if number not in self._in_use:
                with suppress(OSError):
                    arena = _Arena.from_buffer(self._memory, number * _ARENA_BYTES)
                    self._in_use[number] = arena
                    return memoryview(arena).cast("B")
        return _NO_MEMORY


class LargeData(dict[int, Buffer]):
    """Blocks by address, which go to the drive together without passing the log (S2)."""

    def __init__(self) -> None:
        self._runs: dict[int, memoryview] = {}
        """Staged data for consecutive addresses, by the first address."""

    def add(self, blocks: dict[int, Buffer], staged: memoryview | None) -> None:
        """Add a row's blocks. `staged` has all of them in their order, if they are in `Staging`."""
        self.update(blocks)
        if not staged:
            return
        addresses = list(blocks)
        if addresses[-1] - addresses[0] == len(blocks) - 1 and addresses == sorted(addresses):
            self._runs[addresses[0]] = staged
        else:
            self._runs |= {address: memoryview(data) for address, data in blocks.items()}

    def staged(self, start: int, end: int) -> list[memoryview]:
        """Return the data of one of its extents; nothing if some of it is not in `Staging`."""
        parts = []
        while part := self._runs.get(start):
            parts.append(part)
            start += len(part) // BLOCK_SIZE
        return parts if start == end else []
