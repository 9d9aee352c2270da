"""What the read lane may do in a node, and the accounts of what it has done.

Its runs also carry the commit lane (commit_lane.py).

Always holds:
- The lane serves only clients whose READS or flush Python has accepted before, and only groups
  that the gate has approved in the present epoch (I8).
- When a run has ended, its requests in the ring are adopted before the store can go on. So their
  blocks are pinned before any could be reused (S5).
Source: docs/internals/read-lane.md.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any, NamedTuple

from sheepfs import kernels
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.traffic import Meter
from sheepfs.core.wire import HEADER_SIZE, Op
from sheepfs.kernels import node_lane
from sheepfs.kernels.block_reads import Ring
from sheepfs.kernels.lane import Events, StreamLease
from sheepfs.kernels.node_lane import CLIENT, LEFT, VDI, DiskLease
from sheepfs.net.lane_switch import LaneSwitch
from sheepfs.runtime.poller import Poller
from sheepfs.runtime.scheduler import REQUEST_COST, Turn
from storaged.net.client import Client
from storaged.replica.commit_lane import CommitLane
from storaged.replica.replica import Replica

_COST = REQUEST_COST + BLOCK_SIZE
_READS = int(Op.READS)
_NO_RING: tuple[int, Any, Any] = -1, None, None
_count_requests = kernels.pick(node_lane.count_requests)
_serve = kernels.pick(node_lane.serve)


class Adopted(NamedTuple):
    """What a request holds while it waits for the drive. It also counts as the drive's work."""

    unpin: Callable[[], None]
    turn: Turn


class ReadLane:
    """The `node_lane.Side` of a node.

    Args:
        ring: without one, the runs carry only commits.
        meter: returns where this node's reads are counted.
        finish: takes a result of the ring that the lane has collected, but could not answer.
    """

    def __init__(
        self,
        poller: Poller,
        replica: Replica,
        ring: Ring | None,
        meter: Callable[[], Meter],
        finish: Callable[[Any, int], None],
    ) -> None:
        self._epoll = poller.epoll
        self._replica = replica
        self._meter = meter
        self._finish = finish
        self._commits = commits = None
        if lender := replica.store.fast.lender:
            self._commits = CommitLane(replica, lender)
            commits, replica.durability.on_flush = self._commits.shared, self.invite
        fd, start, collect = _NO_RING if ring is None else (ring.fileno(), ring.start, ring.collect)
        self._shared = node_lane.Shared(fd, start, collect, count(), {}, [], [], [], commits)
        self._clients: dict[int, Client] = {}
        """Those that the lane serves, by descriptor."""
        self._adopted: dict[int, Adopted] = {}
        """The flights that have outlasted a run."""
        self.switch = LaneSwitch(poller, self._run, self._clients.clear)

    def invite(self, client: Client) -> None:
        """Let the lane take a client's next requests."""
        self.switch.turn_on()
        # A flush may have waited, and its descriptor may belong to another client by now.
        if self.switch.is_on and not client.connection.closed:
            self._clients[client.connection.fd] = client

    def lease_disk(self, fd: int, vdi: int) -> DiskLease | None:
        """See `node_lane.Side`."""
        if self._shared.ring < 0 or _READS not in self._clients[fd].handlers:
            return None
        if (room := self._clients[fd].queues.read_queue(vdi).room()) is None:
            return None
        replica, gate = self._replica, self._replica.gate
        find_places = replica.store.fast.place_finder(gate.serving)
        least_token = replica.fences.tokens.get(vdi, 0)
        return DiskLease(room // _COST, gate.map.epoch, least_token, find_places)

    def lease_stream(self, fd: int, link: None) -> StreamLease | None:
        """See `lane.Streams`."""
        client = self._clients.get(fd)
        if client is None or (self._commits is None and client.has_unsent_acks):
            return None
        return client.connection.lend(client, client.last_request)

    def return_stream(
        self, fd: int, received_bytes: int, start: int, end: int, unsent: bytes, last: int
    ) -> None:
        """See `lane.Streams`."""
        client = self._clients[fd]
        client.last_request = last
        client.connection.take_back(received_bytes, start, end, unsent)

    def hand_over(self, ticket: int) -> tuple[list[Any], Adopted]:
        """Give up a flight that the ring has ended, for Python to answer."""
        flight, adopted = self._shared.flights.pop(ticket), self._adopted.pop(ticket)
        rows, left = flight[node_lane.FRAME][HEADER_SIZE:], flight[LEFT]
        requests = _count_requests(rows, left)
        adopted.turn.lane.charge(requests * REQUEST_COST + left.bit_count() * BLOCK_SIZE)
        return flight, adopted

    def _run(self, timeout_s: float, most_events: int) -> Events:
        # A run ends its pins only when it returns, which may be long after their reads have ended.
        if self._adopted and self._replica.store.fast.awaits_reads():
            return self._epoll.poll(timeout_s, most_events)
        shared = self._shared
        events = _serve(self._epoll, timeout_s, self, shared)
        replies, commits = len(shared.done), self._commits
        if commits and commits.lease:  # First, because the store must not go on while it is lent.
            replies += commits.settle(commits.lease)
        if shared.done or len(shared.flights) != len(self._adopted):
            self._settle()
        if commits and commits.lease:
            commits.go_on()
        if shared.reports:
            self._take_reports()
        while shared.returned:
            self._finish(*shared.returned.pop(0))
        self.switch.count_run(replies)
        return events

    def _take_reports(self) -> None:
        """Charge for the reads that mounts on this host have made, and show what they lacked."""
        reports = self._shared.reports
        for fd, vdi, direct_reads, _ in reports:
            if direct_reads:
                self._clients[fd].queues.read_queue(vdi).charge(direct_reads * _COST)
        self._replica.view_filler.show_rows(b"".join([rows for _, _, _, rows in reports]))
        reports.clear()

    def _settle(self) -> None:
        """Adopt the flights that a run has left, and count the reads that it has answered."""
        flights, adopted, work = self._shared.flights, self._adopted, self._replica.local.disk
        for ticket, flight in flights.items():
            if ticket not in adopted:
                cold = flight[LEFT].bit_count()
                turn = flight[CLIENT].queues.read_turn(flight[VDI], cold, cold * BLOCK_SIZE)
                adopted[ticket] = Adopted(self._replica.store.fast.pin(), turn)
                work.begin_read()
        meter = self._meter()
        costs: dict[tuple[int, int], int] = {}
        for fd, vdi, requests, blocks, took_ns in self._shared.done:
            meter.add_many(requests, took_ns, blocks * BLOCK_SIZE)
            costs[fd, vdi] = costs.get((fd, vdi), 0) + requests * REQUEST_COST + blocks * BLOCK_SIZE
        for (fd, vdi), cost in costs.items():
            self._clients[fd].queues.read_queue(vdi).charge(cost)
        self._shared.done.clear()
        # Last, because the store may go on as soon as a pin ends.
        for ticket in [each for each in adopted if each not in flights]:
            unpin, turn = adopted.pop(ticket)
            turn.end()
            work.end_read()
            unpin()
