"""Where the shards that exist differ from those that the cluster map promises. Pure.

Always holds: a slot counts only if its node has counted it, and lacks nothing that it could get.
Nodes of older versions report no gaps.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.node_status import Statuses, Trouble, reports_of
from sheepfs.core.stripes import Slot

Group = tuple[int, int]
"""A cold pool, and the number of a stripe."""


@dataclass(slots=True)
class ShardGaps:
    """What the nodes report.

    Attributes:
        missing: stripe -> node -> shards that it lacks or has damaged; None: not counted yet.
        strays: stripe -> the nodes that have shards of other nodes' slots, which those may lack.
        waiting: stripe -> packs that need a node that is down, though the map says not.
        counting: nodes that have yet to count shards or packs.
        withheld: stripes whose repair waits until a node is upgraded.
    """

    missing: dict[Group, dict[int, int | None]] = field(default_factory=lambda: defaultdict(dict))
    strays: dict[Group, set[int]] = field(default_factory=lambda: defaultdict(set))
    waiting: Counter[Group] = field(default_factory=Counter)
    counting: set[int] = field(default_factory=set)
    lost_packs: int = 0
    damaged: int = 0
    withheld: set[Group] = field(default_factory=set)

    @classmethod
    def of(cls, statuses: Statuses) -> ShardGaps:
        """Collect them from each node's STATUS, or why it gave none."""
        found = cls()
        for node, report in reports_of(statuses).items():
            part = report.packing or {}
            for pool, pg, count in part.get("gaps") or ():
                found.missing[pool, pg][node] = count
                if count is None:
                    found.counting.add(node)
            for pool, pg in part.get("strays") or ():
                found.strays[pool, pg].add(node)
            for pool, pg, count in part.get("waiting_packs") or ():
                found.waiting[pool, pg] += count
            found.withheld.update((pool, pg) for pool, pg in part.get("withheld") or ())
            if part.get("uncounted_groups"):
                found.counting.add(node)
            found.lost_packs += int(part.get("lost_packs") or 0)
            found.damaged += int(part.get("unrepaired_shards") or 0)
        return found

    def applied_to(self, cluster_map: ClusterMap) -> ClusterMap:
        """Return the map as if the slots with gaps were being rebuilt."""
        stripes = {number: list(pool.stripes) for number, pool in cluster_map.cold.items()}
        for (number, pg), nodes in self.missing.items():
            for stripe in stripes.get(number, ())[pg : pg + 1]:
                slots = tuple(Slot(s.node) if s.holder in nodes else s for s in stripe.slots)
                stripes[number][pg] = replace(stripe, slots=slots)
        cold = {n: replace(p, stripes=tuple(stripes[n])) for n, p in cluster_map.cold.items()}
        return replace(cluster_map, cold=cold)

    def transient(self) -> ShardGaps:
        """Return the gaps that can close before any node is restarted for an upgrade."""
        missing = {group: n for group, n in self.missing.items() if group not in self.withheld}
        return replace(self, missing=missing)

    def strays_on(self, node: int) -> int:
        """Return of how many stripes a node has yet to hand shards over."""
        return sum(node in nodes for nodes in self.strays.values())

    def unreadable(self) -> Iterator[Trouble]:
        """Say what cannot be read."""
        if self.lost_packs:
            text = (
                f"{self.lost_packs} packs of cold data are lost: too few of their shards are left"
            )
            yield Trouble("packs-lost", "", text)
        if waiting := self.waiting.total():
            text = (
                f"{waiting} packs of cold data cannot be read: they lack shards, and wait for nodes"
                " that are down"
            )
            yield Trouble("packs-unreadable", "", text)

    def weakened(self) -> Iterator[Trouble]:
        """Say what has, or may have, less redundancy than the map says."""
        lacks = Counter[int]()
        for nodes in self.missing.values():
            lacks.update({node: count for node, count in nodes.items() if count})
        for node, count in sorted(lacks.items()):
            text = f"node {node} lacks {count} shards of cold data: see sheepctl cluster recovery"
            yield Trouble("shards-missing", str(node), text)
        if self.damaged:
            text = f"{self.damaged} damaged shards were found and not repaired yet"
            yield Trouble("shards-damaged", "", text)
        if self.counting:
            text = f"{len(self.counting)} nodes are still counting the shards of cold data"
            yield Trouble("shards-uncounted", "", text)

    def outages(self) -> list[str]:
        """Return the sentences of `unreadable`."""
        return [each.text for each in self.unreadable()]

    def weaknesses(self) -> list[str]:
        """Return the sentences of `weakened`."""
        return [each.text for each in self.weakened()]
