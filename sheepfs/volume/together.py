"""A barrier for freezing several VDIs at the same instant, and publishing that in one step."""

from __future__ import annotations

from contextlib import nullcontext

import trio

from sheepfs.metadata.attach import RecordChange, commit_together
from sheepfs.metadata.transactions import patiently


class Together:
    """A reusable barrier: tasks continue only when all of them have reached it.

    If one task fails it must cancel the others, or they would wait forever.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self._here = 0
        self._all_here = trio.Event()
        self._changes: list[RecordChange] = []
        self.turn = trio.Lock() if count > 1 else nullcontext()
        """Held to allocate ids: of many that race for a counter in etcd, all but one must retry."""

    async def commit(self, change: RecordChange) -> None:
        """Commit the changes of all tasks in one transaction, which the last to come sends."""
        self._changes.append(change)
        if len(self._changes) == self._count:
            changes, self._changes = self._changes, []
            await patiently(lambda: commit_together(changes))
        await self.meet()

    async def meet(self) -> None:
        """Wait until all others have come here, too."""
        self._here += 1
        if self._here < self._count:
            await self._all_here.wait()
            return
        self._here = 0
        self._all_here.set()
        self._all_here = trio.Event()


ALONE: Together = Together(1)
"""A barrier for a single task, which never waits."""
