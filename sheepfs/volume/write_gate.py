"""The gate that every change of an attached VDI passes.

Always holds:
- While the gate is not open no change begins. So the last acknowledged change remains the last for
  as long as a snapshot needs.
- Changes that arrive meanwhile run afterwards, in order of arrival.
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
    LET_GO = "the disk is not attached any more"


OPEN = GateState.OPEN
"""For the data path: saves an attribute lookup."""


class LetGoError(RetryableError):
    """The VDI was released meanwhile: attach it again and retry."""


class WriteGate:
    """The gate of one attach. It opens and closes by itself when writes are lost and repaired.

    Args:
        interrupt: gives up the slow changes that no program waits for.
    """

    def __init__(self, replicator: Replicator, interrupt: Callable[[], None]) -> None:
        self.state = OPEN
        self._replicator = replicator
        self._interrupt = interrupt
        self._is_held = False
        self._is_over = False
        self._kept: list[Callable[[], None]] = []
        self._passing = 0
        """Changes that passed the gate and are not all with the replicator yet."""
        self._turned = trio.Event()
        replicator.unflushed.on_turn = self._turn

    def _turn(self) -> None:
        """Recompute the state, and run the deferred changes if it allows."""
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
        """Defer a change until the gate opens or the VDI is released."""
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
            LetGoError: the VDI was released first.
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
        """Raise LetGoError if the VDI was released."""
        if self._is_over:
            raise LetGoError("the disk was detached meanwhile")

    @property
    def is_busy(self) -> bool:
        """Whether changes are in flight."""
        return bool(self._passing or self._replicator.busy)

    async def settle(self) -> None:
        """Wait until no change is in flight."""
        while self.is_busy:
            self._interrupt()
            await self._replicator.settle()
            if self._passing:
                await self._turned.wait()

    @asynccontextmanager
    async def held(self) -> AsyncIterator[None]:
        """Close the gate for the block, which begins once no change is in flight."""
        self._is_held = True
        self._turn()
        try:
            await self.settle()
            yield
        finally:
            self._is_held = False
            self._turn()

    def end(self) -> None:
        """The VDI was released: run the deferred changes, which attach it again."""
        self._is_over = True
        self._turn()
