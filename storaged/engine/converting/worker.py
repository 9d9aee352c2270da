"""The tasks that convert: one for each call that waits, and a paced one for all the rest.

Always holds: they are cancelled only when the daemon stops, and end once nothing old is left.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeAlias

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from sheepfs.monitoring.logs import fields
from storaged.conversion.converter import Converter, Work
from storaged.conversion.notes import ANY_VERSION, forgetting
from storaged.conversion.old_directory import Meta
from storaged.engine.converting.ledger import Ledger
from storaged.engine.directory import SegmentDirectory
from storaged.engine.waiting import ask
from storaged.segments.rows import Table
from storaged.segments.tasks import Workers
from storaged.store.base_store import Retry

log = logging.getLogger(__name__)
RETRY_S = 10.0
_LOG_EVERY_S = 60.0
_LEAST_COST = 1 << 20
"""Bytes that a thin file counts for: its holes are read too, and it takes several syncs."""
_FREEING_COST = 64 << 10
"""Likewise for the file of a deleted object: nothing is copied, and writes may need its room."""
Job: TypeAlias = Callable[[], Awaitable[None]]
Turn: TypeAlias = Callable[[int], Awaitable[None]]


class DiskWork(Work, Workers, Protocol):
    """The daemon's threads."""

    failed: Callable[[SheepError], None]


class Worker:
    """`problem`: why the background does not get on."""

    def __init__(self, directory: SegmentDirectory, ledger: Ledger) -> None:
        self._directory, self._ledger = directory, ledger
        self._send, self._jobs = trio.open_memory_channel[tuple[Job, Retry]](math.inf)
        self._deleting = trio.Lock()
        self._converter: Converter | None = None
        self._total = self._left
        self._logged_at = -math.inf
        self.problem = ""
        self.awaited_blocks = 0
        """Of the objects that were converted while a call waited."""

    @property
    def _left(self) -> int:
        return len(self._directory.old.files) if self._directory.old else 0

    def status(self) -> dict[str, Any]:
        """Return its part of STATUS."""
        progress = {"files_left": self._left, "problem": self.problem}
        return {"conversion": progress} if self._directory.old else {}

    def serve(self, work: DiskWork) -> None:
        """Take the threads; nothing else works without them."""
        self._work, directory = work, self._directory
        if directory.old:
            self._converter = Converter(directory.old, directory.segments, directory.health, work)
            self._converter.on_converted = self._ledger.converted

    def submit(self, job: Job, retry: Retry) -> None:
        """Run a job in a task, and then call `retry`."""
        try:
            self._send.send_nowait((job, retry))
        except trio.ClosedResourceError:
            retry(None)

    async def make_ready(self, name: int) -> None:
        """Convert or delete a name, if it is old. Raises as `Converter`."""
        converter, dying = self._converter, self._ledger.dying
        if converter and name not in dying:
            await converter.convert(name)
            self.awaited_blocks += BLOCKS_PER_OBJECT
        if converter and name in dying:
            async with self._deleting:  # A second deletion could meet a new object.
                if name in dying:
                    await converter.delete(name, ANY_VERSION)
                    del dying[name]

    async def staged(self, oid: int) -> Table | None:
        """See `Converter.staged`. Cancellation: it goes on."""
        found: list[Table | None] = [None]

        async def stage() -> None:
            if self._converter:
                found[0] = await self._converter.staged(oid)

        await ask(self.submit, stage)
        return found[0]

    async def meta(self, name: int) -> Meta | None:
        """Read a name's old header, if it has one. If the file goes meanwhile, it seems damaged."""
        old = self._directory.old
        file = old.files.named(name) if old else None
        return await self._work.read(old.meta, file) if old and file else None

    async def run(self, turn: Turn) -> None:
        """Work until the ledger is empty. `turn` waits until so many bytes may be copied."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._background, turn)
            async for job, retry in self._jobs:
                nursery.start_soon(_answer, job, retry)

    async def _background(self, turn: Turn) -> None:
        while True:
            try:
                if not await self._step(turn):
                    break
                self.problem = ""
            except SheepError as error:
                if self._directory.health.failed:
                    self._work.failed(error)
                elif self.problem != str(error):
                    log.warning("the conversion waits, with %d files left: %s", self._left, error)
                self.problem = str(error)
                await trio.sleep(RETRY_S)
        self._send.close()

    async def _step(self, turn: Turn) -> bool:
        directory, ledger = self._directory, self._ledger
        if ledger.dying:
            await self.make_ready(next(iter(ledger.dying)))
        elif ledger.resolved:
            for row in forgetting(ledger.resolved[0]):
                if error := (await ask(directory.segments.apply, [row]))[0]:
                    raise error
            del ledger.resolved[0]
        elif directory.old and self._converter:
            self._log_progress()
            file = directory.old.files.first()
            entry = directory.catalog.get(file.oid) if file else None
            cost = max(_LEAST_COST, entry.blocks * BLOCK_SIZE if entry else 0)
            await turn(_FREEING_COST if directory.old.removed else cost)
            if not (await self._converter.step() or ledger.dying):
                await self._work.write(directory.end_conversion)
                directory.old = self._converter = None
                log.info("all object files are converted", extra=fields(event="converted"))
        elif ledger.notes:
            ledger.has_work = trio.Event()
            await ledger.has_work.wait()
        else:
            return False
        return True

    def _log_progress(self) -> None:
        if trio.current_time() > self._logged_at + _LOG_EVERY_S and not self.problem:
            self._logged_at = trio.current_time()
            log.info("converting object files: %d of %d are left", self._left, self._total)


async def _answer(job: Job, retry: Retry) -> None:
    try:
        await job()
    except SheepError as error:
        retry(error)
    else:
        retry(None)
