"""The side layer: a second open layer, in the pool that a VDI's objects are leaving.

In etcd it is the record's `layer`, while the open layer is its `next`. An interrupted snapshot
leaves the same record. So every release keeps reclaim away from both layers, and the next holder
freezes the side layer.

Always holds:
- A side layer takes changes only while the record names it, and only in the attach that opened it.
- It is closed only while no change is in flight, and never opened again.
- The record drops it only once the stored map names its objects. Reclaim would delete them.
- Without etcd, changes wait for it only once, and at most `PATIENCE_S` (I10).
Source: docs/internals/moves.md.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import OBJECT_SIZE, capacity_of, pool_of_layer
from sheepfs.metadata.attach import Attachment
from sheepfs.volume.write_gate import WriteGate

log = logging.getLogger(__name__)

PATIENCE_S = 5.0
RETRY_S = 5.0


class SideLayer:
    """Opens the side layer of one attach when a change needs it.

    Args:
        add: records a new side layer in a pool, and returns it. Raises SheepError.

    Attributes:
        layer: its id, or 0 while none is open.
        lock: held by whoever changes the layers in the record.
    """

    def __init__(
        self, attachment: Attachment, gate: WriteGate, add: Callable[[int], Awaitable[int]]
    ) -> None:
        self.layer = 0
        self._attachment = attachment
        self._gate = gate
        self._add = add
        self.lock = trio.Lock()
        self._wanted_pool = 0
        self._is_wanted = trio.Event()
        self._is_overdue = False
        self._waiters: list[Callable[[], None]] = []

    def takes(self, index: int, pool: int) -> bool:
        """Return whether the side layer can take the changes of an object in a pool."""
        # The two also differ if older metadata was restored under this holder.
        if self.layer != self._attachment.record.layer:
            return False
        return pool_of_layer(self.layer) == pool and index * OBJECT_SIZE < capacity_of(self.layer)

    @property
    def is_allowed(self) -> bool:
        """Whether the VDI moves. Otherwise nothing would ever take objects out of a side layer."""
        return self._attachment.record.has_move

    @property
    def is_worth_waiting_for(self) -> bool:
        """Whether none is open, but one can be expected soon."""
        return not self.layer and not self._is_overdue

    def ask(self, pool: int, again: Callable[[], None]) -> None:
        """Have one opened, and call `again` when that has succeeded, failed or taken too long.

        The caller must be outside the write gate: it may have to wait for a snapshot.
        """
        self._wanted_pool = self._wanted_pool or pool
        self._waiters.append(again)
        self._is_wanted.set()

    async def wait(self, pool: int) -> None:
        """Like `ask`, for a task."""
        if self.is_worth_waiting_for:
            is_answered = trio.Event()
            self.ask(pool, is_answered.set)
            await is_answered.wait()

    @asynccontextmanager
    async def closed(self) -> AsyncIterator[int]:
        """Have no side layer in the block, and yield the one that was open, or 0.

        The caller holds `Attached.whole_map`, and may change the record's layers in the block.
        """
        async with self.lock:
            if former := self.layer:
                async with self._gate.held():
                    self.layer = 0
            try:
                yield former
            finally:
                self._wanted_pool = 0  # The changes that still need it will ask again.

    async def run(self) -> None:
        """Serve `ask` until cancelled."""
        while True:
            await self._is_wanted.wait()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._give_up_later)
                await self._open()
                nursery.cancel_scope.cancel()
            self._is_wanted, self._is_overdue = trio.Event(), False
            self._answer()

    async def _open(self) -> None:
        while True:
            try:
                async with self.lock:
                    if self._wanted_pool:
                        self.layer = await self._add(self._wanted_pool)
                return
            except SheepError as error:
                log.info("disk %d has no side layer yet: %s", self._attachment.vdi, error)
            self.give_up()
            await trio.sleep(RETRY_S)

    async def _give_up_later(self) -> None:
        await trio.sleep(PATIENCE_S)
        self.give_up()

    def give_up(self) -> None:
        """Let changes go on without a side layer."""
        self._is_overdue = True
        self._answer()

    def _answer(self) -> None:
        waiters, self._waiters = self._waiters, []
        for again in waiters:
            again()
