"""Both stores behind one interface, driven as a daemon drives them, for `tools/bench stores`.

Always holds: each has the daemon's threads, direct appends and background work, but no network.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import trio

from sheepfs import poller
from sheepfs.core.errors import RetryableError, SheepError
from sheepfs.core.geometry import pg_of
from storaged.replica.diskwork import DiskWork
from storaged.replica.durability import Durability
from storaged.replica.local import Local
from storaged.replica.marking import REGION
from storaged.segments import store as segments
from storaged.segments.reading import Range
from storaged.segments.rows import Write
from storaged.segments.sizes import Sizes
from storaged.store.direct_writer import DirectWriter
from storaged.store.directory import DataDirectory
from storaged.store.disk import DiskHealth, FileDisk
from storaged.store.objects import ObjectStore

POOL, _GROUPS = 3, 128


def _raise(error: SheepError) -> NoReturn:
    raise error


def _checked(results: list[Any]) -> list[Any]:
    return [_raise(each) if isinstance(each, SheepError) else each for each in results]


async def call(operation: Callable[..., None], *arguments: object) -> Any:
    """Return or raise what an operation gives its last argument. Waits only if it has to."""
    results, answered = [], trio.Event()

    def reply(result: object) -> None:
        results.append(result)
        answered.set()

    operation(*arguments, reply)
    if not results:
        await answered.wait()
    return _checked(results)[0]


class Segments:
    """A running `SegmentStore`."""

    def __init__(self, store: segments.SegmentStore) -> None:
        self.store = store

    async def write(self, rows: Sequence[Write]) -> None:
        """Apply a batch."""
        _checked(await call(self.store.apply, rows))

    async def read(self, ranges: Sequence[Range]) -> list[Any]:
        """Read a batch; as in the daemon, what is cached needs no task."""
        cached = list(map(self.store.read_now, ranges))
        return cached if all(cached) else _checked(await call(self.store.read, ranges))

    async def flush(self, _layer: int = 0) -> None:
        """Do what a guest's flush asks for."""
        await call(self.store.flush)

    async def settle(self) -> None:
        """Do all work that was put off."""
        await call(self.store.settle)


@asynccontextmanager
async def segment_store(path: Path, sizes: Sizes | None = None) -> AsyncIterator[Segments]:
    """Run the store in a directory, which gets one if it is empty. It ends without a flush."""
    disk, work = FileDisk(path), DiskWork(_raise)
    sizes = sizes or Sizes.of_drive(disk.space().total)
    if not disk.listdir(""):
        segments.create(disk, sizes)

    def hear() -> bool:
        store.hear()
        return True

    async def tick() -> None:
        while True:
            await trio.sleep(segments.TICK_S)
            store.tick()

    with closing(DirectWriter()) as direct:
        store = segments.SegmentStore(disk, DiskHealth(), work, sizes, direct=direct)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(poller.while_readable, direct.fileno(), hear)
                nursery.start_soon(tick)
                yield Segments(store)
                nursery.cancel_scope.cancel()
        finally:
            await work.finish()
            direct.close()
            store.close()


class Objects:
    """A running `ObjectStore`, with the methods of `Segments`."""

    def __init__(self, store: ObjectStore) -> None:
        # It has no peers, and a failed request ends the run.
        nobody: Any = SimpleNamespace(fail=lambda _client, _header, error: _raise(error))
        local = Local(store, 1, 1, nobody, _raise)
        self._store, self.work = store, local.disk
        self.durability = Durability(local, nobody, {})
        self.settle = self.durability.flush

    async def write(self, rows: Sequence[Write]) -> None:
        """Apply a batch; again if a thread has trimmed a mark meanwhile."""
        while True:
            with suppress(RetryableError):
                return await self._mark_and_write(rows)
            self._store.health.check()

    async def _mark_and_write(self, rows: Sequence[Write]) -> None:
        """Mark objects, absent ones by the region, and apply a batch."""
        store = self._store
        while unmarked := store.unmarked([row.name for row in rows]):
            regions = {oid - oid % REGION for oid in unmarked if not store.has(oid)}
            near = [oid for first in regions for oid in range(first, first + REGION)]
            absent = [oid for oid in near if not store.has(oid) and oid not in unmarked]
            await self.work.write(store.mark, [*unmarked, *absent])
            store.spare_marks(absent)
        for oid, offset, data, prev, version, _ in rows:
            assert not isinstance(data, int)
            if prev:
                store.write(oid, offset, data, version)
            else:
                pg = pg_of(oid, _GROUPS)
                store.write(oid, offset, data, version, create=True, pool=POOL, pg=pg)

    async def read(self, ranges: Sequence[Range]) -> list[Any]:
        """Read a batch, in the loop."""
        return [self._store.read(*each, wait=True) for each in ranges]

    async def flush(self, layer: int) -> None:
        """Do what a guest's flush asks for."""

        def ask(reply: Callable[[object], None]) -> None:
            connection = SimpleNamespace(received_ns=0)
            client: Any = SimpleNamespace(hold=int, reply=reply, connection=connection)
            header: Any = SimpleNamespace(version=layer, flags=0, token=0, vdi=0)
            self.durability.flush_for(client, header, b"")

        await call(ask)


@asynccontextmanager
async def object_store(path: Path) -> AsyncIterator[Objects]:
    """Run a new store in a directory."""
    store = ObjectStore(DataDirectory.open(path, cluster="bench", create=True))
    running = Objects(store)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(running.durability.run)
            yield running
            nursery.cancel_scope.cancel()
    finally:
        await running.work.finish()
        store.close(clean=False)
