"""What a node keeps when it returns after an operator has given it up.

Always holds:
- The copies that it had before the loss go to quarantine, whether they are newer or older than
  those of the group. An older one may have flushed blocks that no later write has replaced.
- A loss has one name in quarantine for each object, and the first copy keeps it. A later copy is
  from after the loss.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import trio

from sheepfs.core.clustermap import NodeState
from sheepfs.metadata.loss_records import Loss, LossRecords
from storaged.replica.gate import Gate
from storaged.store.entry import FIRST_GIVEN_UP
from storaged.store.store import Store
from storaged.store.waiting import change_if


class GivenUp:
    """One node's view of the accepted losses. Its methods raise SheepError if etcd is silent.

    `records` is None until the daemon connects it.
    """

    def __init__(self, gate: Gate, store: Store) -> None:
        self.records: LossRecords | None = None
        self._gate = gate
        self._store = store
        self._losses: list[Loss] = []
        """Those for which this node has yet to put its copies in quarantine."""
        self._read_in = 0
        """The epoch of the map when they were read."""
        self._reading = trio.Lock()

    async def unused_number(self, oid: int) -> int:
        """Return the number under which the copy here belongs in quarantine.

        It is 0 if no operator has given this copy up, or if the number is taken.
        """
        number = await self._number(oid)
        is_taken = number and await self._store.version_in_quarantine(oid, number) is not None
        return 0 if is_taken else number

    async def number_to_copy(self, oid: int) -> int:
        """Like `unused_number`, but a copy of the same version may be there: a repeat is safe."""
        if not (number := await self._number(oid)):
            return 0
        kept, own = await self._store.version_in_quarantine(oid, number), self._store.get(oid)
        return number if own is not None and kept in (None, own.version) else 0

    async def quarantine_if(self, is_due: Callable[[int], object], oid: int) -> bool:
        """Move an object to quarantine if a condition holds at that moment; return whether."""
        number = await self.unused_number(oid)
        return await change_if(is_due, partial(self._store.quarantine, number=number), oid)

    async def note_return(self) -> None:
        """Once this node is in sync everywhere, record that its objects are no longer special.

        Until then, notice the losses that are dismissed: that changes no map.
        """
        await self._read_since(self._gate.map.last_outage)
        if self.records is not None and self._losses:
            async with self._reading:
                on_record = {loss.epoch for loss in await self.records.all()}
                self._losses = [loss for loss in self._losses if loss.epoch in on_record]
        if self.records is None or not self._losses or not self._has_rejoined():
            return
        await self._store.flush()
        for loss in self._losses:
            await self.records.note_return(loss, self._gate.node)
        self._losses = []

    def _has_rejoined(self) -> bool:
        gate = self._gate
        if not gate.is_known or gate.map.nodes[gate.node].state is NodeState.DOWN or gate.peering:
            return False
        groups = self._store.groups
        filled = (group for group in groups.occupied() if groups.has_objects(*group))
        return all(gate.node in gate.sync_members(*group) for group in filled)

    async def _number(self, oid: int) -> int:
        group = self._gate.group_of(oid)
        if not group.lost or not self._store.has(oid):
            return 0
        await self._read_since(max(group.changed, group.lost))
        return next((FIRST_GIVEN_UP + loss.epoch for loss in self._losses if loss.covers(oid)), 0)

    async def _read_since(self, epoch: int) -> None:
        """Know the losses that were accepted before an epoch. A loss is recorded before its map."""
        if self.records is None or epoch <= self._read_in:
            return
        async with self._reading:
            if epoch > self._read_in:
                now = self._gate.map.epoch
                found = await self.records.all()
                self._losses = [loss for loss in found if self._gate.node in loss.away]
                self._read_in = now
