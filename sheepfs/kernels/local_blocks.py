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
from contextlib import suppress
from itertools import compress, count, pairwise
from operator import sub
from queue import SimpleQueue
from typing import NamedTuple, TypeAlias

from sheepfs import syscalls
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

Ranges: TypeAlias = dict[int, tuple[int, int, int]]
"""Any key -> object, offset and length."""
Served: TypeAlias = dict[int, Buffer]
_CACHED, _HINT, _WAIT = range(3)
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


class _DeclinedError(Exception):
    """Only the node can tell."""


class _ColdError(Exception):
    """The disk is needed."""


class _Batch:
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
        self._found: dict[int, Buffer | None] = {}

    def read(self, mode: int) -> None:
        node, words = self._node, self._node.words
        found: dict[int, Buffer | None] = {}
        for key, (_, _, record) in self._shown.items():
            try:
                found[key] = _read(node, record, *self._ranges[key][1:], mode)
            except _ColdError:
                found[key] = None
            except (_DeclinedError, OSError):
                pass
        if found and mode != _HINT and _is_locked(node.lock) and words[layout.EPOCH] == self._epoch:
            for key, data in found.items():
                word, position, _ = self._shown[key]
                if words[word] == position >= words[layout.RECORDS.oldest]:
                    self._found[key] = data

    def deliver(self, served: Served) -> Ranges:
        cold = {}
        for key, data in self._found.items():
            if data is None:
                cold[key] = self._ranges[key]
            else:
                served[key] = data
            del self._ranges[key]
        return cold


def read_ranges(node: Node, epoch: int, ranges: Ranges, served: Served, /) -> Ranges:
    """Move ranges to `served`, or to the result if they need a `Reader`. The rest stay."""
    batch = _Batch(node, epoch, ranges)
    batch.read(_CACHED)
    return batch.deliver(served)


class Reader:
    """Waits for one node's disk in a thread which, if compiled, never takes the GIL.

    Args:
        bell: an eventfd, to which each batch that ends adds 1.
    """

    def __init__(self, node: Node, bell: int, /) -> None:
        self._node, self._bell = node, bell
        self._new: SimpleQueue[_Batch | None] = SimpleQueue()
        self._ended: deque[_Batch] = deque()

    def start(self, epoch: int, ranges: Ranges, /) -> None:
        """Begin a batch. Only `collect` may change `ranges`."""
        self._new.put(_Batch(self._node, epoch, ranges))

    def work(self) -> None:
        """Be that thread: start the disk for all new batches, and then wait for the oldest."""
        waiting: deque[_Batch] = deque()
        while True:
            if waiting and self._new.empty():
                self._end(waiting.popleft())
            elif new := self._new.get():
                new.read(_HINT)
                waiting.append(new)
            else:
                break
        for batch in waiting:
            self._end(batch)

    def _end(self, batch: _Batch) -> None:
        batch.read(_WAIT)
        self._ended.append(batch)
        os.eventfd_write(self._bell, 1)

    def collect(self) -> Served | None:
        """If the oldest batch has ended, take what was read out of its ranges, and return that."""
        if not self._ended:
            return None
        served: Served = {}
        self._ended.popleft().deliver(served)
        return served

    def close(self) -> None:
        """Let `work` return when all batches have ended."""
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


def _read(node: Node, record: bytes, offset: int, length: int, mode: int) -> Buffer:
    first, skip = divmod(offset, BLOCK_SIZE)
    slots = _locate(node, record, first, -(-(offset + length) // BLOCK_SIZE), mode)
    addresses, checksums = zip(*slots, strict=True)
    is_apart = map((1).__ne__, map(sub, addresses[1:], addresses))
    parts = [
        _load(node, addresses[start], list(checksums[start:end]), mode)
        for start, end in pairwise((0, *compress(count(1), is_apart), len(slots)))
    ]
    return memoryview(parts[0] if len(parts) == 1 else b"".join(parts))[skip : skip + length]


def _locate(node: Node, record: bytes, start: int, end: int, mode: int) -> list[tuple[int, int]]:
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
        page: Buffer = entry[2] if entry else b""
        if len(page) != BLOCK_SIZE:
            page = _load(node, address, [checksum], mode)
        at = (blocks.start - first) * SLOT.size
        slots += SLOT.iter_unpack(page[at : at + len(blocks) * SLOT.size])
    for block in own:
        slots[block - start] = SLOT.unpack_from(record, has.index(block) * PLACED_SIZE + 2)
    return slots


def _load(node: Node, address: int, checksums: list[int], mode: int) -> Buffer:
    """Return blocks or a page with consecutive addresses."""
    memory, span, blocks = node.words.cast("B"), node.words[layout.SPAN], len(checksums)
    if not address and checksums == [0]:
        return bytes(BLOCK_SIZE)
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
        raise _ColdError
    if len(data) != size or block_digests(memoryview(data)) != checksums:
        raise _DeclinedError
    return data
