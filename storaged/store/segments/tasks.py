"""The store's tasks: generators that wait for a condition or for the drive.

They are no trio tasks, so that a request which need not wait is answered within its call, and so
that a test can choose the order of all I/O.

Always holds:
- Tasks run in the event loop, one at a time: code between two yields is atomic.
- Conditions are looked at whenever a task has run. Else `go_on` must follow their change.
- Once the disk has failed, every task ends with DiskError at its next step (I5).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any, NamedTuple, TypeAlias, TypeVar

from sheepfs.core.errors import SheepError
from storaged.store.disk import DiskHealth
from storaged.store.workers import Chore, Done, Pacing, Unpaced, Workers

_Result = TypeVar("_Result")
Reply: TypeAlias = Callable[[_Result | SheepError], None]


class Suspend(NamedTuple):
    """Makes a task wait until the function that `start` is given is called."""

    start: Callable[[Done], None]


Level: TypeAlias = Callable[[], int]
Task: TypeAlias = Generator[Callable[[], bool] | tuple[Level, int] | Suspend, None, _Result]
"""It yields a condition, or a level and the value to reach. One look serves all that wait for the
same level, so that is for whatever many requests may wait for."""


class Tasks:
    """Runs the tasks of one store."""

    def __init__(self, workers: Workers, health: DiskHealth) -> None:
        self.workers = workers
        self.pacing: Pacing = Unpaced()
        self._health = health
        self._ready: deque[tuple[Task[Any], Reply[Any], SheepError | None]] = deque()
        self._waiting: dict[Level, list[tuple[int, int, Task[Any], Reply[Any]]]] = {}
        """Heaps, by the value to reach and then by arrival."""
        self._arrivals = count()
        self._is_running = False
        self._reads: set[object] = set()
        self.awaiting_reads = 0
        """How many tasks wait in `after_reads`."""

    def run(
        self, task: Task[_Result], reply: Reply[_Result], error: SheepError | None = None
    ) -> None:
        """Run a task as far as it gets; `reply` gets its result or its error, now or later."""
        self._ready.append((task, reply, error))
        self.go_on()

    def go_on(self) -> None:
        """Run what can run. Code outside of tasks calls this when it has changed a condition."""
        if self._is_running:
            return
        self._is_running = True
        try:
            if not self._ready:
                self._wake_one()
            while self._ready:
                self._step(*self._ready.popleft())
                self._wake_one()
        finally:
            self._is_running = False

    def serve(self, task: Task[None]) -> None:
        """Run a task that the store cannot do without: its error takes the disk out of use."""
        self.run(task, lambda error: self._fail(error or OSError("a task has ended")))

    def write(self, work: Callable[..., _Result], *arguments: object) -> Task[_Result]:
        """Call a function that writes or syncs, beside the loop."""
        return self._call(self.workers.start_write, partial(work, *arguments))

    def read(self, work: Callable[..., _Result], *arguments: object) -> Task[_Result]:
        """Call a function beside the loop. Blocks that are in place now stay so until it ends."""
        self._reads.add(call := partial(work, *arguments))
        try:
            return (yield from self._call(self.workers.start_read, call))
        finally:
            self._reads.discard(call)

    def read_unpinned(self, work: Callable[[], _Result]) -> Task[_Result]:
        """Like `read`, for work that relies on no block, so `after_reads` does not wait for it."""
        return self._call(self.workers.start_read, work)

    def pin(self) -> Callable[[], None]:
        """Like `read`, for one that the caller makes itself; it calls the result at its end."""

        def end() -> None:
            self._reads.discard(token)
            self.go_on()

        self._reads.add(token := object())
        return end

    def abandon_reads(self) -> None:
        """Wait no longer for the reads that have begun. Nobody may use their results afterwards."""
        self._reads.clear()

    def after_reads(self) -> Task[None]:
        """Wait for the reads that have begun (S5)."""
        if self._reads:
            self.awaiting_reads += 1
            try:
                yield partial(self._reads.isdisjoint, set(self._reads))
            finally:
                self.awaiting_reads -= 1

    def pause(self) -> Task[None]:
        """Let the loop do other work (I16)."""
        return self._call(self.workers.start_read, lambda: None)

    def in_turn(self, chore: Chore, task: Task[_Result]) -> Task[_Result]:
        """Run a piece of background work when the node's scheduler allows it."""
        pacing, ends = self.pacing, []

        def start(done: Done, end: Callable[[], None]) -> None:
            if self.pacing is pacing:  # Otherwise the store has stopped meanwhile.
                ends.append(end)
                done(None)

        yield Suspend(lambda done: pacing.take_turn(chore, partial(start, done)))
        try:
            result = yield from task
        except SheepError:
            ends[0]()
            raise
        # Not in `finally`: the garbage collector closes the tasks of a store that has ended.
        if self.pacing is pacing:
            ends[0]()
        return result

    def _call(self, start: Callable[..., None], call: Callable[[], _Result]) -> Task[_Result]:
        results = []

        def work() -> None:
            try:
                results.append(call())
            except OSError as error:
                self._fail(error)

        yield Suspend(partial(start, work))
        return results.pop()

    def _fail(self, error: OSError | SheepError) -> None:
        self._health.fail(error, "segment store")

    def _wake_one(self) -> None:
        # Only one, and it runs next: another task could make its condition false again.
        for level, heap in self._waiting.items():
            if level() >= heap[0][0] or self._health.failed:
                _, _, task, reply = heappop(heap)
                if not heap:
                    del self._waiting[level]
                self._ready.appendleft((task, reply, None))
                return

    def _step(self, task: Task[Any], reply: Reply[Any], error: SheepError | None) -> None:
        try:
            if self._health.failed:
                task.close()
                self._health.check()
            awaited = task.throw(error) if error else next(task)
        except StopIteration as end:
            reply(end.value)
        except SheepError as failure:
            reply(failure)
        except OSError as failure:
            reply(self._health.fail(failure, "segment store"))
        else:
            if isinstance(awaited, Suspend):
                awaited.start(partial(self.run, task, reply))
            else:
                level, value = awaited if isinstance(awaited, tuple) else (awaited, True)
                waiter = value, next(self._arrivals), task, reply
                heappush(self._waiting.setdefault(level, []), waiter)
