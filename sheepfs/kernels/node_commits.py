"""A node's side of the commit lane: small writes and their flushes.

The twin of node_commits.h and node_store.h, and a part of the runs of node_lane.py. It works on the
store's own tables and open append, so Python or a later run can finish whatever a run has begun.

Always holds:
- A frame is taken whole, with the effects that the ordinary path would give it, or leaves no trace.
- Reads and local mounts see a write before it is acknowledged (S8).
- A flush is answered only when all rows that were accepted before it are durable (I1).
- An append that has not plainly succeeded is left to Python (I5).
Source: docs/internals/commit-lane.md.
"""

from __future__ import annotations

import ctypes
import struct
from array import array
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from mmap import mmap
from time import perf_counter_ns
from typing import Any, NamedTuple, Protocol

from xxhash import xxh3_64_intdigest

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.wire import (
    FLAG_BEHIND,
    FLAG_EARLY,
    FLAG_FLUSH,
    FLAG_ROOM,
    HEADER,
    HEADER_SIZE,
    MAX_WRITES,
    REPLY,
    Header,
    Op,
)
from sheepfs.kernels.block_writes import Pages
from sheepfs.kernels.lane import MOST_LEASES, Run, Stream

LARGEST_PAYLOAD = (128 << 10) + MAX_WRITES * HEADER_SIZE
"""Larger frames gain little, and one that the lane refuses is verified or decrypted twice."""
MOST_FLUSHES = 256
"""So many may wait. Python takes further ones, and counts them as their client's memory."""
MOST_HELD_ACKS = 16
"""So many acknowledgements may wait for a flush; more would fill the VDI's share of the cache."""
REQUEST_COST = 8 << 10
"""As in sheepfs/runtime/scheduler.py."""
IDLE, WRITING, BUSY = range(3)
"""The states of the log: no append is under way; a direct one is, which the lane may finish; or
Python has to take the next step."""
# As in storaged/store/segments/: keys.py, effects.py, ring.py and record.py.
_KEY_SIZE, _OVERHEAD, _PIECE, _VERSION_BYTES = 25, 64, 4068, 12
_SLOT = struct.Struct("<QQQ")
_EMPTY_PAGE = bytes(BLOCK_SIZE)

Flush = tuple[int, int, int, int, int, Any, int]
"""What `durable` has to reach; descriptor, request number, flags, time of arrival, client, disk."""


class Log(ctypes.Structure):
    """The journal's numbers, which a run changes in place. The first six are as in `Journal`.

    Attributes:
        state: `IDLE`, `WRITING` or `BUSY`.
        may_start: the lane may start direct appends.
        room_bytes: how much more of the log the run may fill.
        room_blocks: how many more blocks and pages it may write.
    """

    _fields_ = tuple(
        (name, ctypes.c_int64)
        for name in (
            *("head", "durable", "confirmed", "rows_end", "open_bytes", "is_due"),
            *("state", "may_start", "room_bytes", "room_blocks"),
        )
    )


class Effects(Protocol):
    """See storaged/store/segments/effects.py."""

    puts: dict[bytes, bytes]
    logged: dict[int, bytes]
    taken: list[int]
    freed: list[int]
    spills: list[bytes]
    objects: int


class Writer(Protocol):
    """A `DirectWriter`. The twin uses the methods, and node_store.h the attributes."""

    handles: tuple[int, int, Any]
    result: int | None

    def start(self, data: bytes, offset: int) -> bool: ...
    def take_success(self) -> bool: ...


class Limits(NamedTuple):
    """The numbers that last as long as a store is open."""

    log_blocks: int
    nonce: int
    append_blocks: int
    """Python seals an append of this size without waiting for a flush."""
    direct_bytes: int
    """The size of the largest direct append."""
    large_bytes: int
    """From this size on, a write bypasses the log."""
    most_slots: int
    """A record with more spills some."""


class Steps(NamedTuple):
    """The functions that a run calls. The first three are those of block_writes.py."""

    store: Callable[..., tuple[bytes, int] | None]
    surplus: Callable[[bytes, int], tuple[bytes, bytes, bytes, int, int] | None]
    spilled: Callable[[bytes, bytes], bytes]
    find_record: Callable[[bytes], bytes]
    """Returns no bytes if the record is absent, or needs the drive."""
    layer_of: Callable[[int], int]
    fits_gaps: Callable[[int, int], bool]
    failure: Callable[[], object]
    """Returns None unless the drive has failed, which a thread may find out at any time."""
    encode_open: Callable[[int], bytes]
    """Returns the open append for a position. node_store.h has its own encoder."""


class ViewLease(NamedTuple):
    """A view that local mounts rely on. The twin calls `follow`, and node_view.h imitates it."""

    follow: Callable[..., None]
    memory: mmap
    head: array[int]
    """Has the position of the next record."""


class StoreLease(NamedTuple):
    """A store that can accept small writes at once."""

    limits: Limits
    steps: Steps
    log: Log
    writer: Writer
    now: int
    changes: dict[bytes, bytes]
    """The newest part of the index."""
    pages: Pages
    pools: tuple[list[int], list[int], list[int]]
    """The free addresses: in long runs, in gaps, and of pages."""
    view: ViewLease | None
    open: Effects
    """The open append. Sealing it empties it in place."""
    accepted: Effects
    """Gets the effects of the whole run, for Python's books."""
    new_pages: dict[int, bytes]
    """Gets the pages that those have made."""
    sealed: list[tuple[int, dict[int, bytes]]]
    """Gets the end of each sealed append, and its data by address."""


class NodeLease(NamedTuple):
    """Which objects may be written."""

    epoch: int
    serving: Container[tuple[int, int]]
    held: Container[int]
    """Objects whose requests have to queue."""
    awaited: Container[int]
    """Objects whose next version a peer waits for."""
    store: StoreLease


class Side(Protocol):
    """The Python code that decides which writes a run may take. None leaves them to Python."""

    def lease_node(self) -> NodeLease | None: ...
    def lease_writes(self, client: Any, vdi: int, /) -> tuple[int, int] | None:
        """Return a disk's least token, and the highest cost that one of its frames may have."""


class Shared(NamedTuple):
    """What outlasts a run. So does the list `acks` of each stream's owner."""

    side: Side
    bell: int
    """The descriptor that is readable when a direct append has ended."""
    has_room: Callable[[], bool]
    flushes: list[Flush]
    """Those that wait for the log, in order."""
    written: list[tuple[Any, int, int, int, int, int]]
    """Gets each frame's client, disk, cost, numbers of writes and of bytes, and nanoseconds."""
    flushed: list[int]
    """Gets the nanoseconds of each answered flush."""


@dataclass
class _Draft:
    """The effects of one frame. They change nothing until `accept`."""

    lease: StoreLease
    puts: dict[bytes, bytes] = field(default_factory=dict)
    logged: dict[int, bytes] = field(default_factory=dict)
    freed: list[int] = field(default_factory=list)
    spills: list[bytes] = field(default_factory=list)
    pages: dict[int, bytes] = field(default_factory=dict)
    runs: list[int] = field(default_factory=list)
    gaps: list[int] = field(default_factory=list)
    overfull: dict[bytes, None] = field(default_factory=dict)

    def plan(self, write: Header, data: bytes) -> bool:
        """Add a write, as `plain_writes.plan` does."""
        lease, steps, key = self.lease, self.lease.steps, write.oid.to_bytes(_KEY_SIZE)
        old = self.puts.get(key) or lease.changes.get(key) or steps.find_record(key)
        if not old or old[:_VERSION_BYTES] != write.prev.to_bytes(_VERSION_BYTES, "little"):
            return False
        (pool, gap_pool, _), taken, blocks = lease.pools, self.runs, len(data) // BLOCK_SIZE
        has_gaps = len(self.gaps) < len(gap_pool)
        if has_gaps and (blocks == 1 or steps.fits_gaps(blocks, len(self.gaps))):
            pool, taken = gap_pool, self.gaps
        first, layer = write.offset // BLOCK_SIZE, steps.layer_of(write.oid)
        addresses = pool, self.logged, taken, None
        new = steps.store(old, write.version, lease.now, first, data, layer, lease.pages, addresses)
        if new is None:
            return False
        self.puts[key], slots = new
        if slots > lease.limits.most_slots:
            self.overfull[key] = None
        return True

    def spill(self, key: bytes) -> bool:
        """Move a record's surplus slots to new pages, as `Draft.save_encoded` does."""
        lease, (_, _, pool), (_, _, load) = self.lease, self.lease.pools, self.lease.pages
        while found := lease.steps.surplus(self.puts[key], lease.limits.most_slots):
            rest, slots, old, was_private, was_shared = found
            old_address, checksum, _ = _SLOT.unpack(old)
            if was_shared or len(self.pages) == len(pool):
                return False
            page = load((old_address, checksum)) if any(old) else _EMPTY_PAGE
            if page is None or (page := lease.steps.spilled(page, slots)) == _EMPTY_PAGE:
                return False
            if was_private:
                self.freed.append(old_address)
            address = pool[-1 - len(self.pages)]
            self.pages[address] = page
            new = _SLOT.pack(address, xxh3_64_intdigest(page) or 1, 0)
            self.spills.append(new + old + slots)
            self.puts[key] = rest + new
        return True

    def accept(self) -> bool:
        """Take effect if there is room, as by `Journal.measure` and `Journal.accept`."""
        lease, log, taken = self.lease, self.lease.log, [*self.runs, *self.gaps, *self.pages]
        header = _OVERHEAD + sum(map(len, [*self.puts.values(), *self.spills]))
        header += (_KEY_SIZE + 8) * len(self.puts) + 16 * len(self.logged)
        header += 8 * (len(taken) + len(self.freed) + len(self.spills))
        size = 2 * header * BLOCK_SIZE // _PIECE + len(self.logged) * BLOCK_SIZE
        blocks = len(self.logged) + len(self.pages)
        if size > log.room_bytes or blocks > log.room_blocks:
            return False
        log.room_bytes -= size
        log.room_blocks -= blocks
        log.open_bytes += size
        if lease.view:
            lease.view.follow(self.puts, self.pages, self.logged)
        lease.changes.update(self.puts)
        unwritten = lease.pages[0]
        unwritten.update(self.logged | self.pages)
        lease.new_pages.update(self.pages)
        for pool, used in zip(lease.pools, (self.runs, self.gaps, self.pages), strict=True):
            del pool[len(pool) - len(used) :]
        for effects in lease.open, lease.accepted:
            effects.puts |= self.puts
            effects.logged |= self.logged
            effects.taken += taken
            effects.freed += self.freed
            effects.spills += self.spills
        return True


def _writes_in(header: Header, frame: bytes) -> list[Header] | None:
    """Return the headers of a frame's writes, or None if the frame is not for this lane."""
    size = len(frame) - HEADER_SIZE
    if header.op == Op.WRITE:
        return [header] if header.span == size else None
    if header.oid or header.flags & ~FLAG_FLUSH:
        return None
    if header.op == Op.FLUSH:
        return None if size else []
    if header.op != Op.WRITES or not 0 < header.span <= min(MAX_WRITES, size // HEADER_SIZE):
        return None
    rows = frame[HEADER_SIZE : (1 + header.span) * HEADER_SIZE]
    writes = list(map(Header._make, HEADER.iter_unpack(rows)))
    last = header.request
    for write in writes:
        if write.op != Op.WRITE or write.request <= last:
            return None
        last = write.request
    return writes if len(rows) + sum([write.span for write in writes]) == size else None


def _is_plain(node: NodeLease, write: Header, vdi: int, least_token: int) -> bool:
    """Return whether a write passes the gate, and covers a few whole blocks."""
    return not (
        write.flags & ~FLAG_EARLY or write.vdi != vdi
        or write.token < least_token or write.epoch != node.epoch
        or not 0 < write.span < node.store.limits.large_bytes
        or (write.offset | write.span) % BLOCK_SIZE or write.offset + write.span > OBJECT_SIZE
        or write.version <= write.prev or (write.pool, write.pg) not in node.serving
        or write.oid in node.held or write.oid in node.awaited
    )  # fmt: skip


def _is_full(lease: StoreLease) -> bool:
    """Return whether Python has to seal the open append before any further row."""
    return bool(lease.log.open_bytes >= lease.limits.append_blocks * BLOCK_SIZE)


class Commits:
    """The writes and flushes of one run."""

    def __init__(self, run: Run, shared: Shared) -> None:
        self._run, self._shared = run, shared
        self.bell = shared.bell
        self._has_asked = False
        self._node: NodeLease | None = None
        self._disks: dict[tuple[int, int], tuple[int, int] | None] = {}
        self._flush_follows = False
        """The last frame of this batch was a flush, whose reply can carry the acknowledgements."""
        self._hurried: dict[Stream, None] = {}
        """The streams whose acknowledgements leave in this round."""

    def take(self, stream: Stream, header: Header, frame: bytes) -> bool:
        """Carry out a frame, or return False."""
        shared, began_ns = self._shared, perf_counter_ns()
        if (writes := _writes_in(header, frame)) is None:
            return False
        is_flush = header.op == Op.FLUSH or (header.op == Op.WRITES and header.flags)
        vdi = header.vdi if is_flush else writes[0].vdi
        node = self._lease_node()
        if not node or _is_full(node.store) or not (disk := self._lease_disk(stream, vdi)):
            return False
        least_token, most_cost = disk
        if is_flush and (header.token < least_token or len(shared.flushes) >= MOST_FLUSHES):
            return False
        if writes:
            cost = len(writes) * REQUEST_COST + len(frame) - HEADER_SIZE
            size = sum([write.span for write in writes])
            if cost > most_cost or not self._apply(node, writes, frame[-size:], vdi, least_token):
                return False
            stream.owner.acks.extend([write.request for write in writes])
            if not all(write.flags & FLAG_EARLY for write in writes):
                self._hurried[stream] = None
            took_ns = perf_counter_ns() - began_ns
            shared.written.append((stream.owner, vdi, cost, len(writes), size, took_ns))
        stream.last_request = writes[-1].request if writes else header.request
        self._flush_follows = bool(is_flush and header.flags & FLAG_BEHIND)
        if is_flush:
            self._flush(node.store, stream, header, began_ns)
        return True

    def end_batch(self, stream: Stream) -> None:
        """Follow the frames that a stream has received together, as `Client._handled` does."""
        if len(stream.owner.acks) > (MOST_HELD_ACKS if self._flush_follows else 0):
            self._hurried[stream] = None
        self._flush_follows = False

    def hear_bell(self) -> bool:
        """Finish the direct append that has ended, or return False."""
        if not (node := self._lease_node()):
            return False
        log = node.store.log
        if log.state != WRITING or not node.store.writer.take_success():
            return False
        log.confirmed, log.durable, log.state = log.durable, log.head, IDLE
        return True

    def end_round(self) -> None:
        """Start one append for the flushes of this round, and queue the replies that are due."""
        if self._node:
            lease = self._node.store
            self._answer_flushes(lease.log)
            if _is_full(lease):
                self._run.is_ending = True
            # If the run ends, Python starts the append, after it has added its own flushes.
            if lease.log.is_due and lease.log.state == IDLE and not self._run.is_ending:
                self._run.is_ending = not self._append(lease)
        for stream in self._hurried:
            acks = stream.owner.acks
            flags = FLAG_ROOM if self._shared.has_room() else 0
            stream.queue(Op.ACKS | REPLY, 0, struct.pack(f"<{len(acks)}I", *acks), flags=flags)
            acks.clear()
        self._hurried.clear()

    def _lease_node(self) -> NodeLease | None:
        if not self._has_asked:
            self._has_asked, self._node = True, self._shared.side.lease_node()
        return None if self._node is None or self._node.store.steps.failure() else self._node

    def _lease_disk(self, stream: Stream, vdi: int) -> tuple[int, int] | None:
        if (stream.fd, vdi) not in self._disks and len(self._disks) < MOST_LEASES:
            self._disks[stream.fd, vdi] = self._shared.side.lease_writes(stream.owner, vdi)
        return self._disks.get((stream.fd, vdi))

    def _apply(
        self, node: NodeLease, writes: list[Header], data: bytes, vdi: int, least_token: int
    ) -> bool:
        draft, start = _Draft(node.store), 0
        for write in writes:
            if not _is_plain(node, write, vdi, least_token):
                return False
            if not draft.plan(write, data[start : start + write.span]):
                return False
            start += write.span
        return all(map(draft.spill, draft.overfull)) and draft.accept()

    def _flush(self, lease: StoreLease, stream: Stream, header: Header, began_ns: int) -> None:
        log, end = lease.log, lease.log.rows_end
        if lease.open.puts:
            end, log.is_due = log.head + 1, True
        flush = end, stream.fd, header.request, header.flags, began_ns, stream.owner, header.vdi
        self._shared.flushes.append(flush)

    def _answer_flushes(self, log: Log) -> None:
        flushes = self._shared.flushes
        while flushes:
            end, fd, request, flags, began_ns, client, _ = flushes[0]
            if end > log.durable:
                return
            # The client may have gone, and another one may have got its descriptor.
            if not (stream := self._run.stream(fd)) or stream.owner is not client:
                self._run.is_ending = True
                return
            if flags & FLAG_BEHIND:
                stream.owner.acks.append(request)
                self._hurried[stream] = None
            else:
                stream.queue(Op.FLUSH | REPLY, request, b"")
            self._shared.flushed.append(perf_counter_ns() - began_ns)
            del flushes[0]

    def _append(self, lease: StoreLease) -> bool:
        """Start to write the open append, and seal it. False leaves it open, for Python."""
        log, limits, effects = lease.log, lease.limits, lease.open
        if not log.may_start:
            return False
        append = lease.steps.encode_open(log.head)
        offset = log.head % limits.log_blocks * BLOCK_SIZE
        fits = len(append) <= min(limits.direct_bytes, limits.log_blocks * BLOCK_SIZE - offset)
        if not (fits and lease.writer.start(append, offset)):
            return False
        log.head = log.rows_end = log.head + len(append) // BLOCK_SIZE
        log.room_bytes -= len(append) - log.open_bytes
        log.open_bytes = log.is_due = 0
        log.state = WRITING
        lease.sealed.append((log.head, effects.logged.copy()))
        for part in effects.puts, effects.logged, effects.taken, effects.freed, effects.spills:
            part.clear()
        effects.objects = 0
        return True
