"""How full nodes are, and what can still be written: pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.pools import class_of_pool, copies_in

NEARLY_FULL = 0.85
"""A node that is fuller gives groups away, if others have room."""
FULL = 0.99
"""A node that is fuller refuses writes, or is about to."""
ALL_FULL = 0.8
"""When the disks are fuller on average, nothing moves: none has room to spare."""
_MOST_HEADROOM = 4 << 30
_AS_LARGE = 0.98
"""Drives of one nominal size differ a little."""


def rebuild_headroom(total_bytes: int) -> int:
    """Return the bytes above the reserve that a drive leaves free when it takes over groups."""
    return max(total_bytes // 10, least_headroom(total_bytes))


def least_headroom(total_bytes: int) -> int:
    """Return the bytes above the reserve that even a drive which rejoins its own groups leaves.

    They last until the leader has noticed that the node fills up, or an operator has added room.
    """
    return min(total_bytes // 7, _MOST_HEADROOM)


def is_mirrored(cluster_map: ClusterMap, pool: int, pg: int, node: int | None = None) -> bool:
    """Return whether a group's sync members have the whole pool, as with three nodes and copies.

    A node that joins them needs no `rebuild_headroom`: it only gets what they already have.

    Args:
        node: the node that joins. It must be as large as the smallest of them.
    """
    groups = cluster_map.pools[pool]
    members = set(groups[pg].sync)
    if node is not None:
        nodes = cluster_map.nodes
        # A draining node has weight 0, which says nothing about its size.
        sizes = [nodes[n].weight for n in members if n in nodes and nodes[n].weight > 0]
        if not sizes or node not in nodes or nodes[node].weight < _AS_LARGE * min(sizes):
            return False
    return all(members.issubset(group.sync) for group in groups)


class Room(NamedTuple):
    """A node's disk, in bytes; `free` is what may be written above its reserve."""

    total: int
    free: int

    @property
    def used(self) -> float:
        """The share that is taken, 0 to 1."""
        return 1 - self.free / self.total if self.total > 0 else 1.0


class Usage(NamedTuple):
    """A node's room, and the bytes of its data. Other files may take more of its drive."""

    room: Room
    stored: int


def usage_of(status: Mapping[str, Any]) -> Usage:
    """Return the usage that a node reports in its STATUS."""
    return Usage(room_of(status), int(status.get("used") or 0))


def room_of(status: Mapping[str, Any]) -> Room:
    """Return the room that a node reports in its STATUS."""
    return Room(int(status.get("total") or 0), int(status.get("free") or 0))


def portions(statuses: Mapping[int, Mapping[str, Any]]) -> dict[int, Room]:
    """Return rooms that can be added up: nodes on one file system get equal parts of it."""
    return split_shared({n: (s.get("file_system", ""), room_of(s)) for n, s in statuses.items()})


def split_shared(rooms: Mapping[int, tuple[str, Room]]) -> dict[int, Room]:
    """Like `portions`, from each node's file system and room."""
    # Older versions name no file system.
    places = {node: str(file_system or node) for node, (file_system, _) in rooms.items()}
    sharers = Counter(places.values())
    return {
        node: Room(*(size // sharers[places[node]] for size in room))
        for node, (_, room) in rooms.items()
    }


def together(rooms: Iterable[Room]) -> Room:
    """Return the sum of some `portions`."""
    found = list(rooms)
    return Room(sum(room.total for room in found), sum(room.free for room in found))


def average_used(rooms: Iterable[Room]) -> float:
    """Return the share of all disks together that is taken."""
    return together(rooms).used


def rooms_of_class(
    cluster_map: ClusterMap, device_class: str, rooms: Mapping[int, Room]
) -> dict[int, Room]:
    """Return the rooms of the nodes of a device class; of the empty one, all."""
    own = cluster_map.of_class(device_class)
    return {n: room for n, room in rooms.items() if n in own or not device_class}


def rooms_by_class(cluster_map: ClusterMap, rooms: Mapping[int, Room]) -> list[Mapping[int, Room]]:
    """Split the rooms into sets that can relieve each other: by class, if classes are in use."""
    if not (cluster_map.hot_class or cluster_map.chosen_classes):
        return [rooms]
    names = sorted({node.device_class for node in cluster_map.nodes.values()})
    return [rooms_of_class(cluster_map, name, rooms) for name in names]


def hot_rooms(cluster_map: ClusterMap, rooms: Mapping[int, Room]) -> Mapping[int, Room]:
    """Return the rooms for disks without a class: of the hot class, and of its stand-ins."""
    if not cluster_map.hot_class:
        return rooms
    pools = (groups for pool, groups in cluster_map.used_pools.items() if not class_of_pool(pool))
    used = {n for groups in pools for group in groups for n in group.members}
    used |= cluster_map.of_class(cluster_map.hot_class)
    return {n: room for n, room in rooms.items() if n in used} or rooms


def rooms_of_pool(
    cluster_map: ClusterMap, pool: int, rooms: Mapping[int, Room]
) -> Mapping[int, Room]:
    """Return the rooms that a replicated pool can use."""
    if device_class := class_of_pool(pool):
        return rooms_of_class(cluster_map, device_class, rooms)
    return hot_rooms(cluster_map, rooms)


def can_relieve(cluster_map: ClusterMap, node: int, rooms: Mapping[int, Room]) -> bool:
    """Return whether a group or stripe of a node could move to another one that has room."""
    return any(node in nodes for nodes in _movable(cluster_map, rooms))


def relievable(cluster_map: ClusterMap, rooms: Mapping[int, Room]) -> set[int]:
    """Return all nodes of which `can_relieve` holds, in one pass over the map."""
    return {node for nodes in _movable(cluster_map, rooms) for node in nodes}


def _movable(cluster_map: ClusterMap, rooms: Mapping[int, Room]) -> Iterator[Collection[int]]:
    """Yield the nodes of each group and stripe for which some other node has room."""
    for number, groups in cluster_map.used_pools.items():
        own = rooms_of_class(cluster_map, cluster_map.pool_class(number), rooms)
        roomy = _roomy(cluster_map, own if own or class_of_pool(number) else rooms)
        yield from (group.members for group in groups if not roomy.issubset(group.members))
    for number, pool in cluster_map.cold.items():
        own = rooms_of_class(cluster_map, cluster_map.cold_class(number), rooms)
        roomy = _roomy(cluster_map, own)
        yield from (stripe.nodes for stripe in pool.stripes if not roomy <= stripe.nodes)


def _roomy(cluster_map: ClusterMap, rooms: Mapping[int, Room]) -> set[int]:
    """Return the nodes that can take data from others."""
    if average_used(rooms.values()) > ALL_FULL:
        return set()
    return {
        n
        for n, room in rooms.items()
        if room.used < ALL_FULL
        and n in cluster_map.nodes
        and cluster_map.nodes[n].state in (NodeState.ACTIVE, NodeState.RECOVERING)
        and cluster_map.nodes[n].weight > 0
    }


def writable(cluster_map: ClusterMap, copies: int, rooms: Mapping[int, Room]) -> int:
    """Return how many bytes the VDIs of the pool `copies` can still take.

    Data spreads evenly over the placement groups, and a group takes no more once one of its
    members is full. So it is the fullest node that counts, for its share of the groups.
    """
    groups = cluster_map.pools.get(copies, ())
    if not groups:
        rooms, copies = rooms_of_pool(cluster_map, copies, rooms), copies_in(copies)
        return sum(room.free for room in rooms.values()) // max(1, min(copies, len(rooms)))
    shares = dict.fromkeys(rooms, 0)
    for group in groups:
        for node in group.sync:
            if node in shares and cluster_map.nodes[node].state is not NodeState.DOWN:
                shares[node] += 1
    return min(
        (rooms[node].free * len(groups) // count for node, count in shares.items() if count),
        default=0,
    )
