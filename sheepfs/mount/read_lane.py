"""What the read lane may do in a mount, and the accounts of what it has done.

Always holds:
- Granting a lease starts no task and sets no timer, because the run would not notice them.
- When a run has ended, each of its frames in flight is pending on its link and has a turn, as if
  Python had sent it. Either Python or a later run may take the reply.
Source: docs/internals/read-lane.md.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from sheepfs import kernels
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Header
from sheepfs.kernels import mount_lane
from sheepfs.kernels.lane import Events, StreamLease
from sheepfs.kernels.mount_lane import CALLBACK, FD, FH, LEFT, READ, MapLease, ObjectLease
from sheepfs.mount.file_requests import Requests
from sheepfs.mount.handles import Handle
from sheepfs.net.lane_switch import LaneSwitch
from sheepfs.net.link import Link
from sheepfs.poller import Poller
from sheepfs.replication.read_batches import Burst
from sheepfs.scheduler import REQUEST_COST, Turn

_COST = REQUEST_COST + BLOCK_SIZE
_serve = kernels.pick(mount_lane.serve)


class ReadLane:
    """The `mount_lane.Side` of a mount.

    Args:
        files: the open files that are not fenced, by handle.
        on_run: gets the three numbers that `mount_lane.serve` returns after its events.
    """

    def __init__(
        self,
        poller: Poller,
        shared: mount_lane.Shared,
        files: dict[int, Handle],
        requests: Requests,
        on_run: Callable[[int, int, int], None],
    ) -> None:
        self._epoll = poller.epoll
        self._shared = shared
        self._files = files
        self._requests = requests
        self._on_run = on_run
        self._links: dict[int, Link] = {}
        """Those that the lane has sent on, by descriptor."""
        self._adopted: dict[int, tuple[Link, Turn]] = {}
        """The flights that have outlasted a run."""
        self.switch = LaneSwitch(poller, self._run, self._links.clear)

    def lease_disk(self, fh: int) -> tuple[int, MapLease, ObjectLease] | None:
        """See `mount_lane.Side`."""
        handle = self._files.get(fh)
        if handle is None or not handle.node.attached or handle.node.volume.throttle is not None:
            return None
        room = handle.node.lanes.reads.room()
        lease_reads = getattr(handle.node.volume, "lease_reads", None)
        if room is None or lease_reads is None or not (lease := lease_reads()):
            return None
        return room // _COST, lease[0], lease[1]

    def lease_stream(self, fd: int, link: Link | None) -> StreamLease | None:
        """See `lane.Streams`."""
        if link is None and (link := self._links.get(fd)) is None:
            return None
        self._links[fd] = link
        return link.connection.lend(link.pending, 0)

    def return_stream(
        self, fd: int, received_bytes: int, start: int, end: int, unsent: bytes, last: int
    ) -> None:
        """See `lane.Streams`."""
        self._links[fd].connection.take_back(received_bytes, start, end, unsent)

    def _run(self, timeout_s: float, _: int) -> Events:
        events, taken, answered, left_bytes = _serve(self._epoll, timeout_s, self, self._shared)
        replies = len(self._shared.done)
        if taken or replies:
            self._settle()
        self._on_run(taken, answered, left_bytes)
        self.switch.count_run(replies)
        return events

    def _settle(self) -> None:
        """Count the reads that a run has answered, and adopt the flights that it has left."""
        flights, adopted = self._shared.flights, self._adopted
        for number in [each for each in adopted if each not in flights]:
            link, turn = adopted.pop(number)
            del link.pending[number]
            turn.end()
        for number, flight in flights.items():
            if number not in adopted:
                link, lane = self._links[flight[FD]], self._files[flight[FH]].node.lanes.reads
                link.pending[number] = flight[CALLBACK] = partial(self._take_over, number)
                adopted[number] = link, Turn(lane, flight[LEFT].bit_count() * _COST)
        counts: dict[int, int] = {}
        for fh, count, took_ns in self._shared.done:
            self._files[fh].node.traffic.read.add_many(count, took_ns, count * BLOCK_SIZE)
            counts[fh] = counts.get(fh, 0) + count
        for fh, count in counts.items():
            self._files[fh].node.lanes.reads.charge(count * _COST)
        self._shared.done.clear()

    def _take_over(
        self, number: int, link: Link, header: Header | None, payload: memoryview | None
    ) -> None:
        """Finish a flight in Python: its reply has come this way, or its link is lost."""
        fh, _, began_ns, left, packed, _ = self._shared.flights.pop(number)
        _, turn = self._adopted.pop(number)
        cost = left.bit_count() * _COST
        turn.end(max(turn.cost - cost, 0))
        turn.lane.charge(cost)
        reads = {unique: (offset, BLOCK_SIZE) for unique, offset in READ.iter_unpack(packed)}
        answer = partial(self._requests.answer_reads, fh, reads, began_ns, turn, _COST)
        Burst(dict.fromkeys(reads, b""), answer).resume(number, left)(link, header, payload)
