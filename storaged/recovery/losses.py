"""What a running node does about its losses.

The superblock names each loss until it is made up for, so that no restart forgets it.
- A lost or shortened log makes the node *behind*, until it has rejoined all its groups.
  So does a newer copy that peering finds no room for.
- A lost segment is ordinary damage: its objects are put on record, and repaired from there.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import chain

import trio

from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import DiskError, NoSpaceError, ShortageError
from sheepfs.core.outage import awaited, last_members
from sheepfs.monitoring.logs import fields
from sheepfs.runtime.turns import Turn
from storaged.replica import comparison
from storaged.replica.damage import DAMAGED
from storaged.replica.local import Local
from storaged.replica.replica import Replica
from storaged.store.format import SUMS
from storaged.store.patch import Patch
from storaged.store.tables import sums_of

log = logging.getLogger(__name__)

LOOK_EVERY_S = 0.5


class Losses:
    """Ends a node's losses. `announce` tells the leader whether the node is behind."""

    def __init__(self, local: Local, announce: Callable[[bool], None]) -> None:
        self._local = local
        self._gate = local.gate
        self._directory = local.directory
        self._announce = announce
        self._fell_behind = trio.Event()
        self._was_behind = self._directory.is_behind

    async def run(self) -> None:
        """Work until cancelled, or until the disk fails."""
        local, directory = self._local, self._directory
        while not self._gate.is_known:
            await local.map_changed.wait()
        await self._record_damage()
        while True:
            if not (self._was_behind or directory.lost_segments):
                await self._fell_behind.wait()
                self._fell_behind = trio.Event()
            with trio.move_on_after(LOOK_EVERY_S):
                await local.map_changed.wait()
            try:
                if directory.is_behind and self._has_rejoined():
                    await local.disk.write(directory.mark_current)
                if self._was_behind and not directory.is_behind:
                    self._was_behind = False
                    log.warning("this node is current again", extra=fields(event="current"))
                    self._announce(False)
                # Only the superblock makes the next start look for blocks that have no room.
                has_room = not local.store.has_unallocated
                if directory.lost_segments and has_room and self._is_damage_examined():
                    await local.store.flush()  # A crash must not revive such blocks.
                    await local.disk.write(directory.forget_lost_segments)
                    del local.store.in_lost_segments[:]
            except ShortageError as error:
                log.debug("cannot update the superblock yet: %s", error)
            except DiskError as error:
                local.disk.failed(error)
                return

    async def fall_behind(self) -> None:
        """Count as behind from now on. Raises ShortageError, DiskError."""
        await self._local.disk.write(self._directory.mark_behind)
        self._was_behind = True
        self._announce(True)
        self._fell_behind.set()

    def complaints(self) -> list[str]:
        """Describe lost segments, for health."""
        count = len(self._directory.lost_segments)
        text = f"node {self._gate.node} has lost {count} segment files, and repairs their objects"
        if count and self._local.store.has_unallocated:
            text += " as far as they fit: free some space on its drive"
        return [text] if count else []

    def _has_rejoined(self) -> bool:
        """Return whether this node serves every group that may yet count on its copies."""
        gate, me = self._gate, self._gate.node
        if not gate.is_known or gate.map.nodes[me].state is NodeState.DOWN or gate.peering:
            return False
        marked = (group for group in gate.map.unwritten if me in last_members(gate.map, *group))
        return all(me in gate.sync_members(*g) for g in chain(gate.map.groups_of(me), marked))

    async def _record_damage(self) -> None:
        turn = Turn()
        for oid in self._local.store.in_lost_segments:
            self._local.damage.examine_soon(oid, DAMAGED)
            await turn.give_way()

    def _is_damage_examined(self) -> bool:
        """Return whether each damaged object is repaired, or known to be beyond repair."""
        record = self._local.damage
        is_listed = all(what != DAMAGED for what, _ in record.overflow)
        return is_listed and all(problem.is_final for problem in record.of(DAMAGED))


async def accept_losses(
    replica: Replica, issued_fences: Callable[[], Awaitable[Mapping[int, int]]]
) -> None:
    """Serve what this node has, on an operator's word, although it may lack flushed writes.

    A node that is behind becomes current, but only if a group waits because of it. Blocks that an
    earlier release has tagged for the same reason become readable. Raises SheepError.
    """
    gate, directory = replica.gate, replica.directory
    is_awaited = any(gate.node in awaited(gate.map, *group) for group in gate.map.unwritten)
    if directory.is_behind and (is_awaited or gate.peering):
        log.warning(
            "an operator accepts that this node may lack flushed writes",
            extra=fields(event="accepted-loss", node=gate.node),
        )  # fmt: skip
        # The directory may also lack fences, and no other member is there to supply them (I6).
        replica.fences.learn(await issued_fences())
        with suppress(NoSpaceError):  # They hold in memory, and a full node must serve (I14).
            await replica.fences.save()
        await replica.local.disk.write(directory.mark_current)
    if directory.superblock.has_withheld:
        turn = Turn()
        for oid in chain.from_iterable(replica.store.ids()):
            await turn.give_way()
            async with replica.requests.holding(oid):
                await _remove_tags(replica.local, oid)
        await replica.durability.flush()


async def _remove_tags(local: Local, oid: int) -> None:
    entry = local.store.get(oid)
    if entry is not None and (tagged := await local.packs.read(comparison.tagged, oid)):
        table = bytearray(sums_of(await local.store.table(oid)))
        for block, checksum in tagged.items():
            SUMS[1].pack_into(table, block * SUMS[1].size, checksum)
        patch = Patch(entry.version, entry.lineage, bytes(table), frozenset(), (), damaged=False)
        await local.patch(oid, patch)
