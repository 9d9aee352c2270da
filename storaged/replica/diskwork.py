"""Blocking disk work for requests: run in threads, and watched for hangs.

Always holds:
- A hung disk is distinguished from a busy one (storaged.replica.stillness). Reads do not prove that
  a disk still writes: a frozen file system serves reads and blocks every change.
- Writes have their own threads. Otherwise a flush could queue behind hundreds of reads, and the
  disk would seem to have stopped writing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any, TypeAlias, TypeVar, TypeVarTuple, cast

import outcome
import trio

from sheepfs.core.errors import SheepError
from sheepfs.runtime import poller
from storaged.replica.stillness import Stillness
from storaged.store.disk import Activity

_Result = TypeVar("_Result")
_Arguments = TypeVarTuple("_Arguments")

WRITERS = 40
"""Threads of one data directory for writes and syncs: as many as trio has for all else."""
READERS = 32
"""Threads for clients' reads of what is not in memory."""

Done: TypeAlias = Callable[[SheepError | None], None]
"""Gets the error that the work raised."""
Ended: TypeAlias = "Callable[[outcome.Outcome[None]], None]"


def start_thread(work: Callable[[], None], ended: Ended) -> None:
    """Run `work` in a thread, then call `ended` in the loop with its outcome. Uses no task."""
    running = poller.current()
    call = running.call_from_thread if running else trio.lowlevel.current_trio_token().run_sync_soon

    def deliver(result: outcome.Outcome[None]) -> None:
        with suppress(trio.RunFinishedError):
            call(partial(ended, result))

    def start() -> None:
        try:
            trio.lowlevel.start_thread_soon(work, deliver)
        except RuntimeError as error:
            # The process has reached its limit of threads. Report that as the work's outcome,
            # because a task that waits for the work cannot be cancelled and would hang (I12).
            deliver(outcome.Error(error))

    if running:
        # Start it just before the loop sleeps: until then it would only contend for the GIL.
        running.call_soon(start)
    else:
        start()


class DiskWork:
    """The foreground disk work of one data directory.

    `failed` is called when the disk has failed: the daemon must end (I5).
    """

    def __init__(self, failed: Callable[[SheepError], None]) -> None:
        self.failed = failed
        self._reading = Stillness()
        self._writing = Stillness()
        self.begin_write, self.end_write = self._writing.begin, self._writing.end
        """Watch a write that needs no thread."""
        self._writers = trio.CapacityLimiter(WRITERS)
        self._reads: deque[tuple[Callable[[], None], Done]] = deque()
        """Reads that wait for a thread."""
        self._readers = 0
        self._started = 0
        self._one_ended = trio.Event()
        self.is_finishing = False

    async def read(
        self, work: Callable[[*_Arguments], _Result], *arguments: *_Arguments
    ) -> _Result:
        """Run work that reads, and may write too, in a thread. Raises what `work` does."""
        return await _watched(self._reading, None, work, *arguments)

    async def write(
        self, work: Callable[[*_Arguments], _Result], *arguments: *_Arguments
    ) -> _Result:
        """Run work that only writes or syncs in a thread. Raises what `work` does."""
        return await _watched(self._writing, self._writers, work, *arguments)

    def start_write(self, work: Callable[[], None], done: Done) -> None:
        """Like `write`, without a task. The caller limits how many run at once."""
        self._start(self._writing, work, done)

    def start_read(self, work: Callable[[], None], done: Done) -> None:
        """Like `read`, without a task; does nothing after `finish`."""
        self._reads.append((work, done))
        self._start_reads()

    def begin_read(self) -> None:
        """Watch a read that needs no thread, until `end_read`."""
        self._reading.begin()

    def end_read(self) -> None:
        """See `begin_read`."""
        self._reading.end()

    def _start_reads(self) -> None:
        while self._reads and self._readers < READERS and not self.is_finishing:
            work, done = self._reads.popleft()
            self._readers += 1
            self._start(self._reading, work, partial(self._has_read, done))

    def _has_read(self, done: Done, error: SheepError | None) -> None:
        self._readers -= 1
        self._start_reads()
        done(error)

    def _start(self, stillness: Stillness, work: Callable[[], None], done: Done) -> None:
        def ended(result: outcome.Outcome[None]) -> None:
            stillness.end()
            self._started -= 1
            if self.is_finishing:
                self._one_ended.set()
            try:
                result.unwrap()
            except SheepError as error:
                done(error)
            else:
                done(None)

        stillness.begin()
        self._started += 1
        start_thread(work, ended)

    async def finish(self) -> None:
        """Wait, even if cancelled, for what was started without a task: its files close next."""
        self.is_finishing = True
        with trio.CancelScope(shield=True):
            while self._started:
                self._one_ended = trio.Event()
                await self._one_ended.wait()

    @property
    def is_busy(self) -> bool:
        """Whether any work waits for the disk."""
        return bool(self._reading.under_way or self._writing.under_way)

    is_writing = property(attrgetter("_writing.under_way"))
    """Nonzero while a write or sync waits for the disk. Each commit asks."""

    @property
    def writes_ended(self) -> int:
        """How many writes and syncs have ended so far."""
        return self._writing.ended

    def look(self, activity: Activity | None) -> int:
        """Return the number of consecutive polls at which pending work had made no progress.

        Without the disk's `activity`, only completed work counts as progress.
        """
        if activity is None:
            return max(self._reading.look(None), self._writing.look(None))
        return max(self._reading.look(activity.completed), self._writing.look(activity.written))


async def _watched(
    stillness: Stillness,
    limiter: trio.CapacityLimiter | None,
    work: Callable[[*_Arguments], _Result],
    *arguments: *_Arguments,
) -> _Result:
    stillness.begin()
    try:
        if poller.current() is None:
            return await trio.to_thread.run_sync(work, *arguments, limiter=limiter)
        limiter = limiter or trio.to_thread.current_default_thread_limiter()
        return cast(_Result, await _in_thread(partial(work, *arguments), limiter))
    finally:
        stillness.end()


async def _in_thread(work: Callable[[], Any], limiter: trio.CapacityLimiter) -> Any:
    """Like `trio.to_thread.run_sync`, but through the poller, which saves two rounds of trio.

    Cancellation: work that has got its thread is awaited to its end.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    try:
        limiter.acquire_nowait()
    except trio.WouldBlock:
        await limiter.acquire()
    try:
        start_thread(work, partial(trio.lowlevel.reschedule, trio.lowlevel.current_task()))
        return await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
    finally:
        limiter.release()
