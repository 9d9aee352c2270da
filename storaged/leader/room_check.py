"""Which of the copies that placement asks for have room. Pure.

Placement goes by weights and zones alone. After a loss it may ask a drive to hold more than fits,
and a drive that a rebuild has filled would soon refuse the writes of every group that it is in.

Always holds:
- A node is given a new copy of a group only if its estimated usage stays within its limit, unless
  the group would otherwise take no writes.
- That limit is where the node itself stops a rebuild, if all that is planned for it fits. If not,
  it is `ALL_FULL`: work that cannot be finished anyway leaves more room to the VMs.
- A copy that is refused stays where it is, goes to another node with room, or is left out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cached_property
from statistics import median_high

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.placement import Rows
from sheepfs.core.room import ALL_FULL, Room, Usage, is_mirrored, rebuild_headroom
from storaged.leader.view import View


class Forecast:
    """The nodes' usage once they have all the copies that they were given, in any pool.

    Nodes report only their totals, so all groups of a pool are taken to be equally large.
    """

    def __init__(self, current: ClusterMap, usage: Mapping[int, Usage], view: View) -> None:
        self._map, self._view = current, view
        self._usage = {n: each for n, each in usage.items() if n in current.nodes}
        self._given: dict[int, float] = {}
        """Node -> the bytes that this decision adds."""

    @property
    def is_known(self) -> bool:
        """Whether any node has reported. A new leader has to wait some seconds for that."""
        return bool(self._usage)

    @cached_property
    def _shards(self) -> Counter[int]:
        """Node -> in how many stripes it has shards."""
        stripes = (stripe for pool in self._map.cold.values() for stripe in pool.stripes)
        return Counter(s.holder for each in stripes for s in each.slots if s.holder is not None)

    @cached_property
    def _complete(self) -> Counter[int]:
        """Node -> how many whole copies and shards it has."""
        pools = self._map.used_pools.values()
        return self._shards + Counter(n for groups in pools for g in groups for n in g.sync)

    @cached_property
    def group_bytes(self) -> dict[int, float]:
        """Pool -> the size of one copy of a group."""
        sizes = dict.fromkeys(self._map.pools, 0.0)
        for pool, groups in self._map.used_pools.items():
            if nodes := {n for group in groups for n in group.sync if n in self._usage}:
                # Not the mean: a node's report may be older than its latest copies.
                sizes[pool] = median_high(self._usage[n].stored / self._complete[n] for n in nodes)
        return sizes

    @cached_property
    def _rooms(self) -> dict[int, Room]:
        """Node -> its room when the copies that the map names are complete."""
        # `group_bytes` counts a stripe's shards like a copy, and so must this sum.
        stripe_bytes = max(self.group_bytes.values(), default=0.0)
        expected = {n: self._shards[n] * stripe_bytes for n in self._view.zones}
        for pool, groups in self._map.used_pools.items():
            for node, count in Counter(n for g in groups for n in (*g.members, *g.away)).items():
                expected[node] = expected.get(node, 0.0) + count * self.group_bytes[pool]
        rooms = {}
        for node, size in expected.items():
            room, stored = self._usage.get(node) or self._guess(node)
            rooms[node] = Room(room.total, room.free - max(0, int(size) - stored))
        return rooms

    def _guess(self, node: int) -> Usage:
        """Return an empty drive of the size that a node's weight suggests."""
        weight = self._view.candidates[node].weight if node in self._view.candidates else 0.0
        size = int(weight * self._bytes_per_weight)
        return Usage(Room(size, size), 0)

    @cached_property
    def _bytes_per_weight(self) -> float:
        # A draining node has the weight 0, whatever its size.
        known = [n for n in self._usage if self._map.nodes[n].weight > 0]
        weights = sum(self._map.nodes[n].weight for n in known)
        return sum(self._usage[n].room.total for n in known) / weights if known else 0.0

    def room(self, node: int, pool: int, more: int = 1) -> Room:
        """Return a node's room with some more groups of a pool."""
        total, free = self._rooms[node]
        return Room(total, int(free - self._given.get(node, 0) - more * self.group_bytes[pool]))

    def give(self, node: int, pool: int) -> None:
        """Count one more group of a pool."""
        self._given[node] = self._given.get(node, 0) + self.group_bytes[pool]


class RoomCheck:
    """Corrects the targets of one pool.

    Args:
        view: as it applies to the pool.
        row_of: returns the nodes that a group has if no new move begins.
    """

    def __init__(
        self,
        current: ClusterMap,
        pool: int,
        view: View,
        in_one_zone: int,
        forecast: Forecast,
        row_of: Callable[[int], Sequence[int]],
    ) -> None:
        self._map, self._pool, self._view, self._row_of = current, pool, view, row_of
        self._groups, self._in_one_zone, self._forecast = current.pools[pool], in_one_zone, forecast
        self._mirrors: dict[tuple[int, frozenset[int]], bool] = {}

    def corrected(self, targets: Rows) -> Rows:
        """Return the targets without the new copies that have no room."""
        asked = {
            pg: new for pg, target in enumerate(targets) if (new := self._new_nodes(pg, target))
        }
        forecast, pool = self._forecast, self._pool
        if not asked or (forecast.is_known and not forecast.group_bytes[pool]):
            return targets
        for pg, (group, target) in enumerate(zip(self._groups, targets, strict=True)):
            # A node returns to its group even if that is then to move on.
            for returning in set(group.former).intersection((*target, *self._row_of(pg))):
                forecast.give(returning, pool)
        roomy = self._roomy(node for new in asked.values() for node in new)
        # The groups with the fewest copies get the room first.
        order = sorted(asked, key=lambda pg: len(self._row_of(pg)))
        chosen = {pg: [n for n in targets[pg] if n not in asked[pg]] for pg in order}
        for pg in order:
            self._ensure_writes(pg, chosen[pg], [n for n in asked[pg] if n in roomy])
        # That may have given a node more than was planned for it.
        roomy &= self._roomy(n for pg in order for n in asked[pg] if n not in chosen[pg])
        for pg in order:
            for node in asked[pg]:
                is_open = len(chosen[pg]) < len(targets[pg]) and self._has_place(node, chosen[pg])
                if is_open and self._accepts(pg, node, roomy):
                    self._give(node, chosen[pg])
        result = list(targets)
        for pg in order:
            if set(chosen[pg]) != set(targets[pg]):
                result[pg] = self._completed(pg, chosen[pg], len(targets[pg]))
        return result

    def _roomy(self, planned: Iterable[int]) -> set[int]:
        """Return the nodes that have room for one more group each time that they are named."""
        room, pool = self._forecast.room, self._pool
        return {n for n, count in Counter(planned).items() if _has_headroom(room(n, pool, count))}

    def _new_nodes(self, pg: int, target: Sequence[int]) -> list[int]:
        """Return the targets that need room for a group. A former member still has its copy."""
        group, row = self._groups[pg], self._row_of(pg)
        new = [n for n in target if n not in row and n not in group.former]
        return [n for n in new if not (n in self._view.full and n in group.members)]

    def _accepts(self, pg: int, node: int, roomy: Collection[int]) -> bool:
        group, view = self._groups[pg], self._view
        if not self._forecast.is_known:
            # A rebuild or a drain waits, since it cannot be taken back.
            named = (*group.former, *group.away, *group.members)
            return all(n in view.candidates for n in named)
        if node in roomy or self._fits(node):
            return True
        key = node, frozenset(group.sync)
        if key not in self._mirrors:
            self._mirrors[key] = is_mirrored(self._map, self._pool, pg, node)
        return self._mirrors[key]

    def _fits(self, node: int) -> bool:
        return self._forecast.room(node, self._pool).used <= ALL_FULL

    def _has_place(self, node: int, chosen: Sequence[int], had: Sequence[int] = ()) -> bool:
        """Return whether a node's zone may have one more member, or `had` more than it has now."""
        zones = self._view.zones
        now, before = (sum(zones[n] == zones[node] for n in nodes) for nodes in (chosen, had))
        return node not in chosen and now < max(self._in_one_zone, before)

    def _give(self, node: int, chosen: list[int]) -> None:
        chosen.append(node)
        self._forecast.give(node, self._pool)

    @cached_property
    def _able(self) -> list[int]:
        """The nodes that can be given copies now."""
        view = self._view
        weighted = (n for n, node in view.candidates.items() if node.weight > 0)
        return [n for n in weighted if n in view.live and n not in view.full]

    @cached_property
    def _fitting(self) -> list[int]:
        """Those that had room when first asked. In a full cluster, that spares most searches."""
        return list(filter(self._fits, self._able))

    def _emptiest(self, chosen: Sequence[int], among: Sequence[int]) -> int | None:
        """Return the node with most room that could join the chosen ones."""
        free = (n for n in among if self._has_place(n, chosen))
        return min(free, key=lambda n: (self._forecast.room(n, self._pool).used, n), default=None)

    def _ensure_writes(self, pg: int, chosen: list[int], roomy: Sequence[int]) -> None:
        """Add the nodes that a group needs to take writes, whether they have room or not."""
        while len(nodes := list({*chosen, *self._row_of(pg)})) < self._map.needed(self._pool):
            planned = (n for n in roomy if n in self._view.live and self._has_place(n, nodes))
            if (node := next(planned, None) or self._emptiest(nodes, self._able)) is None:
                return
            self._give(node, chosen)

    def _completed(self, pg: int, chosen: list[int], count: int) -> list[int]:
        """Return `chosen` with up to `count` nodes: those that may stay, or others with room."""
        group, view = self._groups[pg], self._view
        row = self._row_of(pg)
        # Copies that share a zone stay until they can be spread. The source of a move does not.
        had = () if len(row) > count else group.sync

        def keep(nodes: Sequence[int]) -> None:
            for node in nodes:
                if len(chosen) < count and self._has_place(node, chosen, had):
                    chosen.append(node)

        keep([n for n in row if n in view.candidates and view.candidates[n].weight > 0])
        while len(chosen) < count and self._forecast.is_known:
            if (node := self._emptiest(chosen, self._fitting)) is None or not self._fits(node):
                break
            self._give(node, chosen)
        keep([n for n in row if n not in view.removed])
        keep([n for n in group.joining if n in view.candidates])
        # A draining node that has restarted gets back what nobody else has room for.
        returned = (n for n in (*group.joining, *group.former) if n in view.live)
        keep([n for n in returned if n not in view.removed and n not in view.full])
        return chosen


def _has_headroom(room: Room) -> bool:
    return room.free >= rebuild_headroom(room.total)
