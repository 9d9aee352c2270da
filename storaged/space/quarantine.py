"""Expiring the quarantine: an object is removed once the cluster provably does not need it.

Always holds:
- An object is removed only after the retention time that operators set, and only if
  - no map names it, by maps read after it was quarantined, as for reclaim; a later object with
    the same id is a different one, with versions of its own; or
  - every member of its group, which is whole, has the same or a newer version, undamaged.
- A copy that an operator had given up stays as long as that loss is on record. Once the loss is
  dismissed, it goes at once, if no map names it or the group has a good copy of any version.
- All else stays: it may be the only copy (I4).
- Shards are here because a census has proved that, so they only wait for the retention time.
- Nothing is removed if etcd was restored from older data: it would miss references.
"""

from __future__ import annotations

import json
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from contextlib import suppress
from math import inf

import trio

from sheepfs.core.errors import MALFORMED, RetryableError, SheepError, ShortageError
from sheepfs.core.geometry import describe_oid, is_map_object, layer_of, pg_of, pool_of
from sheepfs.core.records import QuarantineRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.monitoring.logs import Complaint
from sheepfs.runtime.tasks import sleep_about
from sheepfs.runtime.turns import Turn
from storaged.cold.shard_quarantine import ShardQuarantine
from storaged.membership.settings import Setting
from storaged.replica.replica import Replica
from storaged.space.ages import Ages
from storaged.space.families import FamilyReading
from storaged.space.leftovers import Leftovers, is_whole
from storaged.space.pinned_copies import PinnedCopies
from storaged.store.entry import PutAside
from storaged.store.rows import Delete
from storaged.store.waiting import when_ready

log = logging.getLogger(__name__)

LOOK_EVERY_S = 60.0
SAVE_EVERY_S = 600.0
AGAIN_EVERY_S = 3600.0
"""How often objects that had to stay are checked again: that reads maps."""
NOTE = "quarantine.json"
FORMAT = 1
"""Of the note, and of the places and times of shards. Older versions write none, and ignore it."""
SHARDS = "shards"
"""Among the ages: how long there have been shards. It is the clock for their own ages."""
ROOM_EVERY_S = 3.0
FREED_AT_ONCE = 256


class Quarantine:
    """Removes expired objects from this node's quarantine.

    `check_etcd` raises SheepError if etcd's state is older than this node's.
    """

    def __init__(
        self,
        replica: Replica,
        catalog: Catalog,
        families: FamilyReading,
        leftovers: Leftovers,
        setting: Setting[QuarantineRecord],
        check_etcd: Callable[[], Awaitable[None]],
        shards: ShardQuarantine,
        pinned: PinnedCopies,
    ) -> None:
        self._pinned = pinned
        self._shards = shards
        shards.keep_s = self._keep_s
        replica.directory.space.free_spare = shards.make_room
        self._replica = replica
        self._catalog = catalog
        self._families = families
        self._leftovers = leftovers
        self._setting = setting
        self._check_etcd = check_etcd
        self._ages = Ages()
        self._saved: dict[str, str] | None = None
        """The ages of the last run or save; None: not read yet."""
        self._started = self._saved_at = trio.current_time()
        self._asked: dict[str, float] = {}
        """Object that had to stay -> when it was last checked."""

    def _keep_s(self) -> float:
        cluster_map = self._replica.gate.map
        return inf if cluster_map.restore or not cluster_map.epoch else self._setting.value.keep_s

    async def run(self) -> None:
        """Check the quarantine periodically."""
        complaint = Complaint()
        is_counted = not self._replica.directory.superblock.has_packs
        while True:
            try:
                if not is_counted:
                    await trio.to_thread.run_sync(self._shards.find)
                    is_counted = True
                await self._keep_room()
                await self._replica.local.given_up.note_return()
                await self.look()
            except SheepError as error:
                if complaint.due():
                    log.warning("cannot clean up the quarantine yet: %s", error)
                await sleep_about(ROOM_EVERY_S)

    async def _keep_room(self) -> None:
        """Until the next look, have shards give way before the drive counts as nearly full."""
        shards, until = self._shards, trio.current_time() + LOOK_EVERY_S
        while trio.current_time() < until:
            if not (len(shards) and await trio.to_thread.run_sync(shards.make_room, FREED_AT_ONCE)):
                await sleep_about(ROOM_EVERY_S)

    async def look(self) -> None:
        """Remove what may go. Raises SheepError: the rest stays for the next time."""
        found = {item.name: item for item in await self._found()}
        now = trio.current_time()
        keep_s = self._keep_s()
        self._asked = {name: at for name, at in self._asked.items() if name in found}
        due = [
            item
            for name, item in found.items()
            if (keep_s < inf if item.loss else self._ages.seconds[name] >= keep_s)
            and now >= self._asked.get(name, float("-inf")) + AGAIN_EVERY_S
        ]
        forgotten: set[int] = set()
        if any(item.loss for item in due):
            losses = {loss.epoch for loss in await self._catalog.losses.all()}
            forgotten = await self._catalog.losses.forgotten()
            due = [
                item
                for item in due
                if item.loss not in losses
                and (item.loss in forgotten or self._ages.seconds[item.name] >= keep_s)
            ]
        clock_s = self._ages.seconds.get(SHARDS, 0.0)
        stripes = self._shards.due(clock_s) if keep_s < inf else []
        if self._pinned.reported or not (due or stripes):
            return
        await self._check_etcd()
        # If etcd has been away since this node's start, the setting is still the default.
        await self._setting.refresh()
        if self._keep_s() > keep_s:
            return
        for stripe in stripes:
            late_s = trio.current_time() - now
            await trio.to_thread.run_sync(self._shards.expire, stripe, clock_s + late_s)
        unnamed, held = await self._unnamed(due)
        pinned = {item for item in found.values() if item[1:] in self._pinned.listed}
        # A pinned copy of a map that is still in use may name any other object here.
        if any(is_map_object(item.oid) for item in pinned.difference(unnamed)):
            unnamed = []
        removed = await self._remove(unnamed)
        rest = [i for i in due if i.name not in removed and layer_of(i.oid) not in held]
        spare = [item for item in rest if item.loss not in forgotten and await self._is_spare(item)]
        spare += await self._replaced(item for item in rest if item.loss in forgotten)
        removed |= await self._remove(spare)
        self._asked |= {item.name: now for item in due if item.name not in removed}
        if removed:
            log.info("%d objects in quarantine are no longer needed: removed", len(removed))

    async def _found(self) -> Sequence[PutAside]:
        """List the quarantine, and update the ages."""
        directory = self._replica.directory
        if self._saved is None:
            self._saved = _parsed(await trio.to_thread.run_sync(directory.note, NOTE))
            # What was saved, and is still there, has been there since the start.
            self._ages.look(self._saved, self._started, self._saved)
        found = await self._replica.store.quarantined()
        now = trio.current_time()
        names = {item.name for item in found} | ({SHARDS} if len(self._shards) else set())
        self._ages.look(names, now, self._saved)
        ages = self._ages.encoded()
        # Save more often at first, or nothing would ever expire on a node that keeps restarting.
        pause_s = min(SAVE_EVERY_S, self._saved_at - self._started)
        if ages != self._saved and (now >= self._saved_at + pause_s or not ages):
            note = json.dumps({"format": FORMAT, **ages}).encode()
            with suppress(ShortageError):  # A full drive needs the expiry most (I14).
                await trio.to_thread.run_sync(directory.write_note, NOTE, note)
                self._saved, self._saved_at = ages, now
        return found

    async def _unnamed(self, items: Iterable[PutAside]) -> tuple[list[PutAside], set[int]]:
        """Return the items that no map names, and the layers whose maps are out of reach.

        An unreadable map blocks only its own family.
        """
        held: set[int] = set()
        layers = {layer_of(item.oid) for item in items}
        families = defaultdict(set)
        forgotten = set()
        for layer in layers:
            family = await self._catalog.layers.family_of(layer)
            if family is None:
                forgotten.add(layer)  # Every node had removed all of it before.
            else:
                families[family].add(layer)
        unnamed = [item for item in items if layer_of(item.oid) in forgotten]
        for family, of_it in families.items():
            try:
                seen = await self._families.read(family)
            except SheepError as error:
                log.warning("cannot clean up the quarantine of family %d yet: %s", family, error)
                if isinstance(error, RetryableError):
                    held |= of_it
                continue
            unnamed += [i for i in items if layer_of(i.oid) in of_it and not seen.may_name(i.oid)]
        return unnamed, held

    async def _replaced(self, dismissed: Iterable[PutAside]) -> list[PutAside]:
        """Return the copies whose objects are undamaged on all sync members, in any version.

        The group need not be whole: this node may be waiting for the room to rejoin it.
        """
        gate, replaced = self._replica.gate, []
        groups = defaultdict(list)
        for item in dismissed:
            if gate.map.pools.get(pool_of(item.oid)):
                groups[gate.place_of(item.oid)].append(item)
        for group in groups:
            members, items = gate.sync_members(*group), groups[group]
            try:
                for node in members:
                    good = await self._good_copies(node, group, items)
                    items = [item for item in items if item.oid in good]
            except SheepError as error:
                log.debug("group %d: its copies stay in quarantine for now: %s", group[1], error)
                continue
            replaced += items if members else []
        return replaced

    async def _good_copies(
        self, node: int, group: tuple[int, int], items: Iterable[PutAside]
    ) -> Container[int]:
        if node != self._replica.gate.node:
            return await self._leftovers.versions(node, *group)
        own = (self._replica.store.get(item.oid) for item in items)
        return {copy.oid for copy in own if copy is not None and not copy.damaged}

    async def _is_spare(self, item: PutAside) -> bool:
        """Return whether the cluster is known to have other copies of an object."""
        try:
            return item[1:] not in self._pinned.listed and await self._is_everywhere(item)
        except SheepError as error:
            log.debug("%s: stays in quarantine for now: %s", describe_oid(item.oid), error)
            return False

    async def _is_everywhere(self, item: PutAside) -> bool:
        """Return whether every member of the object's group has a good copy, at least as new."""
        cluster_map, pool = self._replica.gate.map, pool_of(item.oid)
        groups = cluster_map.pools.get(pool, ())
        if not groups:
            return False
        pg = pg_of(item.oid, len(groups))
        if not is_whole(cluster_map, pool, groups[pg]):
            return False
        for node in groups[pg].sync:
            if node == self._replica.gate.node:
                own = self._replica.store.get(item.oid)
                version = -1 if own is None or own.damaged else own.version
            else:
                version = (await self._leftovers.versions(node, pool, pg)).get(item.oid, -1)
            if version < item.version:
                return False
        return True

    async def _remove(self, items: Iterable[PutAside]) -> set[str]:
        turn = Turn()
        removed = set()
        for item in items:
            await when_ready(self._replica.store.change, Delete(item.store_name, item.version))
            removed.add(item.name)
            log.debug("%s: removed from quarantine", describe_oid(item.oid))
            await turn.give_way()
        return removed


def _parsed(note: bytes) -> dict[str, str]:
    """Parse the ages saved by an earlier run; a damaged or newer note only resets them."""
    try:
        ages = json.loads(note or b"{}")
    except MALFORMED:
        return {}
    if not isinstance(ages, dict) or ages.pop("format", FORMAT) != FORMAT:
        return {}
    return {str(k): str(v) for k, v in ages.items()}
