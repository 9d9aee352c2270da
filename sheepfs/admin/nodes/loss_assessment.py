"""What is lost if nodes never return, from the cluster map, replicas and VDI maps. Pure.

Always holds: nothing is reported as safe without proof. If a group continues without its sync
members, the data on a surviving node may be stale. All that a doubtful map covers is doubtful.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from sheepfs.admin.nodes.node_groups import groups_of
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.geometry import (
    MAP_ENTRIES_PER_OBJECT,
    OBJECT_SIZE,
    index_of,
    is_map_object,
    pool_of,
)
from sheepfs.core.outage import awaited, last_members
from sheepfs.core.stripe_placement import awaited_holders
from sheepfs.replication.inventory import Replica

GroupId = tuple[int, int]
"""(pool, number)."""


@dataclass(frozen=True, slots=True)
class Survivor:
    """The node that a group continues with, and how many of the group's objects it has."""

    pool: int
    pg: int
    waits_for: tuple[int, ...]
    """The last members of the group that are down or behind."""
    node: int
    objects: int
    known: int
    """Objects of the group that any node has."""


@dataclass(frozen=True, slots=True)
class WaitingStripe:
    """A stripe of a cold pool that cannot be read without nodes that are down."""

    pool: int
    pg: int
    waits_for: tuple[int, ...]


@dataclass(slots=True)
class Damage:
    """What a VDI or snapshot loses. Counts of objects of 4 MiB, or of holes of that size."""

    lost: int = 0
    old: int = 0
    """Possibly stale: as they were when the surviving node was last a member."""
    maps_lost: int = 0
    """Parts of its map (2 TiB each): all data that they cover is lost."""
    maps_old: int = 0
    """Later writes may read as the old data, or as zeros where there was a hole."""
    unknown: int = 0
    """Covered by a map that is old or unreadable: any of them may be lost, besides `lost`."""


@dataclass(slots=True)
class Assessment:
    """The losses of the whole cluster."""

    survivors: list[Survivor] = field(default_factory=list)
    damage: dict[str, Damage] = field(default_factory=dict)
    unreadable: list[str] = field(default_factory=list)
    """VDIs and snapshots that already lost part of their map; that part counts as `unknown`."""
    stripes: list[WaitingStripe] = field(default_factory=list)
    names: dict[str, str] = field(default_factory=dict)
    """The file names of the snapshots in `damage`, whose keys have only their VDIs' ids."""
    families: dict[int, bool] = field(default_factory=dict)
    """The families of all in `damage` -> whether a map is hit."""

    @property
    def waits_for(self) -> list[int]:
        """The nodes that are waited for."""
        nodes = {node for group in self.survivors for node in group.waits_for}
        return sorted(nodes.union(*(stripe.waits_for for stripe in self.stripes)))


def waiting_groups(cluster_map: ClusterMap) -> dict[GroupId, PlacementGroup]:
    """Return the groups that serve nothing until nodes return, or their loss is accepted."""
    return {
        (copies, pg): group
        for copies, pg, group in groups_of(cluster_map)
        if awaited(cluster_map, copies, pg)
    }


def waiting_stripes(cluster_map: ClusterMap) -> list[WaitingStripe]:
    """Return the stripes that have too few shards on nodes that are up."""
    up = {node.id for node in cluster_map.nodes.values() if node.state is not NodeState.DOWN}
    return [
        WaitingStripe(number, pg, tuple(sorted(holders & cluster_map.nodes.keys())))
        for number, pool in sorted(cluster_map.cold.items())
        for pg, stripe in enumerate(pool.stripes)
        if (holders := awaited_holders(stripe, pool.code, up))
    ]


def group_of(cluster_map: ClusterMap, oid: int) -> GroupId:
    """Return the group of an object; group 0 if its pool does not exist."""
    pool = pool_of(oid)
    return cluster_map.place(oid) if pool in cluster_map.pools else (pool, 0)


def choose(cluster_map: ClusterMap, replicas: Mapping[int, Sequence[Replica]]) -> list[Survivor]:
    """Choose for each waiting group the node with the newest data.

    Prefer a last member that is current, and then the node with the newest known version of the
    most objects. If no node has any, prefer an expected member, then the node chosen least often.
    """
    waiting = waiting_groups(cluster_map)
    up = [n for n in cluster_map.nodes.values() if n.state is not NodeState.DOWN]
    newest: dict[GroupId, Counter[int]] = {group_id: Counter() for group_id in waiting}
    have: dict[GroupId, Counter[int]] = {group_id: Counter() for group_id in waiting}
    known: Counter[GroupId] = Counter()
    for oid, copies in replicas.items():
        group_id = group_of(cluster_map, oid)
        if group_id in waiting and copies:
            known[group_id] += 1
            best = max(copy.version for copy in copies)
            for copy in copies:
                have[group_id][copy.node] += 1
                newest[group_id][copy.node] += copy.version == best
    chosen: Counter[int] = Counter()

    def rank(node: Node, group_id: GroupId) -> tuple[int, ...]:
        group = waiting[group_id]
        last = last_members(cluster_map, *group_id)
        return (
            node.id in last and node.id not in cluster_map.mark(*group_id).behind,
            newest[group_id][node.id],
            have[group_id][node.id],
            node.id in (*group.members, *group.away),
            node.state is not NodeState.DRAINING,
            -chosen[node.id],
            -node.id,
        )

    survivors = []
    for group_id in waiting if up else ():
        node = max(up, key=partial(rank, group_id=group_id)).id
        chosen[node] += 1
        lacking = tuple(sorted(awaited(cluster_map, *group_id)))
        survivors.append(Survivor(*group_id, lacking, node, have[group_id][node], known[group_id]))
    return survivors


def assess(
    cluster_map: ClusterMap,
    replicas: Mapping[int, Sequence[Replica]],
    named: Iterable[tuple[str, int]],
    packed: Collection[int] = (),
    sizes: Mapping[str, int] | None = None,
) -> Assessment:
    """Work out what is lost.

    Args:
        named: (VDI or snapshot, object id) for every map object and every object a map names.
        packed: the objects that have blocks in stripes that wait.
        sizes: VDI or snapshot -> its bytes. One that is left out counts as unlimited.
    """
    survivors = choose(cluster_map, replicas)
    node_of = {(s.pool, s.pg): s.node for s in survivors}
    found = Assessment(survivors, stripes=waiting_stripes(cluster_map))
    waiting = waiting_groups(cluster_map)
    for what, oid in named:
        group = group_of(cluster_map, oid)
        if group not in waiting and oid not in packed:
            continue
        node = node_of.get(group)
        damage = found.damage.setdefault(what, Damage())
        is_there = oid not in packed and any(c.node == node for c in replicas.get(oid, ()))
        count = 1
        if is_map_object(oid):
            count = covered_by(oid, (sizes or {}).get(what))
            damage.maps_old += is_there
            damage.maps_lost += not is_there
            damage.unknown += count * is_there
        damage.old += count * is_there
        damage.lost += count * (not is_there)
    return found


def covered_by(map_oid: int, size_bytes: int | None) -> int:
    """Return how many objects or holes a map object covers, of a disk of this size."""
    if size_bytes is None:
        return MAP_ENTRIES_PER_OBJECT
    left = -(-size_bytes // OBJECT_SIZE) - index_of(map_oid) * MAP_ENTRIES_PER_OBJECT
    return max(0, min(left, MAP_ENTRIES_PER_OBJECT))
