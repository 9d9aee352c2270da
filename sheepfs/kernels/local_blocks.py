"""Reading ranges of objects from a node's segments, by its view. The twin of local_blocks.c.

Always holds:
- A range is served only if none of its addresses was busy before it was read, and if afterwards its
  record has the same position, the epoch is the reader's, and the node still runs. Checksums then
  only have to find damage (I11): a guest can craft them.
- Outside `Reader.work`, only pages that mincore(2) has just found in memory are read.
"""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
from array import array
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from itertools import compress, count, pairwise
from operator import sub
from queue import SimpleQueue
from typing import Any, NamedTuple, TypeAlias

from sheepfs.core import segment_view as layout
from sheepfs.core.checksums import block_digests
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE
from sheepfs.core.segment_view import (
    BUSY,
    BUSY_SIZE,
    ENTRY,
    PAGE_SLOTS,
    PLACED_SIZE,
    SLOT,
    TABLES,
    WAYS,
)
from sheepfs.core.wire import Buffer
from sheepfs.runtime import syscalls

Ranges: TypeAlias = dict[int, tuple[int, int, int]]
"""Any key -> object, offset and length."""
Served: TypeAlias = dict[int, Buffer]
MOST_RUNS = 32
"""An uncached range that needs more requests to the drive is left to the node. The node spreads
those requests over time, and learns that the object is worth defragmenting."""
_CACHED, _HINT, _WAIT = range(3)
_COLD_PAGE, _COLD, _GOOD = range(3)
"""How far a range has got: it lacks a page of slots, it lacks data, or it has been read."""
_PAGE = mmap.PAGESIZE
# PyDLL keeps the interpreter's lock: the call never waits, and is made for every read.
_mincore = ctypes.PyDLL(None).mincore
_mincore.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p)


def is_cached(address: int, size: int) -> bool | None:
    """Return whether all of a mapped range is in memory; None if mincore(2) fails."""
    skip = address % _PAGE
    found = (ctypes.c_char * -(-(skip + size) // _PAGE))()
    return None if _mincore(address - skip, skip + size, found) else 0 not in found.raw


def read_cached(fd: int, address: int, offset: int, size: int) -> bytearray | None:
    """Return bytes of a file that is mapped at `address`; None unless all are in memory.

    Raises OSError.
    """
    if not is_cached(address + offset, size):
        return None
    data = bytearray(size)
    try:
        return data if syscalls.preadv(fd, (data,), offset, syscalls.RWF_NOWAIT) == size else None
    except BlockingIOError:
        return None


class Node(NamedTuple):
    """What is open of a node. Segment n is file 2n, and table file n is file 2n + 1."""

    words: memoryview
    """Its view."""
    lock: int
    """A descriptor of the view."""
    files: array[int]
    """For each file its descriptor, and where it is mapped: 0 if it is not open."""
    wanted: set[int]
    """Gets files that were needed, and are not open."""
    located: dict[tuple[int, int, int], tuple[int, Any]]
    """For the cold ranges of the latest `read_ranges`: their record's position, and their slots.
    A `Reader` then need not read the same pages again."""


class _DeclinedError(Exception):
    """Only the node can tell."""


class Batch:
    """Ranges that are read together. Their records are looked up at once."""

    def __init__(self, node: Node, epoch: int, ranges: Ranges) -> None:
        if node.words.nbytes != layout.SIZE:
            raise ValueError("not a view")
        self._node, self._epoch, self._ranges = node, epoch, ranges
        self._shown = {
            key: entry
            for key, (oid, offset, length) in ranges.items()
            if 0 < length <= OBJECT_SIZE - offset
            and (entry := _find(node.words, layout.RECORDS, oid))
        }
        self._stages = dict.fromkeys(self._shown, _COLD_PAGE)
        self._slots: dict[int, list[tuple[int, int]]] = {}
        self._data: Served = {}

    def read_cached(self) -> None:
        self.advance(_COLD_PAGE, _CACHED, _CACHED)

    def read_from_drive(self) -> None:
        self.advance(_COLD, _HINT, _HINT)
        self.advance(_COLD_PAGE, _HINT, _HINT)
        self.advance(_COLD_PAGE, _WAIT, _HINT)
        self.advance(_COLD, _WAIT, _WAIT)

    def cold_requests(self) -> int:
        """Return the requests to the drive that the unread ranges need, as far as is known."""
        return sum(
            _split([address for address, _ in self._slots[key]])[1] if stage == _COLD else 1
            for key, stage in self._stages.items()
            if stage != _GOOD
        )

    def advance(self, stage: int, for_pages: int, for_data: int) -> None:
        """Go on with the ranges that have got as far as `stage`."""
        for key in [key for key, reached in self._stages.items() if reached == stage]:
            try:
                self._stages[key] = self._read(key, for_pages, for_data)
            except (_DeclinedError, OSError):
                del self._stages[key]

    def _read(self, key: int, for_pages: int, for_data: int) -> int:
        _, offset, length = self._ranges[key]
        first, skip = divmod(offset, BLOCK_SIZE)
        end = -(-(offset + length) // BLOCK_SIZE)
        slots = self._slots.get(key) or _locate(
            self._node, self._shown[key][2], first, end, for_pages
        )
        if slots is None:
            return _COLD_PAGE
        self._slots[key] = slots
        if (data := _read_blocks(self._node, slots, for_data, len(self._shown) == 1)) is None:
            return _COLD
        self._data[key] = memoryview(data)[skip : skip + length]
        return _GOOD

    def keep_slots(self) -> None:
        self._node.located.clear()
        for key, stage in self._stages.items():
            if stage == _COLD:
                self._node.located[self._ranges[key]] = self._shown[key][1], self._slots[key]

    def reuse_slots(self) -> int:
        """Take the kept slots whose records have not changed; return the batch's requests."""
        requests = 0
        for key, (_, position, _) in self._shown.items():
            kept_at, slots = self._node.located.get(self._ranges[key], (None, []))
            if kept_at == position:
                self._slots[key], self._stages[key] = slots, _COLD
                requests += _split([address for address, _ in slots])[1]
            else:
                requests += 1
        return requests

    def validate(self) -> None:
        """Decline the ranges that may have changed while they were read."""
        words = self._node.words
        is_dead = _GOOD in self._stages.values() and not _is_locked(self._node.lock)
        if is_dead or words[layout.EPOCH] != self._epoch:
            self._stages.clear()
        for key, (word, position, _) in self._shown.items():
            if not words[word] == position >= words[layout.RECORDS.oldest]:
                self._stages.pop(key, None)

    def deliver(self, served: Served) -> Ranges:
        cold = {}
        for key, stage in self._stages.items():
            if stage == _GOOD:
                served[key] = self._data[key]
            else:
                cold[key] = self._ranges[key]
            del self._ranges[key]
        return cold


def read_ranges(node: Node, epoch: int, ranges: Ranges, served: Served, /) -> Ranges:
    """Move ranges to `served`, or to the result if they need a `Reader`. The rest stay."""
    batch = Batch(node, epoch, ranges)
    batch.read_cached()
    batch.validate()
    batch.keep_slots()
    return batch.deliver(served)


class Reader:
    """Waits for one node's disk in threads which, if compiled, never take the GIL.

    Args:
        bell: an eventfd, to which each batch that ends adds 1.
    """

    def __init__(self, node: Node, bell: int, /) -> None:
        self._node, self._bell = node, bell
        self._new: SimpleQueue[tuple[int, Batch] | None] = SimpleQueue()
        self._ended: deque[tuple[int, Batch]] = deque()

    def start(
        self, number: int, epoch: int, ranges: Ranges, into: memoryview | None = None, /
    ) -> int:
        """Begin a batch, and return its requests to the drive. Only `collect` may change `ranges`.

        A range whose page of slots is not in memory counts as one request.

        Args:
            into: aligned memory for the only range. The compiled kernel then reads long runs past
                the page cache, which changes only their cost.
        """
        batch = Batch(self._node, epoch, ranges)
        requests = batch.reuse_slots()
        self._new.put((number, batch))
        return requests

    def work(self) -> None:
        """Be one of those threads, which reads one batch at a time.

        The drive gets all pages of a batch at once, and then all its data.
        """
        for number, batch in iter(self._new.get, None):
            batch.read_from_drive()
            batch.validate()
            self._ended.append((number, batch))
            os.eventfd_write(self._bell, 1)
        self._new.put(None)  # This ends the next thread.

    def collect(self) -> tuple[int, Served] | None:
        """If a batch has ended, return its number and its data, whose keys leave its ranges."""
        if not self._ended:
            return None
        number, batch = self._ended.popleft()
        served: Served = {}
        batch.deliver(served)
        return number, served

    def close(self) -> None:
        """Let each call of `work` return when no batch is left for it."""
        self._new.put(None)


def _is_locked(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _find(words: memoryview, shelf: layout.Shelf, key: int) -> tuple[int, int, bytes] | None:
    """Return which word has an entry's position, that position, and a copy of its content."""
    oldest, table, buckets, ring, size = shelf
    at = table + key % buckets * 2 * WAYS
    if key not in (keys := words[at : at + WAYS].tolist()):
        return None
    position = words[word := at + WAYS + keys.index(key)]
    if (start := position % size + ENTRY.size) > size:
        return None
    found, length = ENTRY.unpack_from(words, ring + start - ENTRY.size)
    if found != key or length > min(BLOCK_SIZE, size - start):
        return None
    content = words.cast("B")[ring + start : ring + start + length].tobytes()
    return (word, position, content) if words[word] == position >= words[oldest] else None


def _split(addresses: Sequence[int]) -> tuple[list[int], int]:
    """Return where each run or hole starts, and the number of runs."""
    is_apart = map((1).__ne__, map(sub, addresses[1:], addresses))
    starts = [0, *compress(count(1), is_apart)]
    return starts, len([at for at in starts if addresses[at]])


def _read_blocks(
    node: Node, slots: list[tuple[int, int]], mode: int, is_alone: bool
) -> Buffer | None:
    """Return the data of slots; None if that needs the disk."""
    addresses, checksums = zip(*slots, strict=True)
    starts, runs = _split(addresses)
    if mode == _HINT and runs > MOST_RUNS:
        raise _DeclinedError
    if mode == _HINT and runs == 1 and is_alone:
        return None  # Hints let requests overlap, so a batch of one request needs none.
    parts, is_cold = [], False
    for start, end in pairwise((*starts, len(slots))):
        if part := _load(node, addresses[start], list(checksums[start:end]), mode):
            parts.append(part)
        elif mode == _HINT:
            is_cold = True
        elif runs > MOST_RUNS:
            raise _DeclinedError
        else:
            return None
    if is_cold:
        return None
    return parts[0] if len(parts) == 1 else b"".join(parts)


def _locate(
    node: Node, record: bytes, start: int, end: int, mode: int
) -> list[tuple[int, int]] | None:
    """Return the slots of the blocks [start, end); None if that needs the disk."""
    has = layout.positions_in(len(record)).unpack_from(record)
    own = set(filter(range(start, end).__contains__, has))
    slots: list[tuple[int, int]] = []
    for first in range(start - start % PAGE_SLOTS, end, PAGE_SLOTS):
        blocks = range(max(start, first), min(end, first + PAGE_SLOTS))
        position = BLOCKS_PER_OBJECT + first // PAGE_SLOTS
        if position not in has or own.issuperset(blocks):
            slots += [(0, 0)] * len(blocks)
            continue
        address, checksum = SLOT.unpack_from(record, has.index(position) * PLACED_SIZE + 2)
        entry = _find(node.words, layout.PAGES, address)
        is_shown = entry and len(entry[2]) == BLOCK_SIZE
        page = entry[2] if entry and is_shown else _load(node, address, [checksum], mode)
        if page is None:
            continue  # Go on, so that a hint reaches all pages of the range.
        at = (blocks.start - first) * SLOT.size
        slots += SLOT.iter_unpack(page[at : at + len(blocks) * SLOT.size])
    if len(slots) < end - start:
        return None
    for block in own:
        slots[block - start] = SLOT.unpack_from(record, has.index(block) * PLACED_SIZE + 2)
    return slots


def _load(node: Node, address: int, checksums: list[int], mode: int) -> Buffer | None:
    """Return blocks or a page with consecutive addresses; None if that needs the disk."""
    memory, span, blocks = node.words.cast("B"), node.words[layout.SPAN], len(checksums)
    if not address and checksums == [0]:
        return bytearray(BLOCK_SIZE)  # Unlike `bytes`, this maps its pages.
    if not address or not span or address % span + blocks > span:
        raise _DeclinedError
    file, at = address % TABLES // span * 2 + (address >= TABLES), address % BUSY_SIZE
    busy = memory[BUSY : BUSY + BUSY_SIZE]
    is_busy = any(busy[at : at + blocks]) or any(busy[: max(0, at + blocks - BUSY_SIZE)])
    if is_busy or 2 * file + 1 >= len(node.files):
        raise _DeclinedError
    fd, mapped = node.files[2 * file : 2 * file + 2]
    if not mapped:
        node.wanted.add(file)
        raise _DeclinedError
    offset, size = address % span * BLOCK_SIZE, blocks * BLOCK_SIZE
    data: Buffer | None = None
    if mode == _WAIT:
        data = os.pread(fd, size, offset)
    elif mode == _HINT:
        os.posix_fadvise(fd, offset, size, os.POSIX_FADV_WILLNEED)
    else:
        with suppress(OSError):
            data = read_cached(fd, mapped, offset, size)
    if data is None:
        return None
    if len(data) != size or block_digests(memoryview(data)) != checksums:
        raise _DeclinedError
    return data
