"""Reading many blocks into one buffer, for a resync, a pack or a large read.

Long runs are read past the page cache. Filling the cache takes several times as much processor time
as the read itself, and a rebuild would push out everything that clients use. A caller that will
read the same blocks again asks for a `cached` read.

Always holds:
- Every byte returned was checked against its slot's checksum (I11).
- Table and data are of one moment, with every row accepted until then (S8).
- This module judges no damage. After any failure the caller uses reading.py, which does.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import compress

from sheepfs import kernels
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.runs import ranges
from sheepfs.kernels.block_reads import are_good
from sheepfs.kernels.block_writes import digests_of
from sheepfs.runtime import buffers
from storaged.store.rows import HEADROOM, Extract, Table
from storaged.store.segments import lookup
from storaged.store.segments.files import Files, extents
from storaged.store.segments.listing import table_of
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Task

_LONG_RUN = 128
"""In blocks. Shorter runs go through the page cache, which can read all of them at once."""
_are_good = kernels.pick(are_good)
_digests_of = kernels.pick(digests_of)
_MOST_DIRECT_RUNS = 3
"""Of a client's read. They are read one after the other."""


def extract(
    state: State, name: int, choose: Callable[[Table], Sequence[int]], cached: bool
) -> Task[Extract | None]:
    """Read the chosen blocks, which ascend. None: one is packed, damaged or unreadable."""
    table = yield from state.cache.one(table_of, state, name)
    blocks, stored, entries = choose(table), table.addresses, table.checksums
    if len(blocks) < len(stored):
        stored, entries = (tuple([column[n] for n in blocks]) for column in (stored, entries))
    addresses = list(compress(stored, entries))
    if not all(addresses):
        return None
    holes = [n for n in blocks if not table.checksums[n]] if len(addresses) < len(blocks) else []
    if not addresses:
        return Extract(table.stat, blocks, holes, memoryview(bytearray(HEADROOM)))
    unwritten, newer = state.cache.unwritten, {}
    if unwritten:
        newer = {n: unwritten[each] for n, each in enumerate(addresses) if each in unwritten}

    def load() -> Extract | None:
        try:
            buffer = _read(state.files, addresses, cached)
        except OSError:
            return None
        data = buffer[HEADROOM:]
        for n, block in newer.items():
            data[n * BLOCK_SIZE : (n + 1) * BLOCK_SIZE] = block
        is_good = _are_good(data, array("Q", filter(None, entries)))
        return Extract(table.stat, blocks, holes, buffer) if is_good else None

    return (yield from state.tasks.read(load))


def read_directly(state: State, name: int, offset: int, length: int) -> Task[memoryview | None]:
    """Read whole blocks past the page cache. None unless all are good, in place and in few runs."""
    files, end = state.files, offset + length
    if (offset | length) % BLOCK_SIZE or not 0 <= offset < end <= OBJECT_SIZE:
        return None
    blocks = offset // BLOCK_SIZE, end // BLOCK_SIZE
    table = array("Q", (yield from state.cache.one(lookup.run, state, name, *blocks)))
    addresses, checksums = table[::3].tolist(), table[1::3].tobytes()
    if lookup.is_one_run(addresses):
        runs = [(addresses[0], addresses[-1] + 1)]
    elif not all(addresses) or len(runs := ranges(addresses)) > _MOST_DIRECT_RUNS:
        return None
    if (unwritten := state.cache.unwritten) and not unwritten.keys().isdisjoint(addresses):
        return None
    if files.disk.pread is not os.pread or not (data := buffers.take(length)):
        return None

    def load() -> bool:
        rest = data
        for start, stop in runs:
            (number, block), size = divmod(start, files.span), (stop - start) * BLOCK_SIZE
            if not _read_into(files.segments[number][0], rest[:size], block * BLOCK_SIZE, True):
                return False
            rest = rest[size:]
        return _digests_of(data) == checksums

    return data if (yield from state.tasks.read(load)) else None


def gather(
    state: State, objects: Sequence[Sequence[tuple[int, int]]]
) -> Task[list[memoryview | None]]:
    """Read blocks of several objects, by the addresses and checksums found in this step.

    Returns the data of each object, or None if one of its blocks is damaged or unreadable.
    """
    addresses = [address for blocks in objects for address, _ in blocks]
    if not addresses:
        return [memoryview(b"")] * len(objects)
    unwritten = state.cache.unwritten
    newer = {n: unwritten[each] for n, each in enumerate(addresses) if each in unwritten}

    def load() -> list[memoryview | None]:
        try:
            rest = _read(state.files, addresses, False)[HEADROOM:]
        except OSError:
            return [None] * len(objects)
        for n, block in newer.items():
            rest[n * BLOCK_SIZE : (n + 1) * BLOCK_SIZE] = block
        found: list[memoryview | None] = []
        for blocks in objects:
            data, rest = rest[: len(blocks) * BLOCK_SIZE], rest[len(blocks) * BLOCK_SIZE :]
            checksums = array("Q", [checksum for _, checksum in blocks])
            found.append(data if not blocks or _are_good(data, checksums) else None)
        return found

    return (yield from state.tasks.read(load))


def _read(files: Files, addresses: list[int], cached: bool) -> memoryview:
    """Return unverified blocks behind `HEADROOM`. A short read leaves zeros. Raises OSError."""
    runs, size = ranges(addresses), len(addresses) * BLOCK_SIZE
    is_real = files.disk.pread is os.pread
    if is_real and len(addresses) >= _LONG_RUN:
        buffer = buffers.take_or_allocate(HEADROOM + size)
    else:
        buffer = memoryview(bytearray(HEADROOM + size))
    is_direct = not cached and len(addresses) >= _LONG_RUN * len(runs)
    if not (is_real and is_direct):
        files.prefetch(extents(addresses))
    at = HEADROOM
    for start, end in runs:
        fd, offset = files.segments[start // files.span][0], start % files.span * BLOCK_SIZE
        piece = buffer[at : (at := at + (end - start) * BLOCK_SIZE)]
        if not (is_real and _read_into(fd, piece, offset, is_direct)):
            piece[:] = files.disk.pread(fd, len(piece), offset).ljust(len(piece), b"\0")
    return buffer


def _read_into(fd: int, into: memoryview, offset: int, is_direct: bool) -> bool:
    """Fill a buffer; return False if that fails, as direct reads do on some file systems."""
    with suppress(OSError):
        if not is_direct:
            return os.preadv(fd, [into], offset) == len(into)
        # Not kept open: a large drive has thousands of segments.
        direct = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_DIRECT)
        try:
            return os.preadv(direct, [into], offset) == len(into)
        finally:
            os.close(direct)
    return False
