"""Transfers take turns in a few lanes. One that gives up its lane is cancelled, and later resumes.

Always holds:
- The longer a turn, the fewer lanes it may use. So short transfers never wait for long turns.
- A transfer is cancelled only if another waits. Its turns keep growing, so it ends however long
  resuming takes.
"""

from __future__ import annotations

import gc
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TypeVar

import trio

from sheepfs.runtime.feedback import SHOW_PROGRESS
from sheepfs.runtime.tasks import plain_errors

TURNS_S = (30, 180, 1200, 7200)
"""Each further turn is twice as long."""
LANES = (6, 4, 3, 2)
"""How many transfers may be in that turn or a later one. The first bounds a schedule's memory."""
POLL_S = 2.0
_LAST = len(LANES) - 1

_Item = TypeVar("_Item")


class Turns:
    """The lanes of one schedule."""

    def __init__(self) -> None:
        self._limits = [trio.Semaphore(count) for count in LANES]
        self._is_bar_free = True

    async def each(self, work: Callable[[_Item], Awaitable[None]], items: Iterable[_Item]) -> None:
        """Do `work` for all items; concurrent callers alternate. Raises what `work` does."""
        with plain_errors():
            async with trio.open_nursery() as nursery:
                for item in items:
                    await self._limits[0].acquire()
                    nursery.start_soon(self._finish, partial(work, item))

    async def _finish(self, work: Callable[[], Awaitable[None]]) -> None:
        turn, held = 0, [self._limits[0]]

        async def keep_time(scope: trio.CancelScope) -> None:
            nonlocal turn
            while not scope.cancel_called:
                await trio.sleep(TURNS_S[min(turn, _LAST)] << max(turn - _LAST, 0))
                turn += 1
                if not await self._extend(held):
                    scope.cancel()

        while True:
            try:
                # The scarcest first: it occupies no lane while it waits for that.
                for limit in reversed(self._limits[len(held) : turn + 1]):
                    await limit.acquire()
                    held.append(limit)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(keep_time, nursery.cancel_scope)
                    await self._showing(work)
                    nursery.cancel_scope.cancel()
                    return
            finally:
                while held:
                    held.pop().release()
            gc.collect()  # Like an error, the cancellation holds packs in cycles.

    async def _extend(self, held: list[trio.Semaphore]) -> bool:
        """Wait until there is room in the next turn; False if another needs this one's before."""
        own, *later = self._limits[len(held) - 1 :]
        while not (later and later[0].value):
            if own.statistics().tasks_waiting:
                return False
            await trio.sleep(POLL_S)
        later[0].acquire_nowait()
        held.append(later[0])
        return True

    async def _showing(self, work: Callable[[], Awaitable[None]]) -> None:
        """A terminal shows one progress bar at a time."""
        has_bar, self._is_bar_free = self._is_bar_free, False
        before = SHOW_PROGRESS.set(SHOW_PROGRESS.get() if has_bar else None)
        try:
            await work()
        finally:
            SHOW_PROGRESS.reset(before)
            self._is_bar_free |= has_bar
