"""Nodes that are nearly full give groups away to those with room: pure.

A node's weight is its disk's size, but groups differ in size: of two equal disks one may be full
while the other has room. So a node has a share, 1 at first, that scales its weight down. If a node
fills up anyway, it is demoted to `joining` until it has room, and writes continue. That happens
while some room is left, because the leader learns of disk usage only every few seconds.

Always holds:
- Share and fullness are in the map: a new leader keeps them, and nothing moves back.
- Shares change only after all moves have settled, when disk usage shows the effect of the previous
  change. The exception is a full node that has had no relief yet.
- Nothing changes when the disks are nearly full on average: no node is filled beyond the limit to
  relieve another, and no copy is given up if there is no room for its replacement. The
  exception is a node that stands in for a dead drive of its host: it must not stop the VMs.
- If device classes are in use, each is judged alone: room on the other is of no use.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeAlias

from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.room import (
    ALL_FULL,
    FULL,
    NEARLY_FULL,
    Room,
    Usage,
    average_used,
    can_relieve,
    least_headroom,
    rebuild_headroom,
    rooms_by_class,
)

APART = 0.2
"""A reduced share grows again when the node's usage is this far below the average."""
NEARLY_EMPTY = 0.1
STEP = 1.5
"""Factor by which a share grows in one step; the effect is measured before the next."""
LEAST = 0.1
HAS_ROOM = 0.95
"""A full node stops counting as full below this usage."""
LOOK_EVERY_S = 10.0
SETTLED_S = 30.0
"""After this long without a new epoch, moved data is deleted and disk usage is up to date."""

Changes: TypeAlias = Mapping[int, Mapping[str, Any]]
"""Node -> fields of its entry in the map that change."""
NO_CHANGES: Changes = {}


def new_shares(cluster_map: ClusterMap, rooms: Mapping[int, Room]) -> dict[int, float]:
    """Return the shares that are to change: node -> share.

    The target for each node is the average usage. Usage is about proportional to a node's share of
    the groups, so one step is nearly enough.
    """
    taking = {n: room for n, room in rooms.items() if _takes_data(cluster_map.nodes.get(n))}
    average = average_used(taking.values())
    is_needed = any(
        _needs_relief(cluster_map.nodes[n], room) and can_relieve(cluster_map, n, taking)
        for n, room in taking.items()
    )
    shares = {}
    for n, room in taking.items():
        share = cluster_map.nodes[n].share
        # Nodes that are almost as full must not receive what the fullest gives away.
        if is_needed and room.used > ALL_FULL:
            shares[n] = max(LEAST, share * average / room.used)
        elif share < 1 and room.used < max(average - APART, NEARLY_EMPTY):
            shares[n] = min(1.0, share * STEP)
    return {n: share for n, share in shares.items() if share != cluster_map.nodes[n].share}


def full_nodes(
    cluster_map: ClusterMap, rooms: Mapping[int, Room], shares: Mapping[int, float]
) -> dict[int, bool]:
    """Return node -> `is_full` where that changes; `shares` are the new shares."""
    has_room = average_used(rooms.values()) <= ALL_FULL
    found = {}
    for n, room in rooms.items():
        node = cluster_map.nodes.get(n)
        if node is not None:
            # If its share is not reduced, no other node could take its place.
            is_short = _is_still_full(room) if node.is_full else _is_full(room)
            is_relieved = has_room and shares.get(n, node.share) < 1
            found[n] = is_short and (is_relieved or _stands_in(cluster_map, node, rooms))
    return {n: is_full for n, is_full in found.items() if is_full != cluster_map.nodes[n].is_full}


def stalled_nodes(nodes: Mapping[int, Node], usage: Mapping[int, Usage]) -> set[int]:
    """Return the nodes that have stopped a rebuild for lack of room, and are being relieved."""
    return {
        n
        for n, (room, _) in usage.items()
        if n in nodes and nodes[n].share < 1 and _stops_rebuild(room, rebuild_headroom(room.total))
    }


def _stands_in(cluster_map: ClusterMap, node: Node, rooms: Mapping[int, Room]) -> bool:
    """Return whether a node's zone lacks a drive, while the other zones can take writes."""
    zone = {n: each for n, each in cluster_map.nodes.items() if each.zone == node.zone}
    others = [room for n, room in rooms.items() if n not in zone]
    lacks_drive = any(each.state is NodeState.DOWN for each in zone.values())
    return lacks_drive and average_used(others) <= HAS_ROOM


def _needs_relief(node: Node, room: Room) -> bool:
    # A small drive can still count as full when it is no longer `NEARLY_FULL`.
    return room.used > NEARLY_FULL or (node.is_full and _is_still_full(room))


def _is_full(room: Room) -> bool:
    return room.used > FULL or room.free < least_headroom(room.total) // 2


def _is_still_full(room: Room) -> bool:
    return room.used > HAS_ROOM or _stops_rebuild(room, least_headroom(room.total))


def _stops_rebuild(room: Room, headroom: int) -> bool:
    """Return whether a rebuild may have no room for its next object, with its checksums."""
    return room.used > ALL_FULL and room.free < headroom + 2 * OBJECT_SIZE


def _takes_data(node: Node | None) -> bool:
    is_up = node is not None and node.state in (NodeState.ACTIVE, NodeState.RECOVERING)
    return is_up and node is not None and node.weight > 0


class Relief:
    """Decides when shares and fullness are updated."""

    def __init__(self) -> None:
        self._epoch = -1
        self._since = 0.0
        self._next = 0.0
        self._rooms: Mapping[int, Room] = {}

    def look(self, cluster_map: ClusterMap, rooms: Mapping[int, Room], now: float) -> Changes:
        """Return what changes now. `rooms`: the nodes' disk usage, where known."""
        if cluster_map.epoch != self._epoch:
            self._epoch, self._since = cluster_map.epoch, now
        is_new, self._rooms = rooms is not self._rooms, rooms
        if not rooms or (now < self._next and not (is_new and any(map(_is_full, rooms.values())))):
            return NO_CHANGES
        self._next = now + LOOK_EVERY_S
        shares: dict[int, float] = {}
        is_settled = now >= self._since + SETTLED_S and not _is_moving(cluster_map, rooms)
        full: dict[int, bool] = {}
        for peers in rooms_by_class(cluster_map, rooms):
            if is_settled or _is_urgent(cluster_map, peers):
                shares |= new_shares(cluster_map, peers)
            full |= full_nodes(cluster_map, peers, shares)
        changes: dict[int, dict[str, Any]] = {n: {"share": share} for n, share in shares.items()}
        for n, is_full in full.items():
            changes.setdefault(n, {})["is_full"] = is_full
        return changes


def _is_urgent(cluster_map: ClusterMap, rooms: Mapping[int, Room]) -> bool:
    nodes = cluster_map.nodes
    return any(_is_full(room) and n in nodes and nodes[n].share == 1 for n, room in rooms.items())


def _is_moving(cluster_map: ClusterMap, rooms: Mapping[int, Room]) -> bool:
    """Return whether any group is still getting a copy; full nodes only wait for room."""
    full = {n for n, node in cluster_map.nodes.items() if node.is_full}
    full |= {n for n, room in rooms.items() if _stops_rebuild(room, rebuild_headroom(room.total))}
    return any(
        not full.issuperset(group.joining)
        for groups in cluster_map.pools.values()
        for group in groups
    )
