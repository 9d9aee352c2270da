"""What the read lane may do in a mount, and the accounts of what it has done.

Always holds:
- Granting a lease starts no task and sets no timer, because the run would not notice them.
- When a run has ended, each of its frames in flight is pending on its link and has a turn, as if
  Python had sent it. Either Python or a later run may take the reply.
- A flight on a local drive is an ordinary batch of its `LocalNode`, which gives it back if it is
  late. A run may set that timer, because the run ends long before the timer is due.
Source: docs/internals/read-lane.md.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from sheepfs import kernels
from sheepfs.core.backend import Reads
from sheepfs.core.wire import Header
from sheepfs.kernels import mount_lane
from sheepfs.kernels.lane import Events, StreamLease
from sheepfs.kernels.local_blocks import Ranges, Served
from sheepfs.kernels.mount_lane import CALLBACK, FD, FH, LEFT, LOCAL, READ, READS, FileLease
from sheepfs.mount.commit_lane import CommitLane
from sheepfs.mount.file_requests import Requests
from sheepfs.mount.handles import Handle
from sheepfs.mount.io_threads import IoThreads
from sheepfs.mount.lanes import LARGE
from sheepfs.net.lane_switch import LaneSwitch
from sheepfs.net.link import Link
from sheepfs.replication.local_segments import Answer, LocalNode
from sheepfs.replication.read_batches import ReadsFrame
from sheepfs.runtime.poller import Poller
from sheepfs.runtime.scheduler import REQUEST_COST, Turn

RUN_PRICE = 8
"""With several busy disks, a new run costs about as much as so many requests do in Python."""
MOST_LEAD = 8 * RUN_PRICE
_serve = kernels.pick(mount_lane.serve)


class _LocalAnswer(partial[None]):
    """Marks the answer of a batch that the lane has begun. Its argument is the flight's number."""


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
        threads: IoThreads | None = None,
    ) -> None:
        self._threads = threads
        self._poller = poller
        self._epoll = poller.epoll
        self._shared = shared
        self._files = files
        self._requests = requests
        self._on_run = on_run
        self._lead = 0
        """The requests that recent runs have taken, less `RUN_PRICE` for each that they left."""
        self._links: dict[int, Link] = {}
        """Those that the lane has sent on, by descriptor."""
        self._nodes: dict[int, LocalNode] = {}
        """Those whose files the lane has read, by their bells."""
        self._ended: list[tuple[int, Served]] = []
        """Local flights whose data has come during this run, until the run answers them."""
        self._adopted: dict[int, tuple[Link | None, Handle, Turn]] = {}
        """The flights that have outlasted a run."""
        self.commits = CommitLane(poller, files, requests, self._links)
        requests.scheduler.lane_flushes = self.commits.pending_flushes
        self.switch = LaneSwitch(poller, self._run, self._forget_sources)

    def read_into(self, buffer: memoryview) -> None:
        """Let later runs read the kernel's requests into another buffer."""
        self._shared = self._shared._replace(buffer=buffer)

    def lease_disk(self, fh: int, is_large: bool) -> FileLease | None:
        """See `mount_lane.Side`."""
        handle = self._files.get(fh)
        if handle is None or handle.awaits_resume:
            return None
        volume, room = handle.node.volume, handle.node.lanes.for_reads(is_large).room()
        if room is None or not (lease := volume.lease_reads()):
            return None
        return FileLease(room, volume.throttle.admit if volume.throttle else None, *lease)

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

    def read_local(self, node: LocalNode, epoch: int, ranges: Ranges, number: int) -> Served:
        """See `mount_lane.Side`."""
        self._nodes[node.bell] = node
        served: Served = {}
        node.read(epoch, ranges, served, _LocalAnswer(self._answer_local, number))
        return served

    def collect_local(self, fd: int) -> list[tuple[int, Served]] | None:
        """See `mount_lane.Side`."""
        batches = self._nodes[fd].take_ended() if fd in self._nodes else []
        needs_python = not batches
        for answer, served, left in batches:
            if isinstance(answer, _LocalAnswer) and not left:
                self._ended.append((answer.args[0], served))
            else:
                self._poller.call_soon(partial(answer, served, left))
                needs_python = True
        return None if needs_python else self._ended

    def _forget_sources(self) -> None:
        self._links.clear()
        self._nodes.clear()
        self._poller.prefers_lane = False

    def _run(self, timeout_s: float, _: int) -> Events:
        offload = self._threads.offer() if self._threads else None
        events, taken, answered, left_bytes = _serve(
            self._epoll, timeout_s, self, self._shared, self.commits.shared, offload
        )
        replies = len(self._shared.done)
        if taken or replies or offload:
            self._settle()
        replies += self.commits.settle()
        if self._threads and offload:
            self._threads.settle()
            replies = max(replies, taken)  # The threads may answer after the run.
        while self._ended:
            self._poller.call_soon(partial(self._answer_local, *self._ended.pop(), ()))
        self._on_run(taken, answered, left_bytes)
        self._lead = min(max(self._lead + taken - RUN_PRICE * bool(left_bytes), 0), MOST_LEAD)
        self._poller.prefers_lane = bool(offload) and self._lead >= RUN_PRICE
        self.switch.count_run(replies)
        return events

    def _settle(self) -> None:
        """Count the reads that a run has answered, and adopt the flights that it has left."""
        flights, adopted = self._shared.flights, self._adopted
        for number in [each for each in adopted if each not in flights]:
            link, _, turn = adopted.pop(number)
            if link:
                del link.pending[number]
            turn.began = None  # It ended at some time during the run; `done` has its true time.
            turn.end()
        for number, flight in flights.items():
            if number not in adopted:
                link, handle = None, self._files[flight[FH]]
                if flight[FD] != LOCAL:
                    link = self._links[flight[FD]]
                    link.pending[number] = flight[CALLBACK] = partial(self._take_over, number)
                lane = handle.node.lanes.for_reads(mount_lane.are_large(flight[READS]))
                adopted[number] = link, handle, Turn(lane, _cost(flight[READS], flight[LEFT]))
        costs: dict[int, int] = {}
        for fh, count, size, took_ns in self._shared.done:
            node, cost = self._files[fh].node, count * REQUEST_COST + size
            node.traffic.read.add_many(count, took_ns, size)
            costs[fh] = costs.get(fh, 0) + cost
            if node.lanes.party.gives_way and size <= count * LARGE:
                node.lanes.set_drives(node.volume.count_drives())
                node.lanes.reads.adapt(cost, took_ns / 1e9)
        for fh, cost in costs.items():
            self._files[fh].node.lanes.reads.charge(cost)
        self._shared.done.clear()

    def _take_over(
        self, number: int, link: Link, header: Header | None, payload: memoryview | None
    ) -> None:
        """Finish a flight in Python: its reply has come this way, or its link is lost."""
        ReadsFrame.sent_by_lane(number, *self._end_flight(number)).take_reply(link, header, payload)

    def _answer_local(self, number: int, served: Served, left: Collection[int]) -> None:
        _, _, answer = self._end_flight(number)
        answer(served, left)

    def _end_flight(self, number: int) -> tuple[Reads, int, Answer]:
        """Take a flight from the lane; return its reads, its unanswered rows, and their answer."""
        _, _, began_ns, left, packed, _ = self._shared.flights.pop(number)
        _, handle, turn = self._adopted.pop(number)
        cost = _cost(packed, left)
        turn.end(max(turn.cost - cost, 0))
        turn.lane.charge(cost)
        reads = {unique: (offset, size) for unique, offset, size, _ in READ.iter_unpack(packed)}
        return reads, left, partial(self._requests.answer_reads, handle, reads, began_ns, turn)


def _cost(reads: bytes, left: int) -> int:
    """Return the cost of a flight's unanswered reads."""
    return sum([REQUEST_COST + size for _, _, size, rows in READ.iter_unpack(reads) if rows & left])
