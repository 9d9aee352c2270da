"""Reading objects directly from the files of a storage daemon on this host.

The holder of a VDI knows what each block must be: it got the object's table of checksums from a
member, and has updated it with each write since. So it reads a block straight from a member's file.

Always holds:
- A block is accepted only if it has the expected checksum (local_copy.py); otherwise a member is
  asked as usual. So it does not matter whether that daemon is still a member.
- The event loop never waits for that disk, which may hang: what is not in memory is asked for as
  usual (cached_file.py), and files are opened, examined and closed in threads.
- Files are open only as long as their node can be reached, so a disk can be removed from this host
  without regard to mounts.
- An object's table is forgotten whenever its replicas may differ, and at detach. Also when its
  group changes: a node that returns after a total outage may bring newer data.
"""

from __future__ import annotations

import logging
import resource
import struct
import threading
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol
from weakref import WeakSet

import trio

from sheepfs.core.errors import ProtocolError, SheepError
from sheepfs.core.geometry import (
    BLOCKS_PER_OBJECT,
    RETIRED,
    data_object,
    describe_oid,
    index_of,
    object_path,
)
from sheepfs.replication.cached_file import CachedFile
from sheepfs.replication.local_copy import LocalCopy
from sheepfs.tasks import sleep_about

if TYPE_CHECKING:
    from sheepfs.core.clustermap import ClusterMap, PlacementGroup
    from sheepfs.net.link import Link
    from sheepfs.replication.object_writes import ObjectState
    from sheepfs.replication.replicator import Replicator

log = logging.getLogger(__name__)

READS_BEFORE = 16
"""An object's files are opened after this many reads, which cost about as much as opening."""
READS_TO_DISPLACE = 128
"""The same, if another object must be closed for it."""
READS_BETWEEN = 1000
"""A failed open is retried after this many reads."""
MOST_COUNTED = 1 << 16
"""Counting begins anew after this many reads: an object that is rarely read is never opened."""
MOST_OPEN = 4096
"""Open files of all VDIs, 10 KiB each; also capped at a quarter of the descriptor limit."""
MOST_BASES = 7
"""Of an object with more bases, those with the most blocks are opened."""
MISSES = 64
"""The table is fetched again after this many checksum mismatches."""
LOOK_EVERY_S = 5.0
"""Interval for closing deleted files, which take up space while they are open."""


class Members(Protocol):
    """Asks the members of an object's group: see `ObjectReader`."""

    holder: Replicator | None

    def source(self, oid: int, pool: int, pg: int) -> Link | None:
        """Return the link to the member that an object is read from first."""

    async def sums(self, oid: int, first: int = 0) -> bytes:
        """Return the object's table of checksums, from node `first` if that can give it."""

    async def layout(self, oid: int, link: Link) -> bytes:
        """Return in which files one member keeps the object's blocks."""


class LocalCopies:
    """The objects of one attached VDI that are read from files of this host.

    Args:
        objects: reads what is not read here; its holder knows which replicas are equal.
        nursery: for opening them.
    """

    def __init__(self, objects: Members, nursery: trio.Nursery) -> None:
        assert objects.holder is not None
        self._objects = objects
        self._holder = objects.holder
        self._router = objects.holder.router
        self._nursery = nursery
        self._reads: dict[int, int] = {}
        self._counted = 0
        self._files = 0
        """Open files, and one for each object that is being opened."""
        self._open: dict[int, tuple[ObjectState, LocalCopy, Link]] = {}
        self._is_over = False
        self._opening: dict[int, trio.CapacityLimiter] = defaultdict(
            lambda: trio.CapacityLimiter(1)
        )
        """A limiter for each node: a disk that hangs must not take the threads that others need."""
        self._looking = trio.CapacityLimiter(1)
        self._router.on_map.append(self._map_changed)
        self._router.on_lost.append(self._close_all_of)
        _in_use.add(self)
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._most = min(MOST_OPEN, soft // 4)

    def asked(self, oid: int, copy: LocalCopy | None) -> None:
        """Count a read that went to a member; `copy` is the object's local copy, if any."""
        if copy is not None:
            if copy.misses > MISSES and oid in self._open:
                self._drop(oid)
            return
        self._counted += 1
        if self._counted > MOST_COUNTED:
            self._counted = 0
            self._reads.clear()
        reads = self._reads[oid] = self._reads.get(oid, 0) + 1
        if reads == READS_TO_DISPLACE or (reads == READS_BEFORE and _open_files() < self._most):
            self._begin_soon(oid)

    def was_cold(self, oid: int) -> None:
        """Take back a read that was counted: an open file would not have served it."""
        if self._reads.get(oid, 0) > 0:
            self._reads[oid] -= 1

    def expect(self, oid: int, reads: int) -> None:
        """Open an object now if so many reads, which are about to come, would open it anyway."""
        is_new = oid not in self._open and 0 <= self._reads.get(oid, 0) < READS_BEFORE
        if is_new and reads > READS_BEFORE:
            self._reads[oid] = READS_BEFORE - 1
            self.asked(oid, None)

    def _begin_soon(self, oid: int) -> None:
        self._reads[oid] = -READS_BETWEEN
        self._files += 1
        self._nursery.start_soon(self._begin, oid)

    def _drop(self, oid: int) -> None:
        _close(self._forget([oid]))

    def _forget(self, oids: list[int]) -> list[CachedFile]:
        """Stop using the files of objects, and return them for the caller to close."""
        files: list[CachedFile] = []
        for oid in oids:
            state, copy, _ = self._open.pop(oid)
            if state.local is copy:
                state.local = None
            files += copy.files()
            copy.file, copy.bases = None, {}
        self._files -= len(files)
        return files

    def _close_all_of(self, lost: Link | None) -> None:
        """Close the files of a node, or of all."""
        oids = [oid for oid, (_, _, link) in self._open.items() if lost in (None, link)]
        _close(self._forget(oids))

    def _map_changed(self, old: ClusterMap, new: ClusterMap) -> None:
        states = (state for state, _, _ in self._open.values())
        _close(self._forget([s.oid for s in states if _group(old, s) != _group(new, s)]))

    async def _begin(self, oid: int) -> None:
        try:
            link = self._objects.source(oid, *self._router.map.place(oid))
            if link and link.directory and link.is_readable and not self._holder.is_over:
                await self._begin_at(link, self._holder.state(oid))
        finally:
            self._files -= 1
        while _open_files() > self._most:
            largest = max(_in_use, key=lambda copies: len(copies._open))
            if not largest._open:
                break
            largest._drop(next(iter(largest._open)))

    async def _begin_at(self, link: Link, state: ObjectState) -> None:
        oid, group = state.oid, _group(self._router.map, state)
        copy = state.local = LocalCopy()
        # The fetched table may or may not include the writes in flight.
        for write in (*state.writes, *state.queue):
            copy.change(write)
        try:
            sums = await self._objects.sums(oid, link.node)
            if len(sums) != 8 * BLOCKS_PER_OBJECT:
                raise ProtocolError("not a table")
            sources, bases = _decode_layout(oid, await self._objects.layout(oid, link))
            paths = {
                number: f"{link.directory}/{object_path(each, *state.group)}"
                for number, each in {0: oid, **bases}.items()
            }
            files = await _open(paths, self._opening[link.node])
        except (SheepError, OSError) as error:
            log.debug("%s is not read from %s: %s", describe_oid(oid), link.directory, error)
            if state.local is copy:
                state.local = None
            return
        self._reads.pop(oid, None)
        has_changed = _group(self._router.map, state) != group
        if state.local is copy and (self._is_over or link.lost or has_changed):
            state.local = None
        if state.local is not copy:
            _close(list(files.values()))
            return
        self._files += len(files)
        copy.begin(files.pop(0), sums, sources)
        copy.bases = files
        if oid in self._open:
            self._drop(oid)
        self._open[oid] = state, copy, link

    async def run(self) -> None:
        """Close files that are of no use any more or were removed, until cancelled."""
        while True:
            await sleep_about(LOOK_EVERY_S)
            known = self._holder.objects
            unused = [
                oid
                for oid, (state, copy, _) in self._open.items()
                if state.local is not copy or known.get(oid) is not state
            ]
            _close(self._forget(unused))
            if self._open:
                await self._close_removed()

    async def _close_removed(self) -> None:
        copies = [(oid, copy, copy.files()) for oid, (_, copy, _) in self._open.items()]
        removed = await trio.to_thread.run_sync(
            lambda: [(oid, copy) for oid, copy, files in copies if _is_any_removed(files)],
            abandon_on_cancel=True,
            limiter=self._looking,
        )
        _close(self._forget([oid for oid, copy in removed if copy.file]))

    def end(self) -> None:
        """Close all."""
        self._is_over = True
        _in_use.discard(self)
        self._router.on_map.remove(self._map_changed)
        self._router.on_lost.remove(self._close_all_of)
        self._close_all_of(None)


_in_use: WeakSet[LocalCopies] = WeakSet()
"""The instances of all VDIs that this process holds: they share `MOST_OPEN`."""


def _open_files() -> int:
    return sum(copies._files for copies in _in_use)


def _group(cluster_map: ClusterMap, state: ObjectState) -> PlacementGroup:
    pool, pg = state.group
    return cluster_map.pools[pool][pg]


def _is_any_removed(files: list[CachedFile]) -> bool:
    return any(file.is_removed() for file in files)


def _decode_layout(oid: int, body: bytes) -> tuple[bytes, dict[int, int]]:
    """Return the source of each block, and number -> id of the bases worth opening.

    Raises ProtocolError. Source: LAYOUT in docs/internals/wire.md.
    """
    count = int.from_bytes(body[:2], "little")
    sources = body[2 + 8 * count :]
    if len(sources) != BLOCKS_PER_OBJECT or (count and max(sources) > count):
        raise ProtocolError("not a layout")
    layers = struct.unpack_from(f"<{count}Q", body, 2)
    used = sorted(set(sources) - {0}, key=sources.count, reverse=True) if count else []
    return sources, {n: data_object(layers[n - 1], index_of(oid)) for n in used[:MOST_BASES]}


async def _open(paths: dict[int, str], limiter: trio.CapacityLimiter) -> dict[int, CachedFile]:
    """Open files in a thread; if this is cancelled, close them whenever they open.

    Raises OSError for file 0. Others that cannot be opened are left out.
    """
    opened: Future[dict[int, CachedFile]] = Future()

    def open_all() -> None:
        files = {0: CachedFile(paths[0])}
        for number in paths.keys() - {0}:
            for path in paths[number], paths[number] + RETIRED:
                with suppress(OSError):
                    files[number] = CachedFile(path)
                    break
        opened.set_result(files)

    try:
        await trio.to_thread.run_sync(open_all, abandon_on_cancel=True, limiter=limiter)
    except trio.Cancelled:
        opened.add_done_callback(lambda _: _close(list(opened.result().values())))
        raise
    return opened.result()


def _close(files: Sequence[CachedFile]) -> None:
    """Close files in a thread: whoever closes a removed one last frees its space."""

    def close() -> None:
        for file in files:
            file.close()

    if files:
        threading.Thread(target=close, daemon=True).start()
