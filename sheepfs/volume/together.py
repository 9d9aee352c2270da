"""A barrier for freezing several VDIs at the same instant."""

from __future__ import annotations

import trio


class Together:
    """A reusable barrier: tasks continue only when all of them have reached it.

    If one task fails it must cancel the others, or they would wait forever.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self._here = 0
        self._all_here = trio.Event()

    async def meet(self) -> None:
        """Wait until all others have come here, too."""
        self._here += 1
        if self._here < self._count:
            await self._all_here.wait()
            return
        self._here = 0
        self._all_here.set()
        self._all_here = trio.Event()


ALONE = Together(1)
"""A barrier for a single task, which never waits."""
