"""Background jobs: they outlive the request that started them, and show on all pages.

Always holds:
- Jobs end with the console; an interrupted one leaves nothing half done that looks complete.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from itertools import count

import trio

from console.changes import Done, Later, explain, tell
from sheepfs.core.errors import UsageError

MOST = 20
"""Jobs running at a time."""
SHOWN_S = 60.0
"""How long a finished job is still shown."""


@dataclass(slots=True, eq=False)
class BackgroundWork:
    """A background job.

    Attributes:
        what: half a sentence: `copying vm1.raw`.
        done: of `total` steps or bytes.
        outcome: a sentence, once it has ended.
    """

    number: int
    user: str
    what: str
    done: int = 0
    total: int = 0
    outcome: str = ""
    is_failed: bool = False
    ended_at: float = 0.0
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)

    @property
    def percent(self) -> int:
        """Its progress."""
        return 100 * self.done // self.total if self.total else 0

    def progress(self, done: int, total: int) -> None:
        """Record progress."""
        self.done, self.total = done, total


class Works:
    """The jobs that users have started in this console.

    Args:
        on_end: called when one has ended.
    """

    def __init__(self, on_end: Callable[[], None]) -> None:
        self._on_end = on_end
        self._numbers = count(1)
        self._works: dict[int, BackgroundWork] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run jobs until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def start(self, user: str, later: Later) -> BackgroundWork:
        """Start a job. Raises UsageError if too many are running."""
        assert self._nursery is not None
        if sum(not one.outcome for one in self._works.values()) >= MOST:
            raise UsageError("too much is under way: try again when something is done")
        work = BackgroundWork(next(self._numbers), user, later.what)
        self._works[work.number] = work
        self._nursery.start_soon(self._do, work, later)
        return work

    def stop(self, number: int) -> Done:
        """Cancel a job. Raises UsageError if it is not running."""
        work = self._works.get(number)
        if work is None or work.outcome:
            raise UsageError("that is not under way any more")
        work.scope.cancel()
        return Done(f"gave up {work.what}")

    async def _do(self, work: BackgroundWork, later: Later) -> None:
        done = Done("")
        try:
            with work.scope:
                done = await later.do(work.progress)
        except Exception as raised:
            work.is_failed = True
            work.outcome = f"{later.what} failed: {explain(raised)}"
        else:
            if done.text:
                tell(work.user, done)
                work.outcome = f"{work.user} {done.text}"
            else:
                work.outcome = f"{later.what} was given up"
        work.ended_at = trio.current_time()
        self._on_end()

    def shown(self) -> list[BackgroundWork]:
        """Return running and recently finished jobs, newest first."""
        now = trio.current_time()
        self._works = {
            number: one
            for number, one in self._works.items()
            if not one.outcome or now - one.ended_at < SHOWN_S
        }
        return [*reversed(self._works.values())]

    @property
    def mark(self) -> Hashable:
        """A value that changes whenever pages need redrawing."""
        return tuple((one.number, one.percent, one.outcome) for one in self.shown())
