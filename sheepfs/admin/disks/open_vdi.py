"""Read and write a disk without a mount.

Always holds:
- A writer holds its disk from open to close, as a mount does. Once it has lost the disk, every
  call fails: it never attaches again.
- After a flush has failed every later one fails, too, and so does closing; also if the caller
  of that flush was cancelled.
- A write whose caller was cancelled completes before the next call begins.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial

import trio

from sheepfs.admin.base import audit
from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import snapshots
from sheepfs.admin.disks.vdis import Ref, check_whole
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.open_volumes import AnyVolume
from sheepfs.core.errors import (
    DiskError,
    FencedError,
    HeldElsewhereError,
    NoSpaceError,
    QuotaExceededError,
    ReadOnlyError,
    SheepError,
    UsageError,
)
from sheepfs.core.names import check_vdi_size
from sheepfs.core.wire import Buffer
from sheepfs.metadata.catalog import Catalog
from sheepfs.runtime.callbacks import Completed, OperationError, completion
from sheepfs.runtime.tasks import for_each
from sheepfs.volume.volume import Volume

REQUEST_BYTES = 1 << 20
"""The most that a mount asks of a volume at once."""
IN_FLIGHT = 8

_writers: set[Volume] = set()
"""The volumes that a file writes to; those of one connection share their lock in etcd."""


@asynccontextmanager
async def open_vdi(client: Client, item: Ref, *, writable: bool = False) -> AsyncIterator[OpenVdi]:
    """Open a disk or a snapshot. Leaving the block flushes and releases it.

    Cancellation: the flush at the end is shielded, and waits while the cluster cannot store it.

    Raises:
        HeldElsewhereError: `writable`, and another program holds it, or has it open for writing.
        ReadOnlyError: `writable`, and it is a snapshot.
        SheepError: at the end: not all that was written is durable.
    """
    found = await snapshots.get_either(client, item)
    async with client.connect() as cluster:
        cluster.names_changed()  # It may be too new for the cached listing.
        cluster.catalog.snapshots.remember(found.record)
        async with cluster.opened(found.id) as volume:
            if not writable:
                async with _kept(cluster, found.id):
                    yield OpenVdi(volume, writable=False)
            elif isinstance(volume, Volume):
                async with _held(cluster, volume) as opened:
                    yield opened
            else:
                raise ReadOnlyError(f"{found.name} is a snapshot: it cannot be changed")


@asynccontextmanager
async def _kept(cluster: Cluster, item: int) -> AsyncIterator[None]:
    """Keep a disk or snapshot from being freed while the block reads it."""
    cluster.sharing.add_reader(item)
    try:
        await cluster.sharing.wait_announced(item)
        yield
    finally:
        cluster.sharing.remove_reader(item)
        with trio.CancelScope(shield=True):
            await cluster.sharing.wait_announced(item)


@asynccontextmanager
async def _held(cluster: Cluster, volume: Volume) -> AsyncIterator[OpenVdi]:
    vdi, owner = volume.record.id, cluster.catalog.claims.owner
    if volume in _writers:
        raise HeldElsewhereError(f"disk {volume.name!r} is open for writing here", owner)
    _writers.add(volume)
    opened = None
    try:
        # A VM without locks holds its disk only from its first write, which would then fail.
        await cluster.catalog.claims.check_not_open(volume.name, vdi)
        await volume.attach()
        opened = OpenVdi(volume, writable=True, catalog=cluster.catalog)
        # The lock keeps others out; this also stops a rollback through this very connection.
        cluster.sharing.announce(vdi, writable=True, denies_writers=False)
        await cluster.sharing.wait_announced(vdi)
        yield opened
    finally:
        with trio.CancelScope(shield=True):
            try:
                if opened is not None:
                    await _release(opened, volume)
            finally:
                _writers.discard(volume)
                cluster.sharing.announce(vdi, writable=False, denies_writers=False)
                await cluster.sharing.wait_announced(vdi)


async def _release(opened: OpenVdi, volume: Volume) -> None:
    try:
        await opened.flush()
    except SheepError:
        with suppress(SheepError):  # It is released anyway, and the flush's error says more.
            await volume.detach()
        raise
    await volume.detach()


class OpenVdi:
    """An open disk or snapshot. Offsets and sizes are in bytes; calls take turns."""

    def __init__(
        self, volume: AnyVolume, *, writable: bool, catalog: Catalog | None = None
    ) -> None:
        self._catalog = catalog
        self._volume = volume
        self._held = volume.attached if writable and isinstance(volume, Volume) else None
        self._turn = trio.Lock()
        self._writes: set[trio.Event] = set()
        self._flush_errno = 0

    @property
    def name(self) -> str:
        """Its name in the mount."""
        return self._volume.name

    async def size(self) -> int:
        """Return its size; a reader learns of changes that other hosts have flushed."""
        async with self._call("read"):
            await self._learn_size()
            return self._volume.size

    async def _learn_size(self) -> None:
        if self._held is None and isinstance(self._volume, Volume):
            await self._volume.revalidate()

    async def read(self, offset: int, length: int) -> bytes:
        """Read; fewer bytes only at the end of the disk. Raises SheepError."""
        check_whole(offset=offset, length=length)
        if offset < 0 or length < 0:
            raise UsageError(f"cannot read {length} bytes at {offset}")
        parts: dict[int, bytes] = {}

        def start(begin: int, end: int, done: Completed) -> None:
            def read(code: int, buffers: Sequence[Buffer]) -> None:
                parts[begin] = b"".join(buffers)
                done(code)

            self._volume.read(begin, end - begin, read)

        async with self._call("read"):
            if offset + length > self._volume.size:
                await self._learn_size()
            await self._in_pieces(start, offset, min(offset + length, self._volume.size))
        return b"".join(parts[begin] for begin in sorted(parts))

    async def write(self, offset: int, data: Buffer) -> None:
        """Write, which grows the disk if needed. Raises SheepError.

        Durability: all replicas have it, but only `flush` makes it survive a loss of power.
        Cancellation, or an error: any part may have been written.
        """
        # A copy: the data path keeps it after a cancelled call, and the caller may change its own.
        data = data if isinstance(data, bytes) else memoryview(data).tobytes()
        check_whole(offset=offset)
        check_vdi_size(offset)
        check_vdi_size(offset + len(data))

        def start(begin: int, end: int, done: Completed) -> None:
            self._volume.write(begin, data[begin - offset : end - offset], done)

        async with self._call("written", changes=True):
            await self._in_pieces(start, offset, offset + len(data), self._writes)

    async def truncate(self, size: int) -> None:
        """Shrink or grow the disk. Raises SheepError."""
        check_whole(size=size)
        async with self._call("resized", changes=True):
            old = self._volume.size
            await self._volume.resize(size)
        if self._catalog and old:
            await audit.record_resize(self._catalog, self.name, self._volume.record.id, old, size)

    async def flush(self) -> None:
        """Make all that was written durable on every replica. Raises SheepError."""
        if self._held is None:
            return

        def start(done: Completed) -> None:
            def flushed(code: int) -> None:
                # Noted here: the volume reports some errors once, and the caller may be gone.
                self._flush_errno = self._flush_errno or code
                done(self._flush_errno)

            self._volume.flush(flushed)

        async with self._call("flushed"):
            await completion(start)

    async def _in_pieces(
        self,
        start: Callable[[int, int, Completed], None],
        offset: int,
        end: int,
        pending: set[trio.Event] | None = None,
    ) -> None:
        """Run `start(begin, end, done)` for the pieces of a range, within the disk's limits."""

        async def one(border: int) -> None:
            first, last = max(border, offset), min(border + REQUEST_BYTES, end)
            if (throttle := self._volume.throttle) is not None:
                await completion(lambda done: throttle.begin(last - first, partial(done, 0)))
            self._check_held()
            finished = trio.Event()

            def begin(done: Completed) -> None:
                def finish(code: int) -> None:
                    finished.set()
                    done(code)

                start(first, last, finish)

            if pending is not None:
                pending.add(finished)
            await completion(begin)

        borders = range(offset - offset % REQUEST_BYTES, end, REQUEST_BYTES) if offset < end else ()
        if len(borders) == 1:
            await one(borders[0])
        else:
            await for_each(one, borders, IN_FLIGHT)

    @asynccontextmanager
    async def _call(self, what: str, *, changes: bool = False) -> AsyncIterator[None]:
        if changes and self._held is None:
            raise ReadOnlyError(f"{self.name} is not open for writing")
        async with self._turn:
            for finished in self._writes:
                await finished.wait()
            self._writes.clear()
            self._check_held()
            with self._explained(what):
                yield

    def _check_held(self) -> None:
        held = self._held
        if held is not None and (held.replicator.fenced or held.replicator.is_over):
            raise FencedError(f"{self.name} was taken over by another holder")

    @contextmanager
    def _explained(self, what: str) -> Iterator[None]:
        """The data path reports only an errno."""
        try:
            yield
        except OperationError as error:
            self._check_held()
            if error.errno == QuotaExceededError.errno:
                raise QuotaExceededError.of_write(self.name) from error
            kind = NoSpaceError if error.errno == NoSpaceError.errno else DiskError
            raise kind(f"{self.name} cannot be {what}: {os.strerror(error.errno)}") from error
