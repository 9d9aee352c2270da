"""Check that every object named by a map exists, and that every object is named by a map.

Always holds:
- It only reads; `repair` just triggers existing mechanisms (reclaim, replica repair).
- `restore` replaces no write that is newer than the copy in quarantine, unless it is told to.
- `restore` mixes the data of an accepted loss only into disks that it is told to.
- `restore` replaces a map only once the data that it names is there (I3), so it may be interrupted.
- A live cluster changes during a scan, so only what consecutive scans find is reported.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Any

import trio

from sheepfs.admin.nodes.shard_gaps import ShardGaps
from sheepfs.admin.repair.damage_search import AT_ONCE, Suspects, examine
from sheepfs.admin.repair.disk_choice import DiskChoice
from sheepfs.admin.repair.map_merge import adopt, lost_entries
from sheepfs.admin.repair.quarantine import (
    QuarantinedCopy,
    list_quarantine,
    read_map,
    release,
    restore,
)
from sheepfs.cluster.abandoned import abandoned, resync
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.unknown_layers import record_unknown_layers
from sheepfs.core.errors import (
    CorruptError,
    HeldElsewhereError,
    ObjectNotFoundError,
    RetryableError,
    VdiNotFoundError,
)
from sheepfs.core.geometry import (
    data_object,
    describe_oid,
    index_of,
    is_map_object,
    layer_of,
    map_object,
)
from sheepfs.core.records import VdiRecord
from sheepfs.core.restore import HELD
from sheepfs.core.runs import set_bits
from sheepfs.core.stored_map import stored_entries
from sheepfs.core.wire import Op
from sheepfs.metadata.roots import Roots
from sheepfs.net.link import Link
from sheepfs.replication.inventory import Inventory, take_inventory
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime.tasks import for_each, gather

log = logging.getLogger(__name__)

PAUSE_S = 1.0
LINKS_S = 5.0
COUNTING_S = 120.0
"""How long a check waits for nodes that count their shards, as they do after every start."""
CALL_TIMEOUT_S = 30.0
MOST_REPORTED = 1000
"""A node records no more lost objects than this."""


@dataclass
class CheckFindings:
    """Problems by object id, each with the nodes or maps involved."""

    objects: int = 0
    replicas: int = 0
    own_bytes: int = 0
    """Bytes in object files, all replicas counted."""
    dangling: dict[int, list[str]] = field(default_factory=dict)
    """Named by these maps, and no node has it."""
    missing: dict[int, list[int]] = field(default_factory=dict)
    """These sync members lack it."""
    orphans: dict[int, list[int]] = field(default_factory=dict)
    """No map names it, and these nodes have it."""
    misplaced: dict[int, list[int]] = field(default_factory=dict)
    """These nodes have it but are not members of its group."""
    unanswered: dict[int, str] = field(default_factory=dict)
    """Nodes that could not be asked, and why."""
    diverged: dict[int, list[str]] = field(default_factory=dict)
    """Like `overruled`, for copies that a release up to 64228979 has reported as a problem."""
    quarantined: dict[int, list[int]] = field(default_factory=dict)
    """No sync member has it, and these nodes have a copy in quarantine."""
    shards: list[str] = field(default_factory=list)
    """What cold data lacks."""
    overruled: dict[int, list[str]] = field(default_factory=dict)
    """A late member had a newer copy: the maps that name it, and who keeps that in quarantine."""
    given_up: set[int] = field(default_factory=set)
    """Those of `overruled` whose copies are from before an accepted loss, and were flushed."""
    overwritten: set[int] = field(default_factory=set)
    """Those of `given_up` that have been written since."""
    disks: dict[str, set[int]] = field(default_factory=dict)
    """Disk -> the objects of `overruled` that it or its snapshots name."""

    @property
    def restorable(self) -> set[int]:
        """Those of `given_up` that a restore of the "newest" brings back. It merges maps."""
        return {oid for oid in self.given_up if is_map_object(oid) or oid not in self.overwritten}

    @property
    def clean(self) -> bool:
        """Whether maps and objects were seen to agree."""
        return not (
            self.dangling
            or self.missing
            or self.orphans
            or self.misplaced
            or self.unanswered
            or self.diverged
            or self.shards
        )

    def both(self, other: CheckFindings) -> CheckFindings:
        """Return the problems that both this scan and an earlier one found."""
        both: dict[str, Any] = {}
        for kind in (
            "dangling",
            "missing",
            "orphans",
            "misplaced",
            "unanswered",
            "diverged",
            "quarantined",
        ):
            there = getattr(other, kind)
            both[kind] = {key: found for key, found in getattr(self, kind).items() if key in there}
        return replace(self, **both, shards=self.shards if other.shards else [])


def _is_at_stake(copy: QuarantinedCopy, keep: str | None) -> bool:
    """Return whether a repair decides on a copy. A newer one may be of an outage long ago."""
    if keep == "newest":
        return copy.is_given_up
    if keep == "current" and copy.loss:
        return True
    if copy.is_overruled and keep == "quarantined" and not copy.is_diverged:
        # Earlier releases kept theirs however much was written later, and left them out here.
        return copy.is_of_late_member
    return copy.is_diverged or (copy.is_overruled and keep is not None)


class ClusterCheck:
    """Compares all maps of a cluster with all objects of its nodes.

    Attributes:
        left_alone: VDI -> why `repair` did not open it: its holder has no lock, but may go on (I6).
            Under 0: why no orphan was removed.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._reader = ObjectReader(cluster.router, 0)
        self.left_alone: dict[int, str] = {}
        self._incomplete: set[int] = set()
        """Maps of which a restore of the "newest" has left entries out, for lack of their data."""
        self._unreadable: set[int] = set()
        """Families with a damaged map: their reclaim does not end while that exists."""

    async def run(self) -> CheckFindings:
        """Scan, and scan again to confirm any problems.

        Raises:
            SheepError: etcd does not answer, or a map cannot be read from any node.
        """
        deadline = trio.current_time() + COUNTING_S
        findings = await self._scan(deadline)
        for _ in range(3):
            if findings.clean:
                break
            await trio.sleep(PAUSE_S)
            findings = (await self._scan(deadline)).both(findings)
        return findings

    async def report_lost(self, findings: CheckFindings) -> None:
        """Ask the nodes for the dangling objects. They then record them, and health says so."""

        async def ask(oid: int) -> None:
            await examine(self._cluster.router, Suspects(), oid)

        lost = [oid for oid in sorted(findings.dangling) if oid not in findings.quarantined]
        await for_each(ask, lost[:MOST_REPORTED], AT_ONCE)

    async def _scan(self, deadline: float) -> CheckFindings:
        findings = CheckFindings()
        router = self._cluster.router
        found = await take_inventory(router)
        findings.unanswered = found.unanswered
        families = await self._cluster.catalog.roots.all()
        named = await self._named(families)
        # Unnamed objects are normal in these layers: they are still being created.
        excused = {layer for roots in families.values() for layer in (*roots.building, *roots.held)}
        excused |= await self._protected(families)
        findings.objects = len(named)
        for oid in named.keys() | found.replicas.keys():
            replicas = found.replicas.get(oid, [])
            have = [replica.node for replica in replicas]
            group = router.map.group(oid)
            findings.replicas += len(replicas)
            findings.own_bytes += sum(replica.own for replica in replicas)
            if oid not in named:
                if layer_of(oid) not in excused:
                    findings.orphans[oid] = have
                continue
            if not have:
                findings.dangling[oid] = named[oid]
            elif lacking := [n for n in group.sync if n not in have and n not in found.unanswered]:
                findings.missing[oid] = lacking
            if stray := [node for node in have if node not in group.members]:
                findings.misplaced[oid] = stray
        await self._note_quarantine(findings, named, found)
        if findings.overruled:
            choice = await DiskChoice.read(self._cluster.catalog, families)
            for oid in findings.overruled:
                for disk in choice.disks(named[oid]):
                    findings.disks.setdefault(disk, set()).add(oid)
        if router.map.cold:
            findings.shards, is_counting = await self._shards(findings.unanswered)
            while is_counting and not findings.unanswered and trio.current_time() < deadline:
                await trio.sleep(PAUSE_S)
                findings.shards, is_counting = await self._shards(findings.unanswered)
        return findings

    async def _note_quarantine(
        self, findings: CheckFindings, named: dict[int, list[str]], found: Inventory
    ) -> None:
        for oid, copies in (await self._quarantine(findings.unanswered)).items():
            if keepers := sorted({copy.node for copy in copies if copy.is_diverged}):
                findings.diverged[oid] = [*named.get(oid, ()), *(f"node {n}" for n in keepers)]
            if oid in named and (keepers := sorted({c.node for c in copies if c.is_overruled})):
                findings.overruled[oid] = [*named[oid], *(f"node {n}" for n in keepers)]
            if oid in named and any(copy.is_given_up for copy in copies):
                findings.given_up.add(oid)
                if self._is_overwritten(found, oid, copies):
                    findings.overwritten.add(oid)
            if oid in findings.dangling:
                findings.quarantined[oid] = sorted({copy.node for copy in copies})

    def _is_overwritten(self, found: Inventory, oid: int, copies: list[QuarantinedCopy]) -> bool:
        """Return whether an object is newer than the copies that an accepted loss gave up."""
        lost = [copy.version for copy in copies if copy.is_given_up]
        return bool(lost) and max(lost) < max(self._versions(found, oid).values(), default=0)

    async def _protected(self, families: dict[int, Roots]) -> set[int]:
        """Return the layers whose unnamed objects are kept for a map that was lost."""
        return {
            layer
            for loss in await self._cluster.catalog.losses.all()
            for family in loss.doubtful_maps & families.keys()
            for layer in families[family].layers
            if families[family].maps and loss.protects(family, layer, self._cluster.router.map)
        }

    async def _shards(self, unanswered: dict[int, str]) -> tuple[list[str], bool]:
        """Return what cold data lacks, and whether that is only a count; add to `unanswered`."""
        router, statuses = self._cluster.router, {}

        async def ask(link: Link) -> None:
            try:
                statuses[link.node] = await link.call_json(Op.STATUS, timeout_s=CALL_TIMEOUT_S)
            except RetryableError as error:
                unanswered[link.node] = str(error)

        await gather(ask, [link for link in router.all_links() if link.node not in unanswered])
        gaps = ShardGaps.of(statuses)
        stripes = (
            each for pool in router.map.cold.values() for each in pool.stripes if each.changed
        )
        short = sum(any(slot.holder not in statuses for slot in each.slots) for each in stripes)
        absent = [f"{short} stripes of cold data have fewer shards than they should"] * bool(short)
        lacks = [*gaps.outages(), *absent, *gaps.weaknesses()]
        return lacks, bool(gaps.counting) and len(lacks) == 1

    async def _quarantine(self, unanswered: dict[int, str]) -> dict[int, list[QuarantinedCopy]]:
        """Return object -> its copies in quarantine; add to `unanswered` who does not tell."""
        found = defaultdict(list)
        forgotten = await self._cluster.catalog.losses.forgotten()
        for link in self._cluster.router.all_links():
            try:
                for copy in [] if link.node in unanswered else await list_quarantine(link):
                    found[copy.oid].append(copy.dismissed() if copy.loss in forgotten else copy)
            except RetryableError as error:
                unanswered[link.node] = str(error)
        return found

    async def restore(self, keep: str | None = None, disks: Collection[str] = ()) -> list[int]:
        """Restore from quarantine what maps name and the members lack; return these objects.

        Args:
            keep: whether the "current" data or the "quarantined" copies of late members win.
                Without it, those copies stay as they are. "overruled" is like "quarantined", and
                also restores the copies that a release up to 64228979 has listed as overruled.
                "newest" restores what an accepted loss gave up, except objects written since.
            disks: `keep` applies only to these disks and their snapshots. Without any, "newest"
                applies to no disk, and "quarantined" spares the data of an accepted loss in disks
                that are known to be written since.

        Raises:
            VdiNotFoundError: one of `disks` does not exist.
            SheepError: etcd or a node does not answer.
        """
        router = self._cluster.router
        await router.wait_links(LINKS_S)  # A node without one would seem to keep nothing.
        quarantine = await self._quarantine({})
        copies = [copy for some in quarantine.values() for copy in some if _is_at_stake(copy, keep)]
        catalog = self._cluster.catalog
        choice = await DiskChoice.read(catalog, await catalog.roots.all(), disks)
        restored: list[int] = []
        self._incomplete = set()
        # A map that is restored may name more.
        while quarantine and (more := await self._restore_named(quarantine, keep, choice)):
            restored += more
        done = set(restored) - self._incomplete
        if keep == "current" and disks:
            named = await self._named(await catalog.roots.all())
            done |= {copy.oid for copy in copies if choice.has_all(named.get(copy.oid, ()))}
        elif keep == "current":
            done = {copy.oid for copy in copies}
        await release(router, [copy for copy in copies if copy.oid in done])
        return restored

    def _spared(
        self,
        quarantine: dict[int, list[QuarantinedCopy]],
        keep: str | None,
        choice: DiskChoice,
        named: dict[int, list[str]],
        found: Inventory,
    ) -> set[int]:
        """Return the objects that must not be replaced, because their disks were not chosen."""
        if choice.chosen or keep == "newest":
            # Nothing tells for sure that a disk was not restored or written since the loss.
            return {oid for oid in quarantine if not choice.has_all(named[oid])}
        written = choice.disks(
            what
            for oid, copies in quarantine.items()
            if self._is_overwritten(found, oid, copies)
            for what in named[oid]
        )
        return {
            oid
            for oid, copies in quarantine.items()
            if any(copy.is_given_up for copy in copies) and written & choice.disks(named[oid])
        }

    async def _restore_named(
        self, quarantine: dict[int, list[QuarantinedCopy]], keep: str | None, choice: DiskChoice
    ) -> list[int]:
        """Restore what the maps name now, and return it. What was tried leaves `quarantine`."""
        router = self._cluster.router
        found = await take_inventory(router)
        families = await self._cluster.catalog.roots.all()
        named = await self._named(families)
        candidates = {oid: quarantine[oid] for oid in quarantine.keys() & named}
        for oid in self._spared(candidates, keep, choice, named, found):
            if any(self._versions(found, oid).values()):
                del candidates[oid]
        disks = await self._mergeable(families)
        restored: list[int] = []

        async def bring_back(oid: int, copies: list[QuarantinedCopy]) -> None:
            await restore(router, copies, self._versions(found, oid))
            restored.append(oid)

        async def replace_map(oid: int, copies: list[QuarantinedCopy]) -> None:
            copy, needed = await read_map(router, copies)
            added = needed.difference(named, restored)
            absent = {data for data in added if not any(self._versions(found, data).values())}
            # A map in quarantine keeps no object from being deleted.
            if not absent <= quarantine.keys():
                raise CorruptError("it refers to data that is deleted")
            for data in sorted(absent):
                await bring_back(data, quarantine.pop(data))
            await bring_back(oid, [copy])

        for oid, chosen in sorted(self._to_restore(candidates, keep, found, families).items()):
            del quarantine[oid]
            version = max(self._versions(found, oid).values())
            try:
                if keep == "newest" and version and layer_of(oid) in disks and is_map_object(oid):
                    await self._merge_map(chosen, disks[layer_of(oid)], found, quarantine, restored)
                elif keep == "newest" and version > max(copy.version for copy in chosen):
                    if is_map_object(oid):
                        raise CorruptError("its disk is in the trash")
                elif is_map_object(oid) and version:
                    await replace_map(oid, chosen)
                else:
                    await bring_back(oid, chosen)
            except (CorruptError, HeldElsewhereError, RetryableError) as error:
                log.warning("%s is not restored: %s", describe_oid(oid), error)
        return restored

    async def _mergeable(self, families: dict[int, Roots]) -> dict[int, VdiRecord]:
        """Return map layer -> disk, where no holder deletes the data before the map names it."""
        protected = await self._protected(families)
        disks = await self._cluster.catalog.vdis.all_alive() if protected else []
        return {record.map: record for _, record, _ in disks if record.map in protected}

    async def _merge_map(
        self,
        copies: list[QuarantinedCopy],
        disk: VdiRecord,
        found: Inventory,
        quarantine: dict[int, list[QuarantinedCopy]],
        restored: list[int],
    ) -> None:
        """Give a disk's map the entries that it has lost, and add what that took to `restored`."""
        router = self._cluster.router
        copy, lost = await read_map(router, copies)
        stored = stored_entries(self._reader, layer_of(copy.oid), 1 << index_of(copy.oid))
        current = {index: layer async for index, layer in stored}

        def is_written_since(oid: int) -> bool:
            versions = self._versions(found, oid)
            is_unknown = not found.unanswered.keys().isdisjoint(versions)
            return is_unknown or max(versions.values()) > copy.version

        own_layer = (disk.next or disk.layer) if is_written_since(copy.oid) else None
        entries, done = lost_entries(current, lost, is_written_since, own_layer), set(restored)
        losses = await self._cluster.catalog.losses.all()
        away = {node for loss in losses if loss.epoch == copy.loss for node in loss.away}
        for index, layer in sorted(entries.items()):
            versions = self._versions(found, oid := data_object(layer, index)) if layer else {}
            if not layer or oid in done or any(versions.values()):
                continue
            if oid in quarantine:
                await restore(router, quarantine.pop(oid), versions)
                restored.append(oid)
            else:
                log.warning("%s is not restored: no node that is up has it", describe_oid(oid))
                if not away.isdisjoint(router.map.nodes):
                    # That node may yet bring it, so the copy of the map stays.
                    self._incomplete.add(copy.oid)
                del entries[index]
        await adopt(self._cluster, disk.id, current, entries)
        restored.append(copy.oid)

    def _versions(self, found: Inventory, oid: int) -> dict[int, int]:
        """Return sync member -> its version of an object; 0: it has none."""
        have = {replica.node: replica.version for replica in found.replicas.get(oid, ())}
        return {node: have.get(node, 0) for node in self._cluster.router.map.group(oid).sync}

    def _to_restore(
        self,
        quarantine: dict[int, list[QuarantinedCopy]],
        keep: str | None,
        found: Inventory,
        families: dict[int, Roots],
    ) -> dict[int, list[QuarantinedCopy]]:
        """Return object -> the copies to restore it from."""
        # Bytes must not change under a running guest, nor a map under its holder.
        in_use = {layer for roots in families.values() if roots.held for layer in roots.layers}
        due = {}
        for oid, copies in quarantine.items():
            versions = self._versions(found, oid)
            diverged = [copy for copy in copies if _is_at_stake(copy, keep)]
            if not found.unanswered.keys().isdisjoint(versions):
                continue
            if not any(versions.values()):
                due[oid] = copies
            elif diverged and keep != "current" and layer_of(oid) not in in_use:
                is_newest = max(copy.version for copy in diverged) >= max(versions.values())
                if is_newest or keep in ("quarantined", "overruled", "newest"):
                    due[oid] = diverged
        return due

    async def _named(self, families: dict[int, Roots]) -> dict[int, list[str]]:
        """Return object id -> the maps that name it; map objects included."""
        named: dict[int, list[str]] = defaultdict(list)
        for roots in families.values():
            for root in roots.maps:
                for number in set_bits(root.maps):
                    named[map_object(root.map, number)].append(root.what)
                try:
                    async for index, layer in stored_entries(self._reader, root.map, root.maps):
                        named[data_object(layer, index)].append(root.what)
                except (ObjectNotFoundError, CorruptError) as error:
                    # The map object itself will be reported as dangling.
                    log.info("map of %s: %s", root.what, error)
                    self._unreadable.add(roots.family)
        return dict(named)

    async def repair(self, findings: CheckFindings) -> None:
        """Restore missing replicas and remove orphans; return when done.

        Only a holder knows which objects of the open layer are orphans. So holders are asked, and a
        VDI that has not been opened since its holder died is opened here.

        Raises:
            SheepError: etcd or a node does not answer.
        """
        self.left_alone = {}
        for vdi in await abandoned(self._cluster):
            try:
                await resync(self._cluster, vdi)
            except VdiNotFoundError:
                continue
            except CorruptError as error:
                self.left_alone[vdi] = str(error)
            except HeldElsewhereError as error:
                if not error.purpose:  # Its holder has no lock, so it would not answer either.
                    self.left_alone[vdi] = str(error)
        await self._sweep({layer_of(oid) for oid in findings.orphans})
        router = self._cluster.router
        for oid, nodes in findings.missing.items():
            for node in nodes:
                if link := router.link(node):
                    where = router.map.address(oid)
                    await link.call(Op.REPAIR, b"", timeout_s=CALL_TIMEOUT_S, **where)
        if router.map.restore:
            self.left_alone[0] = HELD
            return
        if findings.orphans:
            await record_unknown_layers(self._cluster, unnamed=True)
        catalog = self._cluster.catalog
        for family in await catalog.roots.all():
            await catalog.reclaim.add(family)
        async with catalog.reclaim.watch(PAUSE_S) as hints:
            async for _ in hints:
                if self._unreadable.issuperset(dict(await catalog.reclaim.all())):
                    return

    async def _sweep(self, layers: set[int]) -> None:
        """Have holders sweep their open layers: only they know which objects are unused."""
        for _, record, _ in await self._cluster.catalog.vdis.all_alive():
            own = record.layer, record.next, record.map
            if layers.intersection(own) and record.id not in self.left_alone:
                try:
                    await self._cluster.sweep(record.id)
                except VdiNotFoundError:
                    continue
                except CorruptError as error:
                    self.left_alone[record.id] = str(error)
