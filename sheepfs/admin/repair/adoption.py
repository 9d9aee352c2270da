"""After a restore of metadata: giving records to all that the nodes have and the metadata lacks.

Always holds:
- Only records change, and only while the restore keeps space from being freed.
- Each map is adopted in one transaction, so a run can be interrupted and repeated.
- Doubtful disks are marked before any map gets a name, since a repeated run skips the named maps.
- A disk whose map changes gets a new open layer, because other maps may name its former ones. It is
  also marked unclean, so that its next holder resyncs it (I2).
Source: docs/internals/restore.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain

import trio

from sheepfs.admin.base.client import Client, with_cluster
from sheepfs.admin.base.names import find_either, find_vdi
from sheepfs.admin.disks import snapshots
from sheepfs.admin.repair import doubts
from sheepfs.admin.repair.doubts import DoubtfulDisk
from sheepfs.admin.repair.doubts import doubtful_disks as doubtful_disks
from sheepfs.admin.repair.doubts import keep_contents as keep_contents
from sheepfs.admin.repair.later_maps import Known, LaterMap, MapSummary, identify
from sheepfs.admin.repair.map_survey import MapSurvey
from sheepfs.admin.repair.replaced_maps import Doubt, Evidence, KnownDisk, Layers
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.clustermap import NodeState
from sheepfs.core.doubt import FOUND as FOUND
from sheepfs.core.doubt import found_name
from sheepfs.core.errors import (
    ConflictError,
    CorruptError,
    HeldElsewhereError,
    ObjectNotFoundError,
    TerminalError,
    UnreachableError,
    UsageError,
    VdiExistsError,
    VdiNotFoundError,
)
from sheepfs.core.file_times import next_time
from sheepfs.core.geometry import OBJECT_SIZE, most_bytes_in, pool_of_layer, serial_of, tag_of
from sheepfs.core.names import snapshot_file
from sheepfs.core.pools import class_of_pool, copies_in
from sheepfs.core.records import (
    FencingRecord,
    HolderRecord,
    LayerRecord,
    LockRecord,
    Purpose,
    SnapshotRecord,
    TrashRecord,
    VdiRecord,
)
from sheepfs.core.restore import Restore, is_restored
from sheepfs.metadata.roots import RootMap
from sheepfs.metadata.stored_map import read_map
from sheepfs.metadata.transactions import Decide, Draft
from sheepfs.runtime.feedback import progress

BRIEF_HOLD_S = 120.0
"""How long to wait for a mount that resyncs a disk, or takes its snapshot."""
POLL_S = 0.5
_OBSTACLES = (ConflictError, CorruptError, HeldElsewhereError, ObjectNotFoundError, VdiExistsError)
"""These concern one map, and do not stop the others."""
_UNEXAMINED = Doubt("the adoption was forced, and could not bring back all that may be its data")


@dataclass(frozen=True, slots=True)
class FoundDisk:
    """A new disk. It may have the newest data of one of the known disks in `origins`.

    If it was itself rolled back or moved, one of its `successors` has newer data.
    """

    name: str
    size: int
    origins: list[str]
    successors: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Adoption:
    """What was brought back, by name.

    Attributes:
        extended: disks that had data which their records did not cover.
        half_moved: disks whose change of class or copies was interrupted.
        gone: disks and snapshots whose maps no node has.
        empty: disks without data from before the restore. If they were moved or copied into, a
            found map has theirs.
        trashed: disks in the trash, which may have left it later.
        problems: why something was left as it is.
        doubtful: all disks that await a decision, also from earlier runs.
        absent_nodes: those that are down, and whose maps were not seen.
    """

    extended: list[str] = field(default_factory=list)
    half_moved: list[str] = field(default_factory=list)
    disks: list[FoundDisk] = field(default_factory=list)
    snapshots: list[str] = field(default_factory=list)
    gone: list[str] = field(default_factory=list)
    empty: list[str] = field(default_factory=list)
    trashed: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    doubtful: list[DoubtfulDisk] = field(default_factory=list)
    absent_nodes: list[int] = field(default_factory=list)


@with_cluster
async def adopt(
    cluster: Cluster, *, dry_run: bool = False, force: bool = False, so_far: Adoption | None = None
) -> Adoption:
    """Bring back the disks, snapshots and writes that came after the restored metadata.

    Args:
        force: let writers and schedules go on despite problems. The disks concerned get doubtful.
        so_far: collects the result. A second attempt does not find what a failed one has adopted.

    Raises SheepError: etcd or a node does not answer, or some data is not served.
    """
    adopter = _Adopter(cluster, dry_run, so_far or Adoption())
    if restore := cluster.router.map.restore:
        await adopter.run(restore, force=force)
    await adopter.list_doubts()
    if not dry_run and (force or not adopter.done.problems):
        await cluster.catalog.records.commit(partial(_admit_writers, cluster, restore))
    return adopter.done


async def _admit_writers(cluster: Cluster, examined: Restore | None, draft: Draft) -> None:
    await draft.read(cluster.keys.unadopted)
    found = await read_map(cluster.store, cluster.keys)
    restore = found.map.restore if found else None
    if restore and (examined is None or restore.seen.layer > examined.seen.layer):
        raise UnreachableError("a drive with further data has joined meanwhile")
    draft.delete(cluster.keys.unadopted)


@with_cluster
async def complete_known_disks(cluster: Cluster) -> None:
    """Adopt only the later parts of known disks' maps, before a release.

    Raises as `adopt`, and TerminalError: a disk still lacks data.
    """
    await _Adopter(cluster, False, Adoption()).complete_known()


@with_cluster
async def swap_contents(cluster: Cluster, first: str, second: str) -> str:
    """Exchange the data of two disks. Each keeps its name, id and snapshots, and neither shrinks.

    This decides a doubt. If `second` is a snapshot, a new clone of it takes its place.
    Returns the name of the disk that now has the former contents of `first`.

    Raises SheepError: a disk is missing or in use, or the restore was released.
    """
    epoch = (await _current_restore(cluster)).epoch
    _, one = await find_vdi(cluster.catalog, first)
    _, found = await find_either(cluster.catalog, second)
    other = found if isinstance(found, VdiRecord) else await _clone_for(cluster, one, found)
    if one.id == other.id:
        raise UsageError("name two different disks")
    unreadable = [disk.id for disk in (one, other) if await _is_map_lost(cluster, disk)]
    layers = {
        one.id: await _new_layer(cluster, one.id, other.family, other.pool),
        other.id: await _new_layer(cluster, other.id, one.family, one.pool),
    }

    async def decide(draft: Draft) -> None:
        both = [await _free_disk(cluster, disk, draft) for disk in (one, other)]
        for (name, disk), (_, source) in zip(both, reversed(both), strict=True):
            changed = replace(
                disk, map=source.map, maps=source.maps, family=source.family,
                size=max(disk.size, source.size), allocated=source.allocated,
                generation=max(disk.generation, source.last_generation), is_moving=source.is_moving,
                postponed_pool=0, move_problem="",
            )  # fmt: skip
            changed = await _reopened(cluster, changed, layers[disk.id], draft)
            # If both are doubtful, nobody has said that the second is right by now.
            if disk.id == one.id or not source.doubt:
                changed = doubts.decided(changed, epoch)
            # Mounts would keep trying to resync a lost map, and so keep its disk from deletion.
            draft.put(cluster.keys.vdi(name), replace(changed, clean=source.id in unreadable))

    await _commit(cluster, decide)
    return await cluster.catalog.names.shown(other.id)


async def _clone_for(cluster: Cluster, disk: VdiRecord, snapshot: SnapshotRecord) -> VdiRecord:
    """Return the clone through which a disk swaps with a snapshot; a repeated swap reuses it."""
    name = f"{found_name(snapshot.map)}-{disk.id}.raw"
    with suppress(VdiNotFoundError):
        clone, _ = await cluster.catalog.vdis.get(name)
        if clone.parent == snapshot.id:
            return clone
    made = await snapshots.clone(Client.over(cluster), snapshot.id, name, checks_image=False)
    return made.record


async def _is_map_lost(cluster: Cluster, disk: VdiRecord) -> bool:
    try:
        await MapSurvey(cluster.router).read(disk.map, disk.maps)
    except (CorruptError, ObjectNotFoundError) as error:
        return isinstance(error, ObjectNotFoundError)
    return False


class _Adopter:
    """One run of `adopt`. It takes one tag at a time, since only maps of one tag share data."""

    def __init__(self, cluster: Cluster, dry_run: bool, done: Adoption) -> None:
        self._cluster = cluster
        self._catalog = cluster.catalog
        self._dry_run = dry_run
        self._survey = MapSurvey(cluster.router)
        self._disks: dict[int, tuple[str, VdiRecord]] = {}
        """By their maps."""
        self._layers: dict[int, LayerRecord] = {}
        self._summaries: dict[int, MapSummary] = {}
        """The known maps that were read."""
        self._unexamined: set[int] = set()
        """The maps of the disks that a problem concerns."""
        self._marked: dict[int, VdiRecord] = {}
        """The records with this run's marks, by their maps."""
        self._names: dict[int, str] = {}
        """Of the maps that this run has found."""
        self.done = done

    async def run(self, restore: Restore, *, force: bool) -> None:
        """Adopt the maps that were made before the restore."""
        await self._take_stock()
        records = [disk for _, disk in self._disks.values()]
        by_tag = await self._read_maps(restore)
        disks = await self._with_maps(records)
        layers = Layers(self._layers, self._survey.with_data, self._survey.stored)
        evidence = Evidence(restore, disks, list(chain(*by_tag)), layers)
        origins: dict[int, list[str]] = defaultdict(list)
        for disk in disks:
            if doubt := evidence.doubt_about(disk):
                await self._mark(disk.record, doubt, restore)
                for layer in doubt.maps if disk.record.map in self._disks else ():
                    origins[layer].append(self._disks[disk.record.map][0])
            await trio.lowlevel.checkpoint()
        for maps in by_tag:
            with self._noting_problem([each.summary.id for each in maps]):
                await self._name_maps(maps, origins, evidence, restore)
        for record in records if force else ():
            if record.map in self._unexamined and restore.covers(record.map):
                await self._mark(record, _UNEXAMINED, restore)

    async def list_doubts(self) -> None:
        """Add the open doubts to the result; in a dry run, also those that would be marked."""
        nodes = self._cluster.router.map.nodes.values()
        self.done.absent_nodes[:] = sorted(n.id for n in nodes if n.state is NodeState.DOWN)
        if not self._dry_run:
            self.done.doubtful[:] = await doubtful_disks(self._catalog)
            return
        names = await doubts.found_names(self._catalog) | self._names
        disks = [(name, self._marked.get(disk.map, disk)) for name, disk in self._disks.values()]
        self.done.doubtful[:] = [
            DoubtfulDisk.of(name, disk, names) for name, disk in disks if disk.doubt
        ]

    async def _read_maps(self, restore: Restore) -> list[list[LaterMap]]:
        """Extend the known disks, and return the later maps of each tag."""
        families = await self._catalog.roots.all()
        stored, disks, by_tag = self._survey.stored, list(self._disks), []
        named = {root.map for roots in families.values() for root in roots.maps}
        later = [layer for layer in stored.keys() - named if serial_of(layer) <= restore.seen.layer]
        with progress("reading maps", len(disks) + len(later), things=True) as moved:
            for layer in disks:
                try:
                    await self._extend(layer)
                except _OBSTACLES as error:
                    self.done.problems.append(f"{self._disks[layer][0]} may lack data: {error}")
                    self._unexamined.add(layer)
                moved(1)
            for tag in sorted(set(map(tag_of, later))):
                maps = _of_tag(later, tag)
                with self._noting_problem(maps):
                    known = await self._read_known(_of_tag(families, tag))
                    read = [await self._survey.read(each) for each in maps - known.families.keys()]
                    by_tag.append(identify([each for each in read if each.objects], known))
                moved(len(maps))
        return by_tag

    @contextmanager
    def _noting_problem(self, maps: Collection[int]) -> Iterator[None]:
        """Record an obstacle to the later maps of one tag, instead of raising it."""
        try:
            yield
        except _OBSTACLES as error:
            self.done.problems.append(
                f"of the maps {', '.join(map(hex, sorted(maps)))}, some got no name:"
                f" {error}. `sheepctl rescue` can rebuild each by its number"
            )
            self._unexamined |= _of_tag(self._disks, tag_of(min(maps)))
            # `cp` may have given an empty disk a map with any tag.
            self._unexamined |= self._disks.keys() - self._survey.stored.keys()

    async def _with_maps(self, records: Iterable[VdiRecord]) -> list[KnownDisk]:
        """Return these disks and those in the trash, except where a stored map was not read."""
        disks, taken = list(records), [each.record for each in await self._catalog.snapshots.all()]
        for item, _ in await self._catalog.trash.all():
            if item.tag:
                taken.append(SnapshotRecord.decode(item.record.encode()))
            else:
                disks.append(VdiRecord.decode(item.record.encode()))
        snapshots_of = defaultdict(list)
        for snapshot in taken:
            if summary := self._summaries.get(snapshot.map):
                snapshots_of[snapshot.vdi].append(summary)
        return [
            KnownDisk(disk, self._summaries.get(disk.map), snapshots_of[disk.id])
            for disk in disks
            if disk.map in self._summaries or disk.map not in self._survey.stored
        ]

    async def _mark(self, disk: VdiRecord, doubt: Doubt, restore: Restore) -> None:
        before = self._marked.get(disk.map, disk)
        self._marked[disk.map] = doubts.with_doubt(before, doubt, restore.epoch)
        if self._marked[disk.map] != before and not self._dry_run:
            await doubts.prevent_automatic_release(self._catalog)
            decide = partial(doubts.mark, self._catalog, disk.id, doubt, restore.epoch)
            await _commit(self._cluster, decide)

    async def complete_known(self) -> None:
        """Extend the records that no attach has completed, also those in the trash."""
        trashed = [item for item, _ in await self._catalog.trash.all() if not item.tag]
        await self._take_stock()
        with progress("reading maps", len(trashed) + len(self._disks), things=True) as moved:
            for item in trashed:
                await self._complete_trashed(item)
                moved(1)
            for _, disk in list(self._disks.values()):
                if self._is_restored(disk) or self._lacks_maps(disk):
                    await self._complete(disk)
                moved(1)

    def _is_restored(self, disk: VdiRecord) -> bool:
        return is_restored(self._cluster.router.map.restore, disk.layer)

    def _lacks_maps(self, disk: VdiRecord) -> bool:
        return bool(self._survey.stored.get(disk.map, 0) & ~disk.maps)

    async def _complete(self, disk: VdiRecord) -> None:
        try:
            await self._extend(disk.map)
        except _OBSTACLES as error:
            # An attach may have completed the record, but a disk can be in use without one.
            name, current, _ = await self._catalog.vdis.find(disk.id)
            is_in_use = isinstance(error, HeldElsewhereError)
            if self._lacks_maps(current) or (is_in_use and self._is_restored(current)):
                remedy = "Stop what uses it" if is_in_use else "Repair or delete it"
                raise TerminalError(
                    f"nothing was released, because {name} would lose its later data: {error}."
                    f" {remedy}, and run the command again"
                ) from error

    async def _complete_trashed(self, item: TrashRecord) -> None:
        """Extend a deleted disk, which may have left the trash after the export.

        It needs no new open layer yet: its first attach gives it one.
        """
        survey, key = self._survey, self._catalog.keys.trashed(item.id)
        disk = VdiRecord.decode(item.record.encode())
        if not self._is_restored(disk) or disk.map not in survey.stored:
            return
        size = disk.size
        # Deleting a damaged disk must clear the way for the release.
        with suppress(CorruptError, ObjectNotFoundError):
            size = await survey.size_for(await survey.read(disk.map, disk.maps), size)
        changed = replace(disk, maps=disk.maps | survey.stored[disk.map], size=size)

        async def decide(draft: Draft) -> None:
            current = await draft.get(key, TrashRecord)
            if current is None or current.record != item.record:
                raise TerminalError(
                    f"{item.name} changed meanwhile, and nothing was released: run the command"
                    " again"
                )
            draft.put(key, replace(current, record=changed.encode().decode()))

        if changed != disk:
            await _commit(self._cluster, decide)

    async def _take_stock(self) -> None:
        """Read the records before the nodes' lists, so that no new map seems to be gone."""
        catalog, prefix = self._catalog, self._catalog.keys.layers
        layers = await catalog.records.read_all(
            prefix, lambda kv: (int(kv.key.removeprefix(prefix)), LayerRecord.decode(kv.value))
        )
        self._layers = dict(layers)
        self._disks = {disk.map: (name, disk) for name, disk, _ in await catalog.vdis.all_alive()}
        records: dict[str, VdiRecord | SnapshotRecord] = dict(self._disks.values())
        records |= {each.file: each.record for each in await catalog.snapshots.all()}
        self.done.trashed[:] = [item.name for item, _ in await catalog.trash.all() if not item.tag]
        await self._survey.list_maps()
        for of_last_attempt in (self.done.gone, self.done.empty, self.done.problems):
            of_last_attempt.clear()
        for name, record in records.items():
            if record.map in self._survey.stored:
                continue
            if record.maps:
                self.done.gone.append(name)
            elif isinstance(record, VdiRecord):
                self.done.empty.append(name)

    async def _read_known(self, families: Iterable[int]) -> Known:
        family_of: dict[int, int] = {}
        stored: dict[int, MapSummary] = {}

        async def read(family: int, root: RootMap) -> None:
            family_of[root.map] = family
            try:
                stored[root.map] = await self._survey.read(root.map, root.maps)
            except ObjectNotFoundError:
                if root.map in self._survey.stored:
                    raise  # What is left of it may share data with a later map.

        for family in families:
            await self._catalog.roots.read_maps(family, partial(read, family))
        disks = {layer: disk for layer, (_, disk) in self._disks.items() if layer in family_of}
        self._summaries |= stored
        stored = {layer: each for layer, each in stored.items() if not self._was_empty(each)}
        return Known(disks, family_of, stored, self._layers)

    def _was_empty(self, summary: MapSummary) -> bool:
        """Return whether a map from before the restore has only data from after it."""
        restore = self._cluster.router.map.restore
        if restore is None or not summary.layers:
            return False
        return restore.covers(summary.id) and not any(map(restore.covers, summary.layers))

    async def _name_maps(
        self,
        maps: Iterable[LaterMap],
        origins: Mapping[int, list[str]],
        evidence: Evidence,
        restore: Restore,
    ) -> None:
        disks = []
        for found in maps:
            if found.is_snapshot:
                await self._add_snapshot(found)
            else:
                disk = await self._add_disk(found, origins.get(found.summary.id, []), restore)
                disks.append((found, disk))
        for found, disk in disks:
            disk.successors.extend(self._names[each] for each in evidence.successors(found))

    async def _extend(self, map_layer: int) -> None:
        """Have a known disk's record cover all that its map names."""
        if map_layer not in self._survey.stored:
            return
        cluster, (name, disk) = self._cluster, self._disks[map_layer]
        summary = self._summaries[map_layer] = await self._survey.read(map_layer, disk.maps)
        if self._was_empty(summary):
            self.done.empty.append(name)
        size = await self._survey.size_for(summary, disk.size)
        new_pools = set(map(pool_of_layer, self._unrecorded_elsewhere(summary)))
        if (summary.maps, size) == (disk.maps, disk.size) and not new_pools:
            return
        has_other_class = any(class_of_pool(pool) != disk.device_class for pool in new_pools)

        async def decide(layer: int, draft: Draft) -> None:
            current_name, current = await _free_disk(cluster, disk, draft)
            changed = replace(
                current, maps=summary.maps | current.maps, size=max(size, current.size),
                allocated=summary.objects * OBJECT_SIZE,
                is_moving=current.is_moving or has_other_class,
            )  # fmt: skip
            draft.put(
                cluster.keys.vdi(current_name), await _reopened(cluster, changed, layer, draft)
            )
            await self._record_map(summary, disk.id, disk.family, draft)

        async def extend_in_use(draft: Draft) -> None:
            """Its holder knows the real open layer, so the disk needs no new one."""
            current_name, current, revision = await self._catalog.vdis.find(disk.id)
            if (current.map, current.generation) != (disk.map, disk.generation):
                raise ConflictError(f"{current_name} got another map or holder meanwhile")
            changed = replace(
                current, maps=summary.maps | current.maps, size=max(size, current.size)
            )
            draft.unchanged(cluster.keys.vdi(current_name), revision)
            draft.put(cluster.keys.vdi(current_name), changed)
            await self._record_map(summary, disk.id, disk.family, draft)

        if not self._dry_run and await _was_held_throughout(cluster, disk):
            await _commit(cluster, extend_in_use)
        elif not self._dry_run:
            layer = await _new_layer(cluster, disk.id, disk.family, disk.pool)
            await _commit(cluster, partial(decide, layer))
        self._disks[map_layer] = name, replace(disk, size=size)
        (self.done.half_moved if new_pools else self.done.extended).append(name)

    def _unrecorded_elsewhere(self, summary: MapSummary) -> list[int]:
        unrecorded = summary.layers.difference(self._layers)
        return [layer for layer in unrecorded if pool_of_layer(layer) != summary.pool]

    async def _add_disk(self, found: LaterMap, origins: list[str], restore: Restore) -> FoundDisk:
        cluster, summary, now = self._cluster, found.summary, self._catalog.records.clock()
        name = f"{found_name(summary.id)}.raw"
        _, relative = self._disks.get(found.relative, ("", None))
        size = await self._survey.size_for(summary, relative.size if relative else 0)
        vdi = 0 if self._dry_run else await self._catalog.vdis.new_id()
        disk = VdiRecord(
            vdi, size, copies_in(summary.pool), 0, summary.id, found.family, created=now,
            changed=now, maps=summary.maps, allocated=summary.objects * OBJECT_SIZE,
            found_in=restore.epoch,
        )  # fmt: skip

        async def decide(layer: int, draft: Draft) -> None:
            await self._catalog.vdis.add(name, await _reopened(cluster, disk, layer, draft), draft)
            await self._record_map(summary, vdi, found.family, draft)

        if not self._dry_run:
            layer = await _new_layer(cluster, vdi, found.family, summary.pool)
            await _commit(cluster, partial(decide, layer))
        self._disks[summary.id] = name, disk
        self._names[summary.id] = name
        self.done.disks.append(FoundDisk(name, size, origins))
        return self.done.disks[-1]

    async def _add_snapshot(self, found: LaterMap) -> None:
        summary, (name, disk) = found.summary, self._disks[found.relative]
        tag = found_name(summary.id)
        size = await self._survey.size_for(summary, disk.size)

        async def decide(draft: Draft) -> None:
            snapshot = SnapshotRecord(
                await draft.next_number(self._catalog.keys.counter("vdi")), disk.id, size,
                copies_in(summary.pool), summary.id, found.family, summary.maps,
                allocated=summary.objects * OBJECT_SIZE, created=self._catalog.records.clock(),
                device_class=class_of_pool(summary.pool),
            )  # fmt: skip
            await self._catalog.snapshots.add(tag, snapshot, draft)
            await self._record_map(summary, disk.id, found.family, draft)

        if not self._dry_run:
            await _commit(self._cluster, decide)
        self._names[summary.id] = snapshot_file(name, tag)
        self.done.snapshots.append(snapshot_file(name, tag))

    async def _record_map(self, summary: MapSummary, vdi: int, family: int, draft: Draft) -> None:
        """Record enough of a map's layers that none of its pools is retired as unused.

        The release records the others. One of those may still be a running VM's open layer.
        """
        keys = self._catalog.keys
        for layer in (summary.id, *self._unrecorded_elsewhere(summary)):
            if await draft.read(keys.layer(layer)) is None:
                draft.put(keys.layer(layer), LayerRecord(vdi, family))
        for pool in {summary.pool, *map(pool_of_layer, summary.layers)}:
            if await draft.read(keys.pool(pool)) is None:
                draft.put(keys.pool(pool))


def _of_tag(layers: Iterable[int], tag: int) -> set[int]:
    return {layer for layer in layers if tag_of(layer) == tag}


async def _new_layer(cluster: Cluster, vdi: int, family: int, pool: int) -> int:
    """Make an empty layer. If no disk gets it after all, reclaim forgets it."""
    add = partial(cluster.catalog.layers.add, vdi, family, pool, 1, size=most_bytes_in(pool))
    (layer,) = await cluster.catalog.records.commit(add)
    return layer


async def _reopened(cluster: Cluster, disk: VdiRecord, layer: int, draft: Draft) -> VdiRecord:
    """Return a disk's record with a new open layer, and draft the end of its last hold."""
    records = cluster.catalog.records
    fencing = await records.get(cluster.keys.fencing, FencingRecord) or FencingRecord()
    generation = fencing.generation_after(disk.last_generation)
    # Without this record, the last mount that the nodes know as its holder would count as its user.
    draft.put(cluster.keys.holder(disk.id), HolderRecord(generation, cluster.catalog.claims.owner))
    return replace(
        disk, layer=layer, next=0, copies=copies_in(pool_of_layer(layer)), clean=False,
        generation=generation,
        modified=next_time(disk.modified, records.clock()),
    )  # fmt: skip


async def _free_disk(cluster: Cluster, seen: VdiRecord, draft: Draft) -> tuple[str, VdiRecord]:
    """Read a disk again, and have the transaction require that nobody uses it."""
    catalog = cluster.catalog
    name, disk, revision = await catalog.vdis.find(seen.id)
    draft.unchanged(catalog.keys.vdi(name), revision)
    # As for a writer: the holder in the restored metadata counts only if it shows signs of life.
    await catalog.claims.check(
        name, disk, await draft.read(catalog.keys.lock(disk.id)), Purpose.USE
    )
    await catalog.claims.check_not_open(name, disk.id)
    if await catalog.claims.is_written_without_lock(disk.id):
        raise HeldElsewhereError(f"disk {name!r} is in use by a mount that cannot reach etcd")
    if disk.map != seen.map:
        raise ConflictError(f"{name} was rolled back or moved meanwhile")
    return name, disk


async def _was_held_throughout(cluster: Cluster, disk: VdiRecord) -> bool:
    """Return whether a disk's holder from before the restore still runs, and has its lock."""
    fencing = await cluster.catalog.records.get(cluster.keys.fencing, FencingRecord)
    lock = await cluster.catalog.records.get(cluster.keys.lock(disk.id), LockRecord)
    return bool(fencing and lock and lock.generation == disk.generation < fencing.generation)


async def _current_restore(cluster: Cluster) -> Restore:
    found = await read_map(cluster.store, cluster.keys)
    if not (found and found.map.restore):
        raise UsageError("this works only between a restore of the metadata and its release")
    return found.map.restore


async def _commit(cluster: Cluster, decide: Decide[None]) -> None:
    async def while_held(draft: Draft) -> None:
        await draft.read(cluster.keys.map)
        await _current_restore(cluster)
        await decide(draft)
        draft.charges.clear()  # No quota may refuse data that the release would then free.

    give_up = trio.current_time() + BRIEF_HOLD_S
    while True:
        try:
            await cluster.catalog.records.commit(while_held)
        except HeldElsewhereError as error:
            if error.purpose not in (Purpose.RESYNC, Purpose.WORK) or trio.current_time() > give_up:
                raise
            await trio.sleep(POLL_S)
        else:
            cluster.names_changed()
            return
