"""Releasing withheld blocks for a witness that returns after its group has gone on.

Always holds:
- It is asked before it may pull the object, which would withhold its copy too.
- It was a member until the last outage, and has the version that the group went on with.
- Only withheld blocks change, to what the witness has flushed: all others were written since.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from sheepfs.core.errors import (
    CorruptError,
    NoSpaceError,
    ObjectNotFoundError,
    RecoveringError,
    SheepError,
)
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, describe_oid
from sheepfs.core.wire import FLAG_FORWARD, Op
from sheepfs.core.withheld import TAG, is_tagged, withholds
from storaged.peering.evidence import Served
from storaged.peering.peering_notes import Notes
from storaged.replica.local import PATIENCE_S, RETRY_DELAY_S
from storaged.replica.replica import Replica
from storaged.store.doubts import Doubts
from storaged.store.format import SUMS, TABLE_SIZE, UNKNOWN_SUM
from storaged.store.patch import Difference, Patch, PatchBuilder

log = logging.getLogger(__name__)
_ALL = SUMS[BLOCKS_PER_OBJECT]


class LateWitnesses:
    """Asks the joining nodes that have missed no flush before the last outage."""

    def __init__(self, replica: Replica, notes: Notes) -> None:
        self._replica = replica
        self._local = replica.local
        self._peers = replica.peers
        self._notes = notes

    def before_pull(self, oid: int) -> Callable[[], Awaitable[None]] | None:
        """Return what a PULL of an object must wait for, if anything."""
        local = self._local
        if not local.store.directory.superblock.has_withheld or local.damage.is_stale(oid):
            return None
        group, place = local.gate.group_of(oid), local.gate.place_of(oid)
        # A group that nobody has used without a node peers with it again, and keeps no baseline.
        complete = *self._notes.served.get(place, Served()).sync, *local.gate.map.mark(*place).nodes
        versions = {node: local.version(oid) for node in group.joining if node in complete}
        versions |= {
            node: version
            for node, baseline in self._notes.baselines.get(place, {}).items()
            if node in group.joining and (version := baseline.versions.get(oid))
            if baseline.epoch >= group.lost
            if node in max(baseline.witnesses, default=Served()).sync
        }
        return partial(self._hear, oid, versions) if versions else None

    async def _hear(self, oid: int, versions: dict[int, int]) -> None:
        """Release what these nodes confirm, durably. Raises SheepError: one cannot tell now."""
        local = self._local
        for node, version in versions.items():
            with suppress(CorruptError, ObjectNotFoundError):
                if TAG not in await local.engine.sums(oid):
                    return
                async with self._replica.requests.holding(oid):
                    if (patch := await self._patch_from(node, oid, version)) is None:
                        continue
                    await self._apply(oid, patch)
                await self._replica.durability.flush()
                log.warning("%s: node %d has its flushed state", describe_oid(oid), node)
                await self._pass_on(oid)

    async def _apply(self, oid: int, patch: Patch) -> None:
        try:
            await self._local.patch(oid, patch)
        except NoSpaceError as error:
            # The witness must ask again: it would take NO_SPACE for its own lack of room.
            log.warning("%s: no room for its flushed state, so its resync waits", describe_oid(oid))
            raise RecoveringError(f"node {self._local.gate.node} is full") from error

    async def _patch_from(self, node: int, oid: int, version: int) -> Patch | None:
        """Return the patch that releases what a node confirms of a held object, if anything."""
        local, link = self._local, self._peers.link(node)
        header, table = await self._peers.ask(link, Op.VOUCH, oid)
        entry = local.store.get(oid)
        if entry is None or header.version != version or len(table) != TABLE_SIZE:
            return None
        theirs = _ALL.unpack(table)
        own = _ALL.unpack(await local.engine.sums(oid))
        # A lost row may have overwritten a block, which is then damaged as well.
        found = {i: UNKNOWN_SUM for i, each in enumerate(own) if withholds(each, theirs[i])}
        found |= await local.packs.read(local.engine.withheld, oid)
        found = {i: checksum for i, checksum in found.items() if not is_tagged(theirs[i])}
        builder = PatchBuilder(_ALL.pack(*(found.get(i, each) for i, each in enumerate(own))))
        zeros = [i for i in found if found[i] and not theirs[i]]
        builder.add(Difference(0, 0, zeros, zeros, {}, ()).encode())
        wanted = [each if found.get(i, each) != each else 0 for i, each in enumerate(theirs)]
        if any(wanted):
            doubts = Doubts(version, header.span, _ALL.pack(*wanted)).encode()
            _, body = await self._peers.ask(
                link, Op.VOUCH, oid, doubts, version=version, span=header.span
            )
            await trio.to_thread.run_sync(builder.add, body)
        good = {i for i in found if found[i] == theirs[i]} | builder.changed
        sums = (
            each if i in good else own[i] for i, each in enumerate(_ALL.unpack(builder.digests))
        )
        patch = builder.patch(entry.version, entry.lineage)
        return patch._replace(table=_ALL.pack(*sums), damaged=entry.damaged) if good else None

    async def _pass_on(self, oid: int) -> None:
        """Have the other members take this copy; one that misses it is left to the scrub."""
        gate, peers = self._local.gate, self._peers
        left = set(gate.group_of(oid).sync) - {gate.node}
        give_up = trio.current_time() + PATIENCE_S
        while left and trio.current_time() < give_up:
            for node in sorted(left):
                try:
                    link = peers.link(node)
                    await peers.ask(link, Op.REPAIR, oid, flags=FLAG_FORWARD, span=gate.node)
                    left.remove(node)
                except SheepError:
                    await trio.sleep(RETRY_DELAY_S)  # It may still be peering with the witness.
