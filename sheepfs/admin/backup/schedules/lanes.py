"""Taking a few snapshots at a time, so that slow ones do not hold up the queue."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

import trio

from sheepfs.runtime.tasks import plain_errors

QUICK_LANES = 4
SLOW_LANES = 8
SLOW_S = 5.0

_Item = TypeVar("_Item")


class Lanes:
    """Work starts in a quick lane, and moves to a free slow one after `SLOW_S`."""

    def __init__(self, quick: int = QUICK_LANES) -> None:
        self._quick = trio.Semaphore(quick)
        self._slow = trio.Semaphore(SLOW_LANES)

    async def each(self, work: Callable[[_Item], Awaitable[None]], items: Iterable[_Item]) -> None:
        """Do `work` for all items; concurrent callers take turns. Raises what `work` does."""
        with plain_errors():
            async with trio.open_nursery() as nursery:
                for item in items:
                    await self._quick.acquire()
                    nursery.start_soon(self._one, work, item)

    async def _one(self, work: Callable[[_Item], Awaitable[None]], item: _Item) -> None:
        lane = self._quick

        async def move_over() -> None:
            nonlocal lane
            await trio.sleep(SLOW_S)
            await self._slow.acquire()
            self._quick.release()
            lane = self._slow

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(move_over)
                await work(item)
                nursery.cancel_scope.cancel()
        finally:
            lane.release()
