"""A segment store with a daemon's threads, direct appends and background work, but no network."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, NoReturn

import trio

from sheepfs.core.errors import SheepError
from sheepfs.runtime import poller
from storaged.replica.diskwork import DiskWork
from storaged.store.direct_writer import DirectWriter
from storaged.store.disk import DiskHealth, FileDisk
from storaged.store.rows import Write
from storaged.store.segments import store as segments
from storaged.store.segments.reading import Range
from storaged.store.segments.sizes import Sizes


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

    async def flush(self) -> None:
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
