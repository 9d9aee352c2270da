"""The node's side of the read lane: from READS to io_uring, and back. The twin of node_lane.c.

The same runs carry writes and flushes, through node_commits.py.

Always holds:
- A READS is taken only if it has the lease's epoch and no older token, and if each of its blocks
  lies in a file. The first other frame ends the run.
- Only blocks that the ring has verified are sent (I11), and only to the client that asked.
- Cached reads are answered at once, without waiting for the others of their request. A read that
  is only partly cached waits as a whole, because a mount's lane takes no parts.
Source: docs/internals/read-lane.md.
"""

from __future__ import annotations

import select
from collections.abc import Callable, Iterator
from time import monotonic_ns
from typing import Any, NamedTuple, Protocol

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import (
    FLAG_READER,
    FLAG_SHOW,
    HEADER_SIZE,
    MAX_READS,
    READS_ROW,
    REPLY,
    Header,
    Op,
)
from sheepfs.kernels import node_commits
from sheepfs.kernels.lane import MOST_LEASES, Events, Run, Stream, Streams

BURST = 256
"""The blocks to read, and the other frames, that one client may begin in a round. Python takes the
rest, between other work."""
MOST_SHOWN = 64
"""A run ends after so many reads with FLAG_SHOW, so that Python soon has shown their objects."""
FD, VDI, REQUEST, BEGAN_NS, LEFT, CLIENT, FRAME, DATA = range(8)
"""The items of a *flight*, which is a list for each request that is in the ring. `LEFT` is the mask
of its unanswered rows."""


class DiskLease(NamedTuple):
    """What one client may read of one disk."""

    room: int
    """How many more blocks may wait for the drive. The last request may exceed it."""
    epoch: int
    least_token: int
    find_places: Callable[[bytes], tuple[bytes, int]]
    """See block_places.py."""


class Side(Streams, Protocol):
    """The Python code of a node that decides what a run may do."""

    def lease_disk(self, fd: int, vdi: int, /) -> DiskLease | None:
        """Return None if Python must serve this disk on this connection."""


class Shared(NamedTuple):
    """What outlasts a run. The first three are of a `block_reads.Ring`, which Python uses too."""

    ring: int
    """-1 in a node without io_uring, which leases no disk for reads."""
    start: Callable[[bytes, bytearray, object], int | None]
    collect: Callable[[], list[tuple[Any, int]]]
    tickets: Iterator[int]
    flights: dict[int, list[Any]]
    """By their tickets, which are their keys in the ring."""
    done: list[tuple[int, int, int, int, int]]
    """Gets each reply's descriptor, disk, numbers of requests and of blocks, and nanoseconds."""
    returned: list[tuple[Any, int]]
    """Gets the results of `collect` that Python has to finish."""
    reports: list[tuple[int, int, int, bytes]]
    """Gets the descriptor, disk, `span` and rows of each request with FLAG_SHOW."""
    commits: node_commits.Shared | None = None


def serve(epoll: select.epoll, timeout_s: float, side: Side, shared: Shared, /) -> Events:
    """Make one run, and return the events that are left to Python."""
    node = _Node(side, shared)
    return node.run.loop(epoll, timeout_s, node.serve)


def count_requests(rows: bytes, served: int, /) -> int:
    """Return how many reads begin in the `served` rows: consecutive blocks are one read."""
    return (_first_rows(rows) & served).bit_count()


def _first_rows(rows: bytes) -> int:
    """Return the mask of the rows at which a read begins."""
    firsts, expected = 0, None
    for i, (oid, _, _, offset) in enumerate(READS_ROW.iter_unpack(rows)):
        if (oid, offset) != expected:
            firsts |= 1 << i
        expected = oid, offset + BLOCK_SIZE
    return firsts


def _whole_reads(rows: bytes, cached: int) -> int:
    """Return the rows of the reads whose blocks are all `cached`."""
    firsts, whole, read = _first_rows(rows), 0, 0
    for i in reversed(range(len(rows) // READS_ROW.size)):
        read |= 1 << i
        if firsts >> i & 1:
            if cached & read == read:
                whole |= read
            read = 0
    return whole


class _Disk:
    def __init__(self, lease: DiskLease) -> None:
        self.room, self.epoch, self.least_token, self.find_places = lease


class _Node:
    def __init__(self, side: Side, shared: Shared) -> None:
        self.run = Run(side)
        self._side, self._shared = side, shared
        self._disks: dict[tuple[int, int], _Disk | None] = {}
        self._burst = self._shown = 0
        self._commits = None
        if shared.commits:
            self._commits = node_commits.Commits(self.run, shared.commits)
            self.run.end_round = self._commits.end_round

    def serve(self, fd: int) -> bool:
        if self._commits and fd == self._commits.bell:
            return self._commits.hear_bell()
        if fd == self._shared.ring:
            self._collect()
            return True
        stream, self._burst = self.run.stream(fd), 0
        if stream is None:
            return False
        if self._commits is None:
            return stream.receive(MAX_READS * READS_ROW.size, self._take)
        is_served = stream.receive(node_commits.LARGEST_PAYLOAD, self._take)
        self._commits.end_batch(stream)
        return is_served

    def _disk(self, fd: int, vdi: int) -> _Disk | None:
        if (fd, vdi) not in self._disks and len(self._disks) < MOST_LEASES:
            lease = self._side.lease_disk(fd, vdi)
            self._disks[fd, vdi] = None if lease is None else _Disk(lease)
        return self._disks.get((fd, vdi))

    def _take(self, stream: Stream, header: Header, frame: bytes) -> bool:
        if header.request <= stream.last_request or stream.unsent or self._burst >= BURST:
            return False
        if header.op != Op.READS:
            self._burst += 1
            return self._commits is not None and self._commits.take(stream, header, frame)
        shared, began_ns = self._shared, monotonic_ns()
        count, rest = divmod(len(frame) - HEADER_SIZE, READS_ROW.size)
        if (
            header.flags & ~(FLAG_READER | FLAG_SHOW)
            or (header.span and not header.flags & FLAG_SHOW)
            or rest or not 0 < count <= MAX_READS
            or not (disk := self._disk(stream.fd, header.vdi)) or disk.room <= 0
            or header.epoch != disk.epoch or 0 < header.token < disk.least_token
        ):  # fmt: skip
            return False
        places, skipped = disk.find_places(frame[HEADER_SIZE:])
        if skipped:
            return False
        ticket, data = next(shared.tickets), bytearray(count * BLOCK_SIZE)
        if (cached := shared.start(places, data, ticket)) is None:
            return False
        stream.last_request = header.request
        disk.room -= count
        self._burst += count
        numbers = stream.fd, header.vdi, header.request, began_ns, (1 << count) - 1
        flight = shared.flights[ticket] = [*numbers, stream.owner, frame, data]
        self._answer(stream, disk, flight, _whole_reads(frame[HEADER_SIZE:], cached))
        if header.flags & FLAG_SHOW:
            self._report(stream.fd, header, frame[HEADER_SIZE:])
        self._collect()
        return True

    def _report(self, fd: int, header: Header, rows: bytes) -> None:
        self._shared.reports.append((fd, header.vdi, header.span, rows))
        self._shown += _first_rows(rows).bit_count()
        if self._shown >= MOST_SHOWN:
            self.run.is_ending = True

    def _collect(self) -> None:
        for key, good in self._shared.collect():
            if not (isinstance(key, int) and self._finish(key, good)):
                self._shared.returned.append((key, good))
                self.run.is_ending = True

    def _finish(self, ticket: int, good: int) -> bool:
        flight = self._shared.flights[ticket]
        if (
            flight[LEFT] & ~good or not (stream := self.run.stream(flight[FD]))
            # The client may have gone, and another one may have got its descriptor.
            or stream.owner is not flight[CLIENT]
            or not (disk := self._disk(stream.fd, flight[VDI]))
        ):  # fmt: skip
            return False
        self._answer(stream, disk, flight, flight[LEFT])
        del self._shared.flights[ticket]
        return True

    def _answer(self, stream: Stream, disk: _Disk, flight: list[Any], served: int) -> None:
        if not served:
            return
        starts = [i * BLOCK_SIZE for i in range(served.bit_length()) if served >> i & 1]
        data = b"".join([flight[DATA][start : start + BLOCK_SIZE] for start in starts])
        stream.send(Op.READS | REPLY, flight[REQUEST], data, version=served)
        flight[LEFT] ^= served
        disk.room += len(starts)
        took_ns = monotonic_ns() - flight[BEGAN_NS]
        requests = count_requests(flight[FRAME][HEADER_SIZE:], served)
        self._shared.done.append((stream.fd, flight[VDI], requests, len(starts), took_ns))
