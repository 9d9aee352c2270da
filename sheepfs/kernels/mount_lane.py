"""The mount's side of the read lane: from /dev/fuse to READS, and back. The twin of mount_lane.c.

Always holds:
- A read is taken only if it is one whole block, its disk's lease has not expired, and all members
  have that block as the program last wrote it. The first other request ends the run.
- A reply is taken only if it has blocks that were asked for on its connection, and nothing else.
Source: linux/fuse.h, docs/internals/read-lane.md.
"""

from __future__ import annotations

import os
import select
import struct
from array import array
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping, Sized
from contextlib import suppress
from functools import lru_cache
from time import monotonic_ns
from typing import Any, NamedTuple, Protocol

from sheepfs.core.geometry import (
    BLOCK_SIZE,
    MAP_ENTRIES_PER_BLOCK,
    OBJECT_SIZE,
    capacity_of,
    data_object,
    pg_of,
    place_of,
    pool_of,
)
from sheepfs.core.wire import HEADER_SIZE, MAX_READS, READS_ROW, REPLY, Header, Op
from sheepfs.kernels.lane import MOST_LEASES, Events, Run, Stream, Streams

BURST = 32
READ = struct.Struct("=QQ")
"""The kernel's number of a request, and its offset in the disk."""
FH, FD, BEGAN_NS, LEFT, READS, CALLBACK = range(6)
"""The items of a *flight*, which is a list for each frame that awaits replies. `LEFT` is the mask
of its unanswered `READS`. `CALLBACK` is None, or what Python has entered as pending for it."""
_FUSE_READ = 15
_REQUEST = struct.Struct("=4xIQ24xQQI20x")
_REPLY = struct.Struct("=I4xQ")


class MapLease(NamedTuple):
    """Which objects a disk's blocks are in."""

    until_ns: int
    """No read begins later, by `monotonic_ns`."""
    size: int
    pages: dict[int, array[int]]
    creating: Container[int]
    unstored: Container[int]
    """Both have the indexes of objects that some member may still lack."""
    stream_end: int
    ends: deque[int]
    """Where earlier reads ended. Python takes a read that begins there, to read ahead for it."""


class ObjectLease(NamedTuple):
    """Which nodes a disk's objects may be read from."""

    epoch: int
    vdi: int
    token: int
    states: Mapping[int, Any]
    """An object in here needs `replicas` to be `equal`, and no `early` (cached) write."""
    equal: object
    pools: Mapping[int, Sized]
    sources: dict[tuple[int, int], tuple[Any, ...]]
    """The links of each (pool, group). A link has an `fd`."""
    find_sources: Callable[[int, int], tuple[Any, ...]]
    """Is asked for the groups that are missing there."""


class Side(Streams, Protocol):
    """The Python code of a mount that decides what a run may do."""

    def lease_disk(self, fh: int, /) -> tuple[int, MapLease, ObjectLease] | None:
        """Return how many more reads an open file may have in flight, and how to do them."""


class Shared(NamedTuple):
    """What outlasts a run."""

    device: int
    buffer: memoryview
    receive: Callable[[], int | None] | None
    """Reads the device into the buffer, if requests must be kept for the mount's next process."""
    forget: Callable[[int], None] | None
    """Is then told the number of each request that has its reply."""
    numbers: Iterator[int]
    flights: dict[int, list[Any]]
    """By the numbers of their frames."""
    done: list[tuple[int, int, int]]
    """Gets the file handle, the number of reads and their nanoseconds, for each reply of a node."""


@lru_cache(maxsize=4096)
def describe_layer(layer: int) -> tuple[int, int, int, int]:
    """Return id, place and pool of a layer's first data object, and the layer's capacity in bytes.

    The compiled kernel adds an index to the first two, and so need not know the formats of ids.
    """
    first = data_object(layer, 0)
    return first, place_of(first), pool_of(first), capacity_of(layer)


def serve(
    epoll: select.epoll, timeout_s: float, side: Side, shared: Shared, /
) -> tuple[Events, int, int, int]:
    """Make one run.

    Returns the events that are left to Python, how many requests were taken, how many replies the
    kernel has accepted, and the size of a request that is left in the buffer (or 0).
    """
    mount = _Mount(side, shared)
    events = mount.run.loop(epoll, timeout_s, mount.serve)
    return events, mount.taken, mount.answered, mount.left_bytes


class _Disk:
    def __init__(self, fh: int, room: int, vdi_map: MapLease, objects: ObjectLease) -> None:
        self.fh, self.room, self.map, self.objects = fh, room, vdi_map, objects

    def object_at(self, offset: int) -> int:
        """Return the id of the object that a block may be read from, or 0."""
        until_ns, size, pages, creating, unstored, stream_end, ends = self.map
        index = offset // OBJECT_SIZE
        page = pages.get(index // MAP_ENTRIES_PER_BLOCK)
        if (
            page is None or offset + BLOCK_SIZE > size or monotonic_ns() > until_ns
            or index in creating or index in unstored or offset == stream_end or offset in ends
            or not (layer := page[index % MAP_ENTRIES_PER_BLOCK]) or offset >= capacity_of(layer)
        ):  # fmt: skip
            return 0
        state = self.objects.states.get(oid := data_object(layer, index))
        return 0 if state and (state.replicas is not self.objects.equal or state.early) else oid


class _Frame(NamedTuple):
    disk: _Disk
    link: Any
    stream: Stream
    rows: list[bytes]
    reads: list[bytes]


class _Mount:
    def __init__(self, side: Side, shared: Shared) -> None:
        self.run = Run(side)
        self.taken = self.answered = self.left_bytes = 0
        self._side, self._shared = side, shared
        self._disks: dict[int, _Disk | None] = {}
        self._is_lone = False
        """The last reply ended the only read in flight. Its program probably reads one block at a
        time, so the next read is sent without first asking the device for more."""

    def serve(self, fd: int) -> bool:
        if fd == self._shared.device:
            return self._take_burst()
        stream = self.run.stream(fd) if self._shared.flights else None
        return stream is not None and stream.receive(MAX_READS * BLOCK_SIZE, self._take_reply)

    def _disk(self, fh: int) -> _Disk | None:
        if fh not in self._disks and len(self._disks) < MOST_LEASES:
            lease = self._side.lease_disk(fh)
            self._disks[fh] = None if lease is None else _Disk(fh, *lease)
        return self._disks.get(fh)

    def _take_burst(self) -> bool:
        device, buffer, receive, _, numbers, flights, _ = self._shared
        frames: list[_Frame] = []
        began_ns = monotonic_ns()
        most = 1 if self._is_lone else BURST
        self._is_lone = False
        for _ in range(most):
            length = None
            with suppress(OSError):
                length = receive() if receive else os.readv(device, (buffer,))
            if not length or not self._take_read(length, frames):
                self.left_bytes = length or 0
                break
        for disk, _, stream, rows, reads in frames:
            number, left, (epoch, vdi, token) = next(numbers), 2 ** len(rows) - 1, disk.objects[:3]
            stream.send(Op.READS, number, b"".join(rows), epoch=epoch, vdi=vdi, token=token)
            flights[number] = [disk.fh, stream.fd, began_ns, left, b"".join(reads), None]
        return bool(frames) and not self.left_bytes

    def _take_read(self, length: int, frames: list[_Frame]) -> bool:
        if length < _REQUEST.size:
            return False
        op, unique, fh, offset, size = _REQUEST.unpack_from(self._shared.buffer)
        if op != _FUSE_READ or size != BLOCK_SIZE or offset % BLOCK_SIZE:
            return False
        if not (disk := self._disk(fh)) or disk.room <= 0 or not (oid := disk.object_at(offset)):
            return False
        objects, pool = disk.objects, pool_of(oid)
        if not (groups := objects.pools.get(pool)):
            return False
        group = pool, pg_of(oid, len(groups))
        links = objects.sources[group] if group in objects.sources else objects.find_sources(*group)
        # A frame costs as much as ten rows, so a read joins one if it can.
        frame = next((each for each in frames if each.disk is disk and each.link in links), None)
        if frame is None:
            link = links[(offset // OBJECT_SIZE + objects.vdi) % len(links)] if links else None
            if link is None or not (stream := self.run.stream(link.fd, link)):
                return False
            frames.append(frame := _Frame(disk, link, stream, [], []))
        frame.rows.append(READS_ROW.pack(oid, *group, offset % OBJECT_SIZE))
        frame.reads.append(READ.pack(unique, offset))
        disk.map.ends.append(offset + BLOCK_SIZE)
        disk.room -= 1
        self.taken += 1
        return True

    def _take_reply(self, stream: Stream, header: Header, frame: bytes) -> bool:
        shared, served, count = self._shared, header.version, header.version.bit_count()
        flight = shared.flights.get(header.request)
        if (
            header.op != Op.READS | REPLY or header.status or header.prev or not served
            or len(frame) != HEADER_SIZE + count * BLOCK_SIZE
            or flight is None or flight[FD] != stream.fd or served & ~flight[LEFT]
            # Python replaces the callback of a request whose latency it samples.
            or stream.owner.get(header.request) is not flight[CALLBACK]
            or not (disk := self._disk(flight[FH]))
        ):  # fmt: skip
            return False
        at = HEADER_SIZE
        for i, (unique, _) in enumerate(READ.iter_unpack(flight[READS])):
            if served >> i & 1:
                with suppress(OSError):  # The request was interrupted, or the mount is gone.
                    reply = _REPLY.pack(_REPLY.size + BLOCK_SIZE, unique)
                    os.write(shared.device, reply + frame[at : at + BLOCK_SIZE])
                    self.answered += 1
                if shared.forget:
                    shared.forget(unique)
                at += BLOCK_SIZE
        disk.room += count
        shared.done.append((disk.fh, count, monotonic_ns() - flight[BEGAN_NS]))
        flight[LEFT] ^= served
        if not flight[LEFT]:
            del shared.flights[header.request]
            self._is_lone = served == 1 and not shared.flights
        return True
