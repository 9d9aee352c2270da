"""The gate that every change of an attached VDI passes.

Always holds:
- While the gate is not open no change begins. So what somebody was told is complete stays the last
  one, for as long as a snapshot needs that.
- What comes meanwhile goes on afterwards, in the order in which it came.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from enum import Enum

import trio

from sheepfs.core.errors import RetryableError
from sheepfs.replication.replicator import Replicator


class GateState(Enum):
    """Whether changes may begin, and if not, why."""

    OPEN = "changes go on"
    HELD = "somebody works on the whole map"
    LOSING = "writes were lost, and the map does not tell yet what is left (losses.py)"
    LET_GO = "the VDI is not attached any more"


OPEN = GateState.OPEN
"""For the data path: one look-up less than by the name of the enum."""


class LetGoError(RetryableError):
    """The VDI was let go meanwhile: it is to be attached again, and the work done again."""


class WriteGate:
    """The gate of one attach. It opens and closes by itself when writes are lost and repaired."""

    def __init__(self, replicator: Replicator) -> None:
        self.state = OPEN
        self._replicator = replicator
        self._is_held = False
        self._is_over = False
        self._kept: list[Callable[[], None]] = []
        self._passing = 0
        """Changes that passed the gate and are not all with the replicator yet."""
        self._turned = trio.Event()
        replicator.unflushed.on_turn = self._turn

    def _turn(self) -> None:
        """Take the state that follows from what is the case now."""
        if self._is_over:
            self.state = GateState.LET_GO
        elif self._replicator.unflushed.is_losing:
            self.state = GateState.LOSING
        else:
            self.state = GateState.HELD if self._is_held else OPEN
        self._wake()
        if self.state in (OPEN, GateState.LET_GO):
            kept, self._kept = self._kept, []
            for change in kept:
                change()

    def _wake(self) -> None:
        self._turned.set()
        self._turned = trio.Event()

    def keep(self, change: Callable[[], None]) -> None:
        """Have a change begun once the gate is open, or the VDI let go."""
        self._kept.append(change)

    def enter(self) -> None:
        """A change that takes several steps has begun."""
        self._passing += 1

    def leave(self) -> None:
        """A change that had entered is complete, or has failed."""
        self._passing -= 1
        if not self._passing:
            self._wake()

    @asynccontextmanager
    async def passing(self) -> AsyncIterator[None]:
        """Change the VDI in the block, which begins once the gate is open.

        Raises:
            LetGoError: the VDI was let go before.
        """
        while self.state is not OPEN:
            self.check()
            await self._turned.wait()
        self.enter()
        try:
            yield
        finally:
            self.leave()

    def check(self) -> None:
        """Raise LetGoError if the VDI was let go."""
        if self._is_over:
            raise LetGoError("the VDI was let go meanwhile")

    @property
    def is_busy(self) -> bool:
        """Whether changes are under way."""
        return bool(self._passing or self._replicator.busy)

    async def settle(self) -> None:
        """Wait until no change is under way."""
        while self.is_busy:
            await self._replicator.settle()
            if self._passing:
                await self._turned.wait()

    @asynccontextmanager
    async def held(self) -> AsyncIterator[None]:
        """Let no change begin in the block, which begins when none is under way."""
        self._is_held = True
        self._turn()
        try:
            await self.settle()
            yield
        finally:
            self._is_held = False
            self._turn()

    def end(self) -> None:
        """The VDI was let go: what was kept is to attach it again."""
        self._is_over = True
        self._turn()
