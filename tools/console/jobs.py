"""Background jobs: they outlive the request that started them.

Always holds:
- Jobs end with the console; an interrupted one leaves nothing half done that looks complete.
- A job only watches a disk's move, which goes on without it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from itertools import count

import trio

from console.changes import Done, Later, explain, tell
from sheepfs.core.errors import UsageError
from sheepfs.runtime.feedback import SHOW_NOTE

MOST = 20
"""Jobs running at a time; also the failures that are kept, and the successes."""
MOST_BACKUPS = 3
"""Each takes up to 200 MiB, and systemd limits the memory of the service."""
SHOWN_S = 60.0
"""How long the newest result is shown on every page. The page Jobs keeps it for longer."""


@dataclass(slots=True, eq=False)
class Job:
    """A background job.

    Attributes:
        what: half a sentence: `copying vm1.raw`.
        done: of `total` steps or bytes.
        outcome: a sentence, once it has ended.
        notes: what the API had to say besides.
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
    notes: list[str] = field(default_factory=list)
    is_backup: bool = False
    is_alone: bool = False
    only_watches: bool = False

    @property
    def percent(self) -> int:
        """Its progress."""
        return 100 * self.done // self.total if self.total else 0

    def progress(self, done: int, total: int) -> None:
        """Record progress."""
        self.done, self.total = done, total


class Jobs:
    """The jobs that users have started in this console.

    Args:
        on_end: called when one has ended.
    """

    def __init__(self, on_end: Callable[[], None]) -> None:
        self._on_end = on_end
        self._numbers = count(1)
        self._jobs: dict[int, Job] = {}
        self._last_ended = 0
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run jobs until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def start(self, user: str, later: Later) -> Job:
        """Start a job. Raises UsageError if too many are running."""
        assert self._nursery is not None
        if sum(not one.outcome for one in self._jobs.values()) >= MOST:
            raise UsageError(f"{MOST} jobs are running: try again when one has finished")
        backups = [one for one in self._jobs.values() if one.is_backup and not one.outcome]
        if any(one.what == later.what for one in backups):
            raise UsageError(f"the console is already {later.what}")
        if later.is_backup and backups and (later.is_alone or backups[0].is_alone):
            raise UsageError(f"the console is still {backups[0].what}: try again afterwards")
        if later.is_backup and len(backups) >= MOST_BACKUPS:
            raise UsageError(f"{len(backups)} backups are running: wait, or create a schedule")
        number = next(self._numbers)
        job = Job(
            number,
            user,
            later.what,
            is_backup=later.is_backup,
            is_alone=later.is_alone,
            only_watches=later.only_watches,
        )
        self._jobs[job.number] = job
        self._nursery.start_soon(self._do, job, later)
        return job

    def stop(self, number: int) -> Done:
        """Cancel a job. Raises UsageError if it is not running."""
        job = self._jobs.get(number)
        if job is None or job.outcome:
            raise UsageError("that job has already ended")
        job.scope.cancel()
        return Done(
            f"stopped watching: {job.what}" if job.only_watches else f"cancelled {job.what}"
        )

    def dismiss(self, number: int) -> Done | None:
        """Stop showing a finished job; None if it is gone already. Raises UsageError: it runs."""
        job = self._jobs.get(number)
        if job is None:
            return None
        if not job.outcome:
            raise UsageError(f"the console is still {job.what}")
        del self._jobs[number]
        return Done(f"dismissed the result of {job.what}")

    def dismiss_all(self) -> Done:
        """Stop showing all finished jobs."""
        self._jobs = {number: job for number, job in self._jobs.items() if not job.outcome}
        return Done("dismissed the results of all jobs")

    async def _do(self, job: Job, later: Later) -> None:
        SHOW_NOTE.set(job.notes.append)
        done = Done("")
        try:
            with job.scope:
                done = await later.do(job.progress)
        except Exception as raised:
            job.is_failed = True
            job.outcome = f"{later.what} failed: {explain(raised)}"
        else:
            if done.text:
                tell(job.user, done)
                job.outcome = f"{job.user} {done.text}"
            elif job.only_watches:
                job.outcome = f"{later.what} is no longer watched"
            else:
                job.outcome = f"{later.what} was cancelled"
        job.ended_at = trio.current_time()
        self._last_ended = job.number
        self._on_end()

    def shown(self) -> list[Job]:
        """Return running and recently finished jobs, newest first."""
        finished = sorted(
            (one for one in self._jobs.values() if one.outcome), key=lambda one: -one.ended_at
        )
        newer = {False: count(), True: count()}  # Successes must not push a failure out.
        for one in finished:
            if next(newer[one.is_failed]) >= MOST:
                del self._jobs[one.number]
        return [*reversed(self._jobs.values())]

    def on_every_page(self) -> list[Job]:
        """Return the running jobs and, for a while, the one that ended last."""
        since = trio.current_time() - SHOWN_S
        return [
            one
            for one in self.shown()
            if not one.outcome or (one.number == self._last_ended and one.ended_at > since)
        ]

    @property
    def mark(self) -> Hashable:
        """A value that changes whenever pages need redrawing."""
        jobs = *self.shown(), *self.on_every_page()
        return tuple((one.number, one.percent, one.outcome) for one in jobs)
