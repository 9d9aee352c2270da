"""The state of pools, classes and nodes in figures. `sheepfs.admin.health.checks` judges it."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass

from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.node_status import NodeReport, Status
from sheepfs.core.pools import (
    ANY,
    DEVICE_CLASSES,
    class_of_pool,
    copies_in,
    describe_pool,
    make_pool,
)
from sheepfs.core.room import (
    Room,
    rooms_of_class,
    together,
    writable,
)


@dataclass(frozen=True, slots=True)
class PoolHealth:
    """Placement groups of one pool, counted."""

    copies: int
    groups: int
    whole: int
    """As many sync members as copies are asked for (or as there are nodes)."""
    degraded: int
    """Fewer, but writes go on."""
    stopped: int
    """Too few for writes."""
    joining: int
    """Groups in which a member is resyncing."""
    writable: int
    """Bytes that can still be written to VDIs in this pool."""
    device_class: str = ANY
    """The class that its disks have chosen."""

    @property
    def name(self) -> str:
        """The pool as people read it: `3 copies on ssd`."""
        chosen = "" if self.device_class == ANY else self.device_class
        return describe_pool(make_pool(self.copies, chosen))


@dataclass(frozen=True, slots=True)
class ClassSpace:
    """The drives of one device class that answer. Bytes count all copies."""

    device_class: str
    drives: int
    total_bytes: int
    free_bytes: int


def pool_health(cluster_map: ClusterMap, copies: int, rooms: Mapping[int, Room]) -> PoolHealth:
    """Count one pool's placement groups; members that vanished all at once are still in `sync`."""
    groups = cluster_map.pools[copies]
    wanted = min(copies_in(copies), len(cluster_map.nodes))
    down = {n.id for n in cluster_map.nodes.values() if n.state is NodeState.DOWN}
    up = [sum(node not in down for node in group.sync) for group in groups]
    stopped = sum(count < cluster_map.needed(copies) for count in up)
    whole = sum(count >= wanted for count in up)
    return PoolHealth(
        copies_in(copies),
        len(groups),
        whole,
        len(groups) - whole - stopped,
        stopped,
        sum(bool(group.joining) for group in groups),
        writable(cluster_map, copies, rooms),
        class_of_pool(copies) or ANY,
    )


def class_spaces(cluster_map: ClusterMap, rooms: Mapping[int, Room]) -> tuple[ClassSpace, ...]:
    """Return the space of each class that has drives."""
    return tuple(
        ClassSpace(name, len(own), *together(own.values()))
        for name in DEVICE_CLASSES
        if (own := rooms_of_class(cluster_map, name, rooms))
    )


def sickness(cluster_map: ClusterMap, node: Node, status: Status) -> str:
    """Return why a node counts as sick; empty if it does not, or if it has worse trouble now."""
    report = NodeReport.decode(status)
    is_worse = report.disk_hangs_s if report.answers else not report.timed_out
    return "" if is_worse else cluster_map.sickness(node.id)


def held_until(node: Node) -> float:
    """Return until when a flapping node is held out; 0: it may rejoin at any time."""
    return (
        node.held_until if node.state is NodeState.DOWN and node.held_until > time.time() else 0.0
    )
