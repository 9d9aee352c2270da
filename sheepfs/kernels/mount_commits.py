"""The mount's side of the commit lane: cached overwrites, and flushes. The twin of mount_commits.h.

It is a part of a run of mount_lane.py.

Always holds:
- A write leaves the same records as one that Python has cached. So either of them may send or
  complete it, and nothing has to be adopted when a run ends.
- A *commit* is an attempt at a flush. It changes nothing until it has succeeded, so an ordinary
  flush can take its place at any time.
- A commit succeeds only if every member has accepted it behind the very attempts of the writes that
  it covers, and if neither the disk nor the cluster map has changed meanwhile (I1, I7).
Source: linux/fuse.h, docs/internals/commit-lane.md.
"""

from __future__ import annotations

import os
import struct
from array import array
from collections.abc import Callable, Container, Iterator
from time import monotonic_ns
from typing import Any, NamedTuple

from sheepfs.core.geometry import BLOCK_SIZE, MAP_ENTRIES_PER_BLOCK, OBJECT_SIZE
from sheepfs.core.wire import FLAG_BEHIND, FLAG_EARLY, FLAG_ROOM, HEADER, MAX_WRITES, Header, Op
from sheepfs.kernels.lane import MOST_LEASES, Run, Stream

LARGEST = 128 << 10
BATCH_BYTES = 256 << 10
REQUEST_COST = 8 << 10
"""As in cacheable.py, sending.py and scheduler.py, which a kernel may not import."""
_FUSE_WRITE, _FUSE_FSYNC = 16, 20
_REQUEST = struct.Struct("=4xIQ16xI4xQ")
"""Operation, number, thread and file handle."""
_WRITE = struct.Struct("=48xQI12xI4x")
"""Offset, size and the file's flags. The data follows."""
_WRITTEN = struct.Struct("=I4x")
Group = tuple[int, int]


class DiskLease(NamedTuple):
    """A held disk that has nothing but data to flush, and whose writes nobody waits for."""

    epoch: int
    vdi: int
    token: int
    layer: int
    first_oid: int
    size: int
    stamp: int
    """Changes with the cluster map, and when anything but a write needs a flush."""
    pages: dict[int, array[int]]
    creating: Container[int]
    states: dict[int, Any]
    equal: object
    recall: Callable[[int], Any]
    """Is asked for the states that are missing there."""
    routes: dict[Group, list[Any]]
    unwritten: Container[Group]
    """These groups are left to Python, because a former member may still claim them."""
    replicator: Any
    sender: Any
    cached: dict[Any, None]
    """The cached writes that are not complete."""
    cache: Any
    unflushed: Any


class FileLease(NamedTuple):
    """What may be done for an open file."""

    most_cost: int
    """Of the disk's cached writes, if all were as large as the next one."""
    may_flush: bool
    admit: Callable[[int], bool] | None
    """If the disk has limits: counts a write of so many bytes, or refuses it."""
    written: list[int]
    """Gets the size of each write that was cached."""
    done: list[tuple[int, int]]
    """Gets the size and nanoseconds of each request that was answered. A flush has size 0."""
    disk: DiskLease


class Shared(NamedTuple):
    """What outlasts a run."""

    lease: Callable[[int], FileLease | None]
    new_write: Callable[..., Any]
    """See `ObjectWrite`."""
    new_commit: Callable[..., Any]
    """See `sheepfs.mount.commit_lane.Commit`."""
    links: dict[int, Any]
    """By descriptor."""
    files: dict[Any, int]
    """For a replicator, an open file of its disk."""
    flights: dict[Any, None]
    """The commits that a run may finish."""
    unsent: list[Any]
    """Gets the commits of synchronous writes that are cached, but that Python has to flush."""


def has_succeeded(commit: Any, disk: DiskLease) -> bool:
    """Return whether all of a disk is durable, given that every member has accepted a commit."""
    return (
        commit.stamp == disk.stamp
        and commit.version == disk.replicator.last_version
        and not disk.cached
        and all(write.request == request for write, request in commit.ahead.items())
    )


class Commits:
    """The writes and flushes of one run.

    Args:
        answer: gives the kernel the reply to a request.
    """

    def __init__(
        self,
        run: Run,
        shared: Shared,
        numbers: Iterator[int],
        answer: Callable[[int, int, bytes], None],
    ) -> None:
        self._run, self._shared, self._numbers, self._answer = run, shared, numbers, answer
        self._leases: dict[int, FileLease | None] = {}

    def _lease(self, fh: int) -> FileLease | None:
        if fh not in self._leases and len(self._leases) < MOST_LEASES:
            self._leases[fh] = self._shared.lease(fh)
        return self._leases.get(fh)

    # -- requests of the kernel ---------------------------------------------------------------

    def take_request(self, request: memoryview) -> bool:
        """Return False if it is left to Python."""
        if len(request) < _REQUEST.size:
            return False
        began_ns, size = monotonic_ns(), 0
        op, unique, thread, fh = _REQUEST.unpack_from(request)
        if op == _FUSE_WRITE and len(request) > _WRITE.size:
            offset, size, flags = _WRITE.unpack_from(request)
            if len(request) != _WRITE.size + size or flags & os.O_APPEND:
                return False
            if flags & os.O_DSYNC and not ((file := self._lease(fh)) and file.may_flush):
                return False
            if not (file := self._cache(fh, offset, request[_WRITE.size :])):
                return False
            if not flags & os.O_DSYNC:
                self._reply(file, fh, unique, size, began_ns)
                return True
        elif op != _FUSE_FSYNC or not (file := self._lease(fh)):
            return False
        disk = file.disk
        version = disk.replicator.last_version
        commit = self._shared.new_commit(fh, unique, thread, size, began_ns, disk.stamp, version)
        if file.may_flush and (streams := self._members(disk)):
            self._send(commit, disk, streams)
            return True
        if size:
            self._shared.unsent.append(commit)
            self._run.is_ending = True
        return size > 0

    def _reply(self, file: FileLease, fh: int, unique: int, size: int, began_ns: int) -> None:
        self._answer(fh, unique, _WRITTEN.pack(size) if size else b"")
        file.done.append((size, monotonic_ns() - began_ns))

    def _cache(self, fh: int, offset: int, data: memoryview) -> FileLease | None:
        """Cache and gather a write; return its file, or None if it is left to Python."""
        size, within = len(data), offset % OBJECT_SIZE
        if (offset | size) % BLOCK_SIZE or size > min(LARGEST, OBJECT_SIZE - within):
            return None
        if not (file := self._lease(fh)) or not _has_room(file, size):
            return None
        disk = file.disk
        if offset + size > disk.size or not (state := _state_at(disk, offset // OBJECT_SIZE)):
            return None
        if not _route(disk, state.group):
            return None
        payload = bytes(data)
        if not (places := disk.cache.add_all(disk.vdi, (offset,), (payload,))):
            return None
        # The limits come last, because they count the write.
        if file.admit and not file.admit(size):
            disk.cache.remove(*places)
            return None
        write = self._shared.new_write(
            disk.replicator, state, Op.WRITE, FLAG_EARLY, within, size, payload, None, places[0]
        )
        _track(disk, write)
        file.written.append(size)
        return file

    def _members(self, disk: DiskLease) -> dict[Any, Stream]:
        """Return the streams that a flush goes to, by link; none if it is left to Python."""
        sender, groups = disk.sender, list(disk.unflushed.groups)
        if disk.cached.keys() != sender.under_way.keys() or len(sender.gathered) > MAX_WRITES:
            return {}
        for write in disk.cached:
            is_parked = not (write.request or write in sender.gathered)
            if is_parked or write.state.layer != disk.layer:
                return {}
            groups.append(write.state.group)
        streams = {}
        for group in groups:
            if not (links := _route(disk, group)):
                return {}
            for link in links:
                if not (stream := self._run.stream(link.fd, link)):
                    return {}
                streams[link] = stream
        return streams

    def _send(self, commit: Any, disk: DiskLease, streams: dict[Any, Stream]) -> None:
        """Give each member one frame, with its share of the gathered writes and the flush."""
        gathered = disk.sender.gathered
        commit.request, commit.left = next(self._numbers), len(streams)
        for write in gathered:
            write.request, write.epoch = next(self._numbers), disk.epoch
            write.left = len(disk.routes[write.state.group])
        for link, stream in streams.items():
            share = [write for write in gathered if link in disk.routes[write.state.group]]
            parts = [_row(disk, write) for write in share] + [write.payload for write in share]
            link.changes.update({each.request: each for each in (*share, commit)})
            stream.queue(
                Op.WRITES if share else Op.FLUSH, commit.request, b"".join(parts),
                flags=FLAG_BEHIND, vdi=disk.vdi, token=disk.token, span=len(share),
                version=disk.layer,
            )  # fmt: skip
        gathered.clear()
        disk.sender.gathered_bytes = 0
        commit.ahead.update({write: write.request for write in disk.cached})
        self._shared.flights[commit] = None

    # -- replies of the nodes -----------------------------------------------------------------

    def take_acks(self, stream: Stream, header: Header, payload: bytes) -> bool:
        """Return False if Python has to read the frame too. It skips the numbers counted here."""
        link = self._shared.links.get(stream.fd)
        if not (link and link.has_room and header.flags & FLAG_ROOM) or len(payload) % 4:
            return False
        link.unreported_bytes = 0
        for (number,) in struct.iter_unpack("<I", payload):
            change = link.changes.get(number)
            if change is None or change.request != number or change.left < 1:
                return False
            end = self._finish if change in self._shared.flights else self._complete
            if change.left == 1 and not end(change):
                return False
            change.left -= 1
            del link.changes[number]
        return True

    def _complete(self, write: Any) -> bool:
        """End a cached write that every member has accepted."""
        fh = self._shared.files.get(write.owner)
        if fh is None or not (file := self._lease(fh)) or write not in file.disk.cached:
            return False
        disk, state = file.disk, write.state
        if state.writes[:1] != [write] or state.later or state.layer != disk.layer:
            return False
        del state.writes[0], state.early[write.number]
        del disk.sender.under_way[write], disk.cached[write]
        # In this order: the next process must find the write, or know that it needs a flush.
        disk.unflushed.completed([write])
        disk.cache.remove(write.place)
        return True

    def _finish(self, commit: Any) -> bool:
        if not (file := self._lease(commit.fh)) or not has_succeeded(commit, file.disk):
            return False
        del self._shared.flights[commit]
        file.disk.unflushed.note_all_durable()
        self._reply(file, commit.fh, commit.unique, commit.size, commit.began_ns)
        return True


def _has_room(file: FileLease, size: int) -> bool:
    """Python takes the write that fills a frame, and then sends the frame."""
    sender = file.disk.sender
    is_last = len(sender.gathered) + 1 >= MAX_WRITES or sender.gathered_bytes + size >= BATCH_BYTES
    return not is_last and (len(file.disk.cached) + 1) * (REQUEST_COST + size) <= file.most_cost


def _state_at(disk: DiskLease, index: int) -> Any:
    """Return the state of an object if it is in the open layer and equal on all members."""
    page = disk.pages.get(index // MAP_ENTRIES_PER_BLOCK)
    if page is None or index in disk.creating or page[index % MAP_ENTRIES_PER_BLOCK] != disk.layer:
        return None
    state = disk.states.get(disk.first_oid + index) or disk.recall(disk.first_oid + index)
    return state if state and state.replicas is disk.equal else None


def _route(disk: DiskLease, group: Group) -> list[Any]:
    """Return the links to a group's members if all have room, which a lost link never has."""
    links = disk.routes.get(group, [])
    return links if group not in disk.unwritten and all(link.has_room for link in links) else []


def _track(disk: DiskLease, write: Any) -> None:
    """Give a write its version, and enter it wherever the ordinary path would."""
    state, sender = write.state, disk.sender
    disk.replicator.last_version += 1
    write.prev = state.version
    write.version = state.version = disk.replicator.last_version
    state.used = True
    state.writes.append(write)
    state.early[write.number] = write.offset, write.offset + write.span, write.payload
    disk.cached[write] = sender.under_way[write] = sender.gathered[write] = None
    sender.gathered_bytes += write.span


def _row(disk: DiskLease, write: Any) -> bytes:
    return HEADER.pack(
        0, Op.WRITE, write.flags, 0, 0, write.request, disk.epoch, disk.vdi, *write.state.group,
        disk.token, write.state.oid, write.offset, write.span, write.prev, write.version,
    )  # fmt: skip
