"""Time slices: a task with a lot of work yields to the others in between.

All tasks share one event loop, so a long stretch of work, such as thousands of deletions, would
delay the requests of every VM.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

import trio
import trio.lowlevel

Item = TypeVar("Item")
Result = TypeVar("Result")

TURN_S = 0.002
"""How long a task works before the others have their turn."""


class Turn:
    """A task's time slice. It starts on creation, and again after each yield."""

    __slots__ = ("_end",)

    def __init__(self) -> None:
        self.begin()

    def begin(self) -> None:
        """Begin anew: the task has just waited for something."""
        self._end = trio.current_time() + TURN_S

    @property
    def is_over(self) -> bool:
        """Whether the others have waited for long enough."""
        return trio.current_time() > self._end

    async def give_way(self) -> None:
        """Yield to other tasks if the turn is over."""
        if self.is_over:
            await trio.lowlevel.checkpoint()
            self.begin()


async def in_turns(work: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
    """Do `work` for all items, yielding between turns; return the results."""
    results = []
    turn = Turn()
    for item in items:
        results.append(work(item))
        if turn.is_over:
            await turn.give_way()
    return results
