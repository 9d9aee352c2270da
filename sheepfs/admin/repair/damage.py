"""The disks, snapshots and byte ranges that damage has hit."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import trio

from sheepfs.admin.base.client import with_cluster
from sheepfs.admin.nodes.loss_assessment import waiting_groups
from sheepfs.admin.nodes.node_groups import groups_of
from sheepfs.admin.repair import damage_search
from sheepfs.admin.repair.damage_search import (
    ACCEPTED_LOSS,
    LOST_MAP,
    MISSING,
    OUTDATED,
    READABLE,
    UNAVAILABLE,
    Causes,
)
from sheepfs.admin.repair.files import all_files as all_files
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    MAP_ENTRIES_PER_BLOCK,
    OBJECT_SIZE,
    data_object,
    index_of,
    map_object,
)
from sheepfs.core.kv import Transaction
from sheepfs.core.outage import awaited
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.core.runs import bit_ranges, set_bits
from sheepfs.core.stored_map import BITMAP_SIZE, stored_entries
from sheepfs.metadata.loss_records import Loss
from sheepfs.net.damage_queries import ALL_BLOCKS, forget_outdated
from sheepfs.net.router import Router
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime.feedback import progress
from sheepfs.runtime.tasks import for_each

_ACCEPTED_IN_MAP_S = 10.0
_PAGE_COVERS = MAP_ENTRIES_PER_BLOCK * OBJECT_SIZE


@dataclass(frozen=True, slots=True, order=True)
class DamagedRange:
    """The bytes [start, end) of a disk or snapshot. docs/operation/scrub.md has each `cause`."""

    start: int
    end: int
    cause: str


@dataclass(frozen=True, slots=True)
class DamagedFile:
    """What damage has hit. `kind` is `disk` (also a clone), `snapshot` or `trash`."""

    name: str
    kind: str
    id: int
    ranges: tuple[DamagedRange, ...]


@dataclass(frozen=True, slots=True)
class DamageReport:
    """What damage has hit.

    Attributes:
        unanswered: nodes that are up and did not tell what they know, and why.
        given_up: nodes of accepted losses that are not removed, and may still have the data.
    """

    files: tuple[DamagedFile, ...]
    unanswered: Mapping[int, str]
    given_up: tuple[int, ...] = ()


@with_cluster
async def list_damage(
    cluster: Cluster, *, deep: bool = False, with_accepted: bool = True
) -> DamageReport:
    """List what is hit by the damage that nodes have on record, and by missing objects.

    Args:
        deep: have all data read, to find what nobody has noticed yet.
        with_accepted: also list what is readable, but may be old since an accepted loss.

    Raises:
        SheepError: etcd does not answer, or no member of a group that should.
    """
    router = cluster.router
    files = await all_files(cluster.catalog)
    groups = [(copies, pg) for copies, pg, _ in groups_of(router.map)]
    suspects = await damage_search.find_suspects(router, groups)
    losses = await cluster.catalog.losses.all() if with_accepted else []
    walk, hit = _Walk(router, suspects, deep, losses), []
    with progress("disks and snapshots", len(files), things=True) as moved:
        for file in files:
            if ranges := await walk.ranges(file.record):
                hit.append((file, ranges))
            moved(1)
    # What was deleted or rolled back meanwhile has lost its objects rightly.
    maps = {file.record.map for file in await all_files(cluster.catalog)} if hit else set()
    found = (DamagedFile(f.name, f.kind, f.record.id, at) for f, at in hit if f.record.map in maps)
    given_up = {node for loss in losses for node in loss.nodes if node in router.map.nodes}
    return DamageReport(tuple(found), suspects.unanswered, tuple(sorted(given_up)))


@with_cluster
async def accept_outdated(cluster: Cluster) -> None:
    """Accept the data of the nodes that are behind, where groups wait for it. Raises SheepError."""

    async def tell(node: int) -> None:
        if (link := cluster.router.link(node)) is not None:
            await forget_outdated(link)

    await cluster.router.wait_links(damage_search.LINKS_S)
    await _record_outdated(cluster)
    await for_each(tell, list(cluster.router.map.nodes), damage_search.AT_ONCE)
    # Until the cluster map shows the change, `list_damage` would report what was just accepted.
    with trio.move_on_after(_ACCEPTED_IN_MAP_S):
        while _awaits_a_node_that_is_behind(cluster.router):
            await cluster.router.wait_map()


@with_cluster
async def dismiss_losses(cluster: Cluster) -> int:
    """Forget the accepted losses, and return how many there were.

    What was kept to undo them is then freed. Raises SheepError.
    """
    losses = await cluster.catalog.losses.all()
    for loss in losses:
        await cluster.catalog.losses.forget(loss)
    return len(losses)


async def _record_outdated(cluster: Cluster) -> None:
    """Record the loss of the groups that wait for a node that is behind."""
    cluster_map, catalog = cluster.router.map, cluster.catalog
    lacking = {group: awaited(cluster_map, *group) for group in waiting_groups(cluster_map)}
    down = {node.id for node in cluster_map.nodes.values() if node.state is NodeState.DOWN}
    groups = {group for group, nodes in lacking.items() if nodes - down}
    if not groups:
        return
    hit = {
        (file.kind, file.id)
        for file in (await list_damage(cluster, with_accepted=False)).files
        if any(at.cause in (OUTDATED, UNAVAILABLE) for at in file.ranges)
    }
    families: dict[int, bool] = {}
    for _, kind, record in await all_files(catalog):
        if (kind, record.id) in hit:
            maps = (map_object(record.map, number) for number in set_bits(record.maps))
            is_map_hit = any(cluster_map.place(oid) in groups for oid in maps)
            families[record.family] = is_map_hit or families.get(record.family, False)
    nodes = down & {node for group in groups for node in lacking[group]}
    if change := await catalog.losses.as_change(cluster_map, groups, families, nodes):
        await catalog.store.commit(Transaction([], [*change]))


def _awaits_a_node_that_is_behind(router: Router) -> bool:
    marks = router.map.unwritten.items()
    behind = (node for group, mark in marks if awaited(router.map, *group) for node in mark.behind)
    return any(router.link(node) for node in behind)


class _PageSkipper(ObjectReader):
    """Reads a map object as if it lacked some pages, so that a walk gets past lost ones."""

    def __init__(self, router: Router, skipped: int) -> None:
        super().__init__(router, 0)
        self._skipped = skipped

    async def extents(self, oid: int) -> bytes:
        if self._skipped == ALL_BLOCKS:
            return bytes(BITMAP_SIZE)
        stored = await super().extents(oid)
        return (int.from_bytes(stored, "little") & ~self._skipped).to_bytes(len(stored), "little")


class _Walk:
    """Goes through maps; an object is examined once, however many name it."""

    def __init__(
        self, router: Router, suspects: damage_search.Suspects, deep: bool, losses: Sequence[Loss]
    ) -> None:
        self._losses = losses
        self._router = router
        self._suspects = suspects
        self._deep = deep
        self._causes: dict[int, Causes] = {}

    async def ranges(self, record: VdiRecord | SnapshotRecord) -> tuple[DamagedRange, ...]:
        found: list[DamagedRange] = []
        for number in set_bits(record.maps):
            oid = map_object(record.map, number)
            if self._is_suspect(oid):
                await self._examine(oid)
            named = await self._named(record.map, number)
            unknown = sorted(named.difference(self._causes))
            await for_each(self._examine, unknown, damage_search.AT_ONCE)
            if any(MISSING in self._causes[each] for each in unknown):
                # It may have been discarded since the map was read.
                named &= await self._named(record.map, number)
            for part in self._parts(oid, _PAGE_COVERS):
                is_lost = part.cause not in (UNAVAILABLE, OUTDATED, *READABLE)
                found.append(replace(part, cause=LOST_MAP) if is_lost else part)
            found += [part for each in named for part in self._parts(each, BLOCK_SIZE)]
        doubtful = [part async for part in self._accepted(record)]
        return tuple(sorted(_joined(found, record.size) + _joined(doubtful, record.size)))

    async def _accepted(self, record: VdiRecord | SnapshotRecord) -> AsyncIterator[DamagedRange]:
        """Yield what an accepted loss may have changed, unless it is wholly unreadable anyway."""
        losses = [loss for loss in self._losses if record.family in loss.families]
        for number in set_bits(record.maps) if losses else ():
            oid = map_object(record.map, number)
            # A later snapshot or clone has copied the map, and its own lies in the same group.
            if any(record.family in o.doubtful_maps and o.has_group_of(oid) for o in losses):
                hit, size = [oid], BLOCKS_PER_OBJECT * _PAGE_COVERS
            else:
                named = await self._entries(record.map, number)
                hit, size = [o for o in named if any(x.covers(o) for x in losses)], OBJECT_SIZE
            for each in hit:
                if ALL_BLOCKS not in self._causes.get(each, {}).values():
                    start = index_of(each) * size
                    yield DamagedRange(start, start + size, ACCEPTED_LOSS)

    async def _named(self, layer: int, number: int) -> set[int]:
        """Return the suspects that the readable pages of a map object name."""
        return set(filter(self._is_suspect, await self._entries(layer, number)))

    async def _entries(self, layer: int, number: int) -> list[int]:
        """Return the objects that the readable pages of a map object name."""
        oid = map_object(layer, number)
        for _ in range(damage_search.TRIES):
            lost = sum(at for why, at in self._causes.get(oid, {}).items() if why not in READABLE)
            entries = stored_entries(_PageSkipper(self._router, lost), layer, 1 << number)
            try:
                return [data_object(owner, index) async for index, owner in entries]
            except (CorruptError, ObjectNotFoundError):
                await self._examine(oid)
        self._causes[oid] = {LOST_MAP: ALL_BLOCKS}
        return []

    def _is_suspect(self, oid: int) -> bool:
        known = self._suspects
        is_noted = oid in known.objects or oid in known.unavailable
        return self._deep or is_noted or oid not in known.present

    async def _examine(self, oid: int) -> None:
        self._causes[oid] = await damage_search.examine(self._router, self._suspects, oid)

    def _parts(self, oid: int, block_bytes: int) -> Iterator[DamagedRange]:
        """Yield an object's damage, if each of its blocks stands for so many bytes."""
        at = index_of(oid) * BLOCKS_PER_OBJECT
        for cause, blocks in self._causes.get(oid, {}).items():
            for first, end in bit_ranges(blocks):
                yield DamagedRange((at + first) * block_bytes, (at + end) * block_bytes, cause)


def _joined(parts: Iterable[DamagedRange], size: int) -> tuple[DamagedRange, ...]:
    """Sort ranges, join those that touch, and cut them at the end of the disk."""
    joined: list[DamagedRange] = []
    for part in sorted(part for part in parts if part.start < size):
        touches = joined and (joined[-1].end, joined[-1].cause) == (part.start, part.cause)
        start = joined.pop().start if touches else part.start
        joined.append(DamagedRange(start, min(part.end, size), part.cause))
    return tuple(joined)
