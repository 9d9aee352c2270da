"""The requests of one connection, queued by disk for the node's scheduler.

A request waits here before anything judges it. To the protocol that is the same as a delay in the
network, as if each disk had a connection of its own.

Always holds:
- A disk's changes and flushes are carried out in the order of arrival, and so are all its requests
  on one object, except reads and EXTENTS. A mount adds its cached writes to those answers.
- What still waits when its connection closes is never carried out: the client sends it again.
- A waiting request and its reply count as memory of the connection, which bounds the queues.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter
from typing import NamedTuple

from sheepfs import kernels
from sheepfs.core.errors import ProtocolError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.wire import HEADER, HEADER_SIZE, MAX_READS, MAX_WRITES, READS_ROW, Header, Op
from sheepfs.kernels import node_lane
from sheepfs.runtime import buffers
from sheepfs.runtime.scheduler import REQUEST_COST, SMALL_COST, Lane, Party, Scheduler, Turn
from storaged.net.client import Client, check_number, dispatch
from storaged.store.fast_path import Range, RecentMisses

REMOVAL_COST = 128 << 10
"""Of a PUNCH or a DELETE: it carries no data, but may free a thousand blocks."""
_LARGE_BYTES = 256 << 10
"""Such a write takes a quarter of its cost of the window: it goes to the drive once, in one run."""
_WAITING_BYTES = 1024
"""Approximate memory of a waiting request, besides its payload."""
_LEAST_KEPT = 256
_QUIET_SHARE = 1 / 8
"""Of the throttle's delay, for the small writes of a disk that uses no more than others."""
_READ, _READS, _WRITE, _WRITES = int(Op.READ), int(Op.READS), int(Op.WRITE), int(Op.WRITES)
_FLUSH, _REMOVALS = int(Op.FLUSH), frozenset({int(Op.PUNCH), int(Op.DELETE)})
_VDI, _OID = Header._fields.index("vdi"), Header._fields.index("oid")
_range_of = itemgetter(*map(Header._fields.index, ("oid", "offset", "span")))
_count_requests = kernels.pick(node_lane.count_requests)
_Answer = Callable[[SheepError | None], None]


class Preload(NamedTuple):
    """The reads that a frame of writes waits for."""

    held_bytes: int
    start: Callable[[Callable[[], None]], None]
    """Begins the reads, and calls its argument when they have ended."""
    apply: Callable[[Callable[[], None]], None]
    """Calls the function that applies the frame, with the results at hand."""


PlanPreload = Callable[[Sequence[Range]], Preload | None]
"""See `Preloader.for_writes`."""


class Sharing:
    """What the queues need of the node. The `Pacer` overrides this for a server with a store."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.write_delay_s: Callable[[int, int], float] = lambda writes, size_bytes: 0.0
        """Returns how long a disk pauses after so many writes, for the drive to catch up."""
        self.write_misses = RecentMisses()
        self.plan_preload: PlanPreload = lambda writes: None

    def end_when_stored(self, turn: Turn) -> None:
        """End the turn of changes when their data is durable: flushes wait behind it until then."""
        turn.end()


class _Disk:
    __slots__ = ("changes", "reads", "waiting_objects")

    def __init__(self, scheduler: Scheduler, vdi: int) -> None:
        # Requests that name no disk are readahead, or come from other nodes.
        party = Party(is_background=not vdi)
        self.waiting_objects: Counter[int] = Counter()
        """The objects that the waiting requests of `changes` are about."""
        self.changes, self.reads = Lane(scheduler, party), Lane(scheduler, party)


class DiskQueues:
    """Stands between a client's frames and their handlers.

    Args:
        refuse: answers a request for which the client has no handler.
        on_garbage: closes the connection, because a frame that had waited is malformed.
    """

    def __init__(
        self,
        client: Client,
        sharing: Sharing,
        refuse: Callable[[Client, Header], None],
        on_garbage: Callable[[str], None],
    ) -> None:
        self._client = client
        self._sharing = sharing
        self._refuse = refuse
        self._on_garbage = on_garbage
        self._disks: dict[int, _Disk] = {}
        self._prune_at = _LEAST_KEPT

    def receive(self, header: Header, payload: memoryview) -> None:
        """Carry out a request now, or when it is its disk's turn. Raises ProtocolError."""
        check_number(self._client, header)
        op, vdi, writes = header.op, header.vdi, 0
        if op == _WRITES and len(payload) >= HEADER_SIZE:
            # A batch has the writes of one disk, but names that disk only if it is a flush too.
            vdi = vdi or HEADER.unpack_from(payload)[_VDI]
            writes = min(header.span, MAX_WRITES, len(payload) // HEADER_SIZE)
            cost = writes * REQUEST_COST + len(payload)
        elif op == _READS:
            cost = _cost_of_reads(header, payload)
        elif op == _READ:
            cost = REQUEST_COST + _reply_bytes(header, payload)
        elif op == _WRITE:
            writes, cost = 1, REQUEST_COST + len(payload)
        elif op in _REMOVALS:
            writes, cost = 1, REMOVAL_COST
        else:
            self._keep_order(header, payload)
            return
        disk = self._disks.get(vdi) or self._add_disk(vdi)
        lane = disk.changes if writes else disk.reads
        preload = None
        if writes and self._sharing.write_misses.batches_to_load:
            preload = self._plan_preload(header, payload, writes)
        if not preload and lane.admit(cost):
            self._carry_out(lane, cost, writes, header, payload)
        else:
            self._wait(disk, lane, cost, writes, header, payload, preload)

    def read_turn(self, vdi: int, reads: int, size_bytes: int) -> Turn:
        """Count reads that have to wait for the drive, until the caller ends the turn."""
        disk = self._disks.get(vdi) or self._add_disk(vdi)
        return Turn(disk.reads, reads * REQUEST_COST + size_bytes)

    def read_queue(self, vdi: int) -> Lane:
        """Return where a disk's reads wait for their turn."""
        return (self._disks.get(vdi) or self._add_disk(vdi)).reads

    def change_queue(self, vdi: int) -> Lane:
        """Return where a disk's changes wait for their turn."""
        return (self._disks.get(vdi) or self._add_disk(vdi)).changes

    def pause_for_flush(self, vdi: int, answer: _Answer) -> _Answer:
        """See `Scheduler.pause_for_flush`."""
        scheduler = self._sharing.scheduler
        if scheduler.is_contended and (disk := self._disks.get(vdi)):
            return scheduler.pause_for_flush(disk.changes.party, answer)
        return answer

    def _plan_preload(self, header: Header, payload: memoryview, writes: int) -> Preload | None:
        if header.op in _REMOVALS or _WRITE not in self._client.handlers:
            return None
        self._sharing.write_misses.batches_to_load -= 1
        ranges = [_range_of(header)]
        if header.op == _WRITES:
            ranges = list(map(_range_of, HEADER.iter_unpack(payload[: writes * HEADER_SIZE])))
        # A large write is in no batch, and would have to be copied in order to wait here.
        return self._sharing.plan_preload([each for each in ranges if each[2] < _LARGE_BYTES])

    def _keep_order(self, header: Header, payload: memoryview) -> None:
        """A request that costs nothing waits only for the changes that it may depend on."""
        disk = self._disks.get(header.vdi)
        may_wait = disk and disk.changes.waiting and header.op != Op.EXTENTS
        if disk and may_wait and (header.op == _FLUSH or header.oid in disk.waiting_objects):
            self._wait(disk, disk.changes, 0, 0, header, payload)
        else:
            dispatch(self._refuse, self._client, header, payload)

    def _carry_out(
        self, lane: Lane, cost: int, writes: int, header: Header, payload: memoryview
    ) -> None:
        dispatch(self._refuse, self._client, header, payload)
        if writes:
            if cost > SMALL_COST and lane.party.gives_way:
                is_large = header.op == _WRITE and len(payload) >= _LARGE_BYTES
                self._sharing.end_when_stored(Turn(lane, cost // 4 if is_large else cost))
            if delay_s := self._sharing.write_delay_s(writes, len(payload)):
                is_quiet = cost <= SMALL_COST and not lane.party.gives_way
                lane.rest(delay_s * _QUIET_SHARE if is_quiet else delay_s)

    def _wait(
        self, disk: _Disk, lane: Lane, cost: int, writes: int, header: Header, payload: memoryview,
        preload: Preload | None = None,
    ) -> None:  # fmt: skip
        """Queue a request. With a `preload`, it also waits until those reads have ended."""
        client = self._client
        kept, received_ns = buffers.keep(payload), client.received_ns
        held_bytes = _WAITING_BYTES + len(kept) + _reply_bytes(header, kept)
        held_bytes += preload.held_bytes if preload else 0
        oids = _objects(header, kept, writes) if lane is disk.changes else set()
        disk.waiting_objects.update(oids)

        def start() -> None:
            for oid in oids:
                if left := disk.waiting_objects.pop(oid) - 1:
                    disk.waiting_objects[oid] = left
            client.hold(-held_bytes)
            if client.connection.closed:
                return
            # The writes of a batch are numbered between its own frame and the next one.
            newest, client.last_request = client.last_request, header.request
            try:
                work = partial(self._carry_out, lane, cost, writes, header, kept)
                if preload:
                    work = partial(preload.apply, work)
                client.connection.handle_late(received_ns, work)
            except ProtocolError as error:
                self._on_garbage(str(error))
            client.last_request = max(newest, client.last_request)

        client.hold(held_bytes)
        lane.wait(cost, start)
        if preload:
            preload.start(lane.defer(start))

    def _add_disk(self, vdi: int) -> _Disk:
        scheduler = self._sharing.scheduler
        if len(self._disks) >= self._prune_at:
            self._disks = {
                number: disk
                for number, disk in self._disks.items()
                if disk.changes.waiting or disk.changes.party in scheduler.active
            }
            self._prune_at = max(_LEAST_KEPT, 2 * len(self._disks))
        disk = self._disks[vdi] = _Disk(scheduler, vdi)
        return disk


def _objects(header: Header, payload: memoryview, writes: int) -> set[int]:
    if header.op == _WRITES:
        return {row[_OID] for row in HEADER.iter_unpack(payload[: writes * HEADER_SIZE])}
    return {header.oid} if header.oid else set()


def _cost_of_reads(header: Header, payload: memoryview) -> int:
    """Return the cost of a READS frame, whose handler has yet to check its length."""
    blocks = min(len(payload) // READS_ROW.size, MAX_READS)
    requests = _count_requests(bytes(payload[: blocks * READS_ROW.size]), (1 << blocks) - 1)
    # `span` counts the blocks that a mount on this host has read from the drive itself.
    return (requests + header.span) * REQUEST_COST + (blocks + header.span) * BLOCK_SIZE


def _reply_bytes(header: Header, payload: memoryview) -> int:
    """Return how much data a request reads."""
    if header.op == _READS:
        return len(payload) // READS_ROW.size * BLOCK_SIZE
    return min(header.span, OBJECT_SIZE) if header.op == _READ else 0
