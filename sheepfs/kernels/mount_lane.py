"""The mount's side of the read lane: from /dev/fuse to READS, and back. The twin of mount_lane.c.

The reads for a node on this host first try its files, and only the rest are sent.

Always holds:
- A read is taken only if it is whole blocks of one object that fit a frame, its disk's lease has
  not expired, its limits admit it, and all members have those blocks as they were last written.
  The first other request ends the run.
- A reply is taken only if it has whole reads that were sent on its connection, and nothing else.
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
from sheepfs.core.wire import (
    FLAG_SHOW,
    HEADER_SIZE,
    MAX_READS,
    READS_ROW,
    REPLY,
    Buffer,
    Header,
    Op,
)
from sheepfs.kernels import io_threads, mount_commits
from sheepfs.kernels.lane import MOST_LEASES, Events, Run, Stream, Streams
from sheepfs.kernels.local_blocks import Ranges, Served

BURST = 32
LARGE = 32 << 10
REQUEST_COST = 8 << 10
"""As in sheepfs.mount.lanes and sheepfs.runtime.scheduler, which a kernel may not import."""
READ = struct.Struct("=QQQQ")
"""The kernel's number of a request, its offset in the disk, its size, and the mask of its rows."""
FH, FD, BEGAN_NS, LEFT, READS, CALLBACK = range(6)
"""The items of a *flight*, which is a list for each frame that awaits replies. `LEFT` is the mask
of its unanswered rows. `CALLBACK` is None, or what Python has entered as pending for it."""
LOCAL = -1
"""The `FD` of a flight that waits for a drive of this host."""
STREAM_PRICE = 4
MOST_CREDIT = 32
"""Some random reads continue an earlier one by chance, and each would end the run. So a busy disk
pays `STREAM_PRICE` of its credit to keep such a read in the lane. All its other reads earn 1."""
_FUSE_READ = 15
_REQUEST = struct.Struct("=4xIQ24xQQI20x")
_FH = struct.Struct("=40xQ")
"""The body of each request that the lane takes begins with its file handle."""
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
    flags: int
    local: dict[Any, Any]
    """The nodes whose files may be read, by their links. Each has `take_unreported`."""


class FileLease(NamedTuple):
    """How the small reads of an open file may be done, or its large ones."""

    room: int
    """The cost that they may add to what is in flight. The last read may exceed it."""
    admit: Callable[[int], bool] | None
    """If the disk has limits: counts a read of so many bytes, or refuses it."""
    map: MapLease
    objects: ObjectLease


class Side(Streams, Protocol):
    """The Python code of a mount that decides what a run may do."""

    def lease_disk(self, fh: int, is_large: bool, /) -> FileLease | None:
        """Return None if Python must serve these reads of an open file."""

    def read_local(self, node: Any, epoch: int, ranges: Ranges, number: int, /) -> Served:
        """Return the cached ranges, and leave in `ranges` those that the node must be asked for.

        All others become the flight `number`.
        """

    def collect_local(self, fd: int, /) -> list[tuple[int, Served]] | None:
        """Return the local flights that have ended; None if Python must serve this descriptor.

        The run removes those that it answers from the list.
        """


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
    done: list[tuple[int, int, int, int]]
    """Gets the file handle, the number of reads, their bytes and nanoseconds, for each reply."""


class Offload(NamedTuple):
    """What a run may hand to the mount's I/O threads."""

    threads: io_threads.Threads
    bell: int
    """Their eventfd; -1 if Python must hear it, because requests wait for their reads to end."""
    crowd: int
    """The run uses them once it has found so many requests in one burst."""
    busy: dict[int, int]
    """The open files that they may work for, each with its credit (see `STREAM_PRICE`)."""
    files_of: Callable[[Any], io_threads.Files]
    """Takes a local node."""
    left: list[bytes]
    """Gets the reads that they give back, if the run cannot send them to a node."""


@lru_cache(maxsize=4096)
def describe_layer(layer: int) -> tuple[int, int, int, int]:
    """Return id, place and pool of a layer's first data object, and the layer's capacity in bytes.

    The compiled kernel adds an index to the first two, and so need not know the formats of ids.
    """
    first = data_object(layer, 0)
    return first, place_of(first), pool_of(first), capacity_of(layer)


def are_large(reads: bytes) -> bool:
    """Return whether a flight's `READS` are large. Large and small ones never share a frame."""
    return bool(READ.unpack_from(reads)[2] > LARGE)


def serve(
    epoll: select.epoll,
    timeout_s: float,
    side: Side,
    shared: Shared,
    commits: mount_commits.Shared | None = None,
    offload: Offload | None = None,
    /,
) -> tuple[Events, int, int, int]:
    """Make one run. With `commits`, it takes writes and flushes too.

    Returns the events that are left to Python, how many requests were taken, how many replies the
    kernel has accepted, and the size of a request that is left in the buffer (or 0).
    """
    mount = _Mount(side, shared, commits, offload)
    events = mount.run.loop(epoll, timeout_s, mount.serve)
    return events, mount.taken, mount.answered, mount.left_bytes


class _Disk:
    def __init__(self, fh: int, lease: FileLease) -> None:
        self.fh = fh
        self.room, self.admit, self.map, self.objects = lease

    def object_at(self, offset: int, length: int) -> int:
        """Return the id of the object that a range may be read from, or 0."""
        until_ns, size, pages, creating, unstored, _, _ = self.map
        index = offset // OBJECT_SIZE
        page = pages.get(index // MAP_ENTRIES_PER_BLOCK)
        if (
            page is None or offset + length > size or monotonic_ns() > until_ns
            or index in creating or index in unstored
            or not (layer := page[index % MAP_ENTRIES_PER_BLOCK]) or offset >= capacity_of(layer)
        ):  # fmt: skip
            return 0
        state = self.objects.states.get(oid := data_object(layer, index))
        return 0 if state and (state.replicas is not self.objects.equal or state.early) else oid


class _Read(NamedTuple):
    unique: int
    offset: int
    size: int
    oid: int
    group: tuple[int, int]


class _Frame(NamedTuple):
    disk: _Disk
    link: Any
    stream: Stream
    reads: list[_Read]


class _Mount:
    def __init__(
        self,
        side: Side,
        shared: Shared,
        commits: mount_commits.Shared | None,
        offload: Offload | None,
    ) -> None:
        self._offload, self._is_crowded = offload, False
        self.run = Run(side)
        self._commits = None
        if commits:
            self._commits = mount_commits.Commits(self.run, commits, shared.numbers, self._reply)
        self.taken = self.answered = self.left_bytes = 0
        self._side, self._shared = side, shared
        self._disks: dict[tuple[int, bool], _Disk | None] = {}
        self._is_lone = False
        """The last reply ended the only read in flight. Its program probably sends one read at a
        time, so the next read is sent without first asking the device for more."""

    def serve(self, fd: int) -> bool:
        is_served = self._take_from(fd)
        if self._offload:
            self._offload.threads.flush()
        return is_served

    def _take_from(self, fd: int) -> bool:
        if self._offload and fd == self._offload.bell:
            os.eventfd_read(fd)
            self._collect_threads(self._offload)
            return True
        if fd == self._shared.device:
            return self._take_burst()
        if not (self._shared.flights or self._commits):
            return False
        if stream := self.run.stream(fd):
            return stream.receive(MAX_READS * BLOCK_SIZE, self._take_reply)
        ended = self._side.collect_local(fd)
        while ended and self._take_local(*ended[-1]):
            ended.pop()
        return ended == []

    def _disk(self, fh: int, is_large: bool) -> _Disk | None:
        if (fh, is_large) not in self._disks and len(self._disks) < MOST_LEASES:
            lease = self._side.lease_disk(fh, is_large)
            self._disks[fh, is_large] = None if lease is None else _Disk(fh, lease)
        return self._disks.get((fh, is_large))

    def _take_burst(self) -> bool:
        if self._offload:
            self._collect_threads(self._offload)
        device, buffer, receive = self._shared[:3]
        frames: list[_Frame] = []
        files: set[int] = set()
        began_ns, taken = monotonic_ns(), self.taken
        most = 1 if self._is_lone and not self._offload else BURST
        self._is_lone = False
        for count in range(1, most + 1):
            length = None
            with suppress(OSError):
                length = receive() if receive else os.readv(device, (buffer,))
            if length and self._offload and count == self._offload.crowd:
                self._is_crowded = True
            if not length or not (self._take_read(length, frames) or self._take_change(length)):
                self.left_bytes = length or 0
                break
            files.add(_FH.unpack_from(buffer)[0])
        for frame in frames:
            node = frame.disk.objects.local.get(frame.link)
            if node and (offload := self._offload_for(frame.disk.fh)):
                self._read_in_threads(offload, frame, node, began_ns)
            if node and frame.reads:
                self._read_local(frame, node, began_ns)
            if frame.reads:
                self._send(frame, node, began_ns)
        self.run.prefer_threads(self._is_crowded and all(map(self._offload_for, files)))
        return self.taken > taken and not self.left_bytes

    def _take_change(self, length: int) -> bool:
        is_taken = bool(self._commits and self._commits.take_request(self._shared.buffer[:length]))
        self.taken += is_taken
        return is_taken

    def _offload_for(self, fh: int) -> Offload | None:
        offload = self._offload
        return offload if offload and self._is_crowded and fh in offload.busy else None

    def _read_in_threads(self, offload: Offload, frame: _Frame, node: Any, began_ns: int) -> None:
        """Leave in the frame only the reads that the threads do not take."""
        files, disk = offload.files_of(node), frame.disk
        for read in frame.reads.copy():
            packed = io_threads.READ.pack(disk.fh, *read[:3], began_ns, read.oid)
            if offload.threads.read(files, disk.objects.epoch, packed):
                frame.reads.remove(read)

    def _collect_threads(self, offload: Offload) -> None:
        # A run that has been woken ends soon, and Python then collects the rest.
        offload.threads.mute(offload.bell >= 0)
        served, given_back = offload.threads.collect()
        for fh, _, _, size, _, _ in map(io_threads.READ.unpack, served):
            if disk := self._disk(fh, size > LARGE):
                disk.room += REQUEST_COST + size
        for packed in given_back:
            if not self._ask_node(packed):
                offload.left.append(packed)
                self.run.is_ending = True

    def _ask_node(self, given_back: bytes) -> bool:
        """The read has its room and is counted, but its lease may have changed."""
        fh, unique, offset, size, began_ns, _ = io_threads.READ.unpack(given_back)
        disk = self._disk(fh, size > LARGE)
        if not disk or not (routed := self._route([], disk, unique, offset, size)):
            return False
        frame, read = routed
        frame.reads.append(read)
        self._send(frame, disk.objects.local.get(frame.link), began_ns)
        return True

    def _read_local(self, frame: _Frame, node: Any, began_ns: int) -> None:
        """Leave in the frame only the reads that need the node."""
        disk, reads, number = frame.disk, frame.reads, next(self._shared.numbers)
        ranges = {read.unique: (read.oid, read.offset % OBJECT_SIZE, read.size) for read in reads}
        served = self._side.read_local(node, disk.objects.epoch, ranges, number)
        if cold := [read for read in reads if not (read.unique in served or read.unique in ranges)]:
            self._add_flight(number, disk, LOCAL, began_ns, cold)
        reads[:] = [read for read in reads if read.unique in ranges]
        if served:
            self._answer_kernel(disk, served, began_ns)

    def _send(self, frame: _Frame, node: Any, began_ns: int) -> None:
        objects, number = frame.disk.objects, next(self._shared.numbers)
        rows = [
            READS_ROW.pack(read.oid, *read.group, start % OBJECT_SIZE)
            for read in frame.reads
            for start in range(read.offset, read.offset + read.size, BLOCK_SIZE)
        ]
        show, span = (FLAG_SHOW, node.take_unreported()) if node else (0, 0)
        send = frame.stream.queue if self._offload_for(frame.disk.fh) else frame.stream.send
        send(
            Op.READS, number, b"".join(rows), epoch=objects.epoch, vdi=objects.vdi,
            token=objects.token, flags=objects.flags | show, span=span,
        )  # fmt: skip
        self._add_flight(number, frame.disk, frame.stream.fd, began_ns, frame.reads)

    def _add_flight(
        self, number: int, disk: _Disk, fd: int, began_ns: int, reads: list[_Read]
    ) -> None:
        packed, end = b"", 0
        for read in reads:
            first, end = end, end + read.size // BLOCK_SIZE
            assert first < end <= MAX_READS
            packed += READ.pack(read.unique, read.offset, read.size, 2**end - 2**first)
        self._shared.flights[number] = [disk.fh, fd, began_ns, 2**end - 1, packed, None]

    def _take_read(self, length: int, frames: list[_Frame]) -> bool:
        if length < _REQUEST.size:
            return False
        op, unique, fh, offset, size = _REQUEST.unpack_from(self._shared.buffer)
        most = min(MAX_READS * BLOCK_SIZE, OBJECT_SIZE - offset % OBJECT_SIZE)
        if op != _FUSE_READ or (offset | size) % BLOCK_SIZE or not 0 < size <= most:
            return False
        disk = self._disk(fh, size > LARGE)
        if not disk or disk.room <= 0 or not self._is_random(disk, offset):
            return False
        routed = self._route(frames, disk, unique, offset, size)
        # The limits come last, because they count the read.
        if routed is None or (disk.admit and not disk.admit(size)):
            return False
        frame, read = routed
        if not frame.reads:
            frames.append(frame)
        frame.reads.append(read)
        disk.map.ends.append(offset + size)
        disk.room -= REQUEST_COST + size
        self.taken += 1
        return True

    def _is_random(self, disk: _Disk, offset: int) -> bool:
        continues = offset == disk.map.stream_end or offset in disk.map.ends
        if not self._offload or (credit := self._offload.busy.get(disk.fh)) is None:
            return not continues
        change = -STREAM_PRICE if continues else 1
        self._offload.busy[disk.fh] = max(-MOST_CREDIT, min(credit + change, MOST_CREDIT))
        return not continues or credit >= STREAM_PRICE

    def _route(
        self, frames: list[_Frame], disk: _Disk, unique: int, offset: int, size: int
    ) -> tuple[_Frame, _Read] | None:
        """Return a read and the frame that it may join; None if its lease does not cover it."""
        if not (oid := disk.object_at(offset, size)):
            return None
        objects, pool = disk.objects, pool_of(oid)
        if not (groups := objects.pools.get(pool)):
            return None
        group = pool, pg_of(oid, len(groups))
        links = objects.sources[group] if group in objects.sources else objects.find_sources(*group)
        frame = self._frame_for(frames, disk, links, offset // OBJECT_SIZE, size // BLOCK_SIZE)
        return (frame, _Read(unique, offset, size, oid, group)) if frame else None

    def _frame_for(
        self, frames: list[_Frame], disk: _Disk, links: tuple[Any, ...], index: int, blocks: int
    ) -> _Frame | None:
        """A frame costs as much as ten rows, so a read joins one of `frames` if it can."""
        link = links[(index + disk.objects.vdi) % len(links)] if links else None
        if link in disk.objects.local:
            links = (link,)  # Only this member has the object in its view and its page cache.
        for frame in frames:
            rows = sum([read.size for read in frame.reads]) // BLOCK_SIZE
            if frame.disk is disk and frame.link in links and rows + blocks <= MAX_READS:
                return frame
        if link is None or not (stream := self.run.stream(link.fd, link)):
            return None
        return _Frame(disk, link, stream, [])

    def _take_reply(self, stream: Stream, header: Header, frame: bytes) -> bool:
        if self._commits and header.op == Op.ACKS | REPLY:
            return self._commits.take_acks(stream, header, frame[HEADER_SIZE:])
        shared, served, count = self._shared, header.version, header.version.bit_count()
        flight = shared.flights.get(header.request)
        if (
            header.op != Op.READS | REPLY or header.status or header.prev or not served
            or len(frame) != HEADER_SIZE + count * BLOCK_SIZE
            or flight is None or flight[FD] != stream.fd or served & ~flight[LEFT]
            # Python replaces the callback of a request whose latency it samples.
            or stream.owner.get(header.request) is not flight[CALLBACK]
        ):  # fmt: skip
            return False
        reads = [read for read in READ.iter_unpack(flight[READS]) if read[3] & served]
        is_partial = any(rows & ~served for *_, rows in reads)
        if is_partial or not (disk := self._disk(flight[FH], are_large(flight[READS]))):
            return False
        data, at = {}, HEADER_SIZE
        for unique, _, size, _ in reads:
            data[unique] = frame[at : at + size]
            at += size
        self._answer_kernel(disk, data, flight[BEGAN_NS])
        flight[LEFT] ^= served
        if not flight[LEFT]:
            self._end_flight(header.request)
        return True

    def _take_local(self, number: int, served: Served) -> bool:
        flight = self._shared.flights[number]
        if not (disk := self._disk(flight[FH], are_large(flight[READS]))):
            return False
        self._answer_kernel(disk, served, flight[BEGAN_NS])
        self._end_flight(number)
        return True

    def _end_flight(self, number: int) -> None:
        flight = self._shared.flights.pop(number)
        self._is_lone = len(flight[READS]) == READ.size and not self._shared.flights

    def _answer_kernel(self, disk: _Disk, served: Mapping[int, Buffer], began_ns: int) -> None:
        shared, size = self._shared, sum(map(len, served.values()))
        for unique, data in served.items():
            self._reply(disk.fh, unique, data)
        disk.room += len(served) * REQUEST_COST + size
        shared.done.append((disk.fh, len(served), size, monotonic_ns() - began_ns))

    def _reply(self, fh: int, unique: int, data: Buffer) -> None:
        if (offload := self._offload_for(fh)) and offload.threads.reply(unique, bytes(data)):
            return
        with suppress(OSError):  # The request was interrupted, or the mount is gone.
            os.write(self._shared.device, _REPLY.pack(_REPLY.size + len(data), unique) + data)
            self.answered += 1
        if self._shared.forget:
            self._shared.forget(unique)
