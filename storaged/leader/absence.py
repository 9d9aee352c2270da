"""What groups do about nodes that were given up, and about their return. Pure.

Always holds:
- A group remembers the nodes that it gave up (`former`), and a node that returns gets those groups
  back first. So it copies only what has changed.
- That memory is only a hint: a former member rejoins like any other node (I8).
- A dead drive is rebuilt on the other drives of its host only if they have room for all of it.
  A drive that a rebuild has filled would refuse the writes of every group that it is in.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

from sheepfs.core.clustermap import Node, NodeState, PlacementGroup
from sheepfs.core.placement import Rows
from sheepfs.core.room import NEARLY_FULL, Room, average_used
from sheepfs.core.spread import Places
from storaged.leader.view import View


def of_returning_hosts(known: Mapping[int, Node], live: Collection[int]) -> set[int]:
    """Return the nodes of the zones that are wholly down in a map, and have a live node now.

    A host's daemons start seconds apart. The first must not be given the groups of the others.
    From the next map on, storaged.leader.downtime waits for them.
    """
    back = {known[n].zone for n in live if n in known}
    back -= {node.zone for node in known.values() if node.state is not NodeState.DOWN}
    return {n for n, node in known.items() if node.zone in back}


def rooms_beside(
    nodes: Mapping[int, Node], overdue: Collection[int], rooms: Mapping[int, Room]
) -> dict[int, Room]:
    """Return the rooms that `without_room` reads. A change of any other is no news to a leader."""
    zones = {nodes[n].zone for n in overdue if n in nodes}
    return {n: room for n, room in rooms.items() if n in nodes and nodes[n].zone in zones}


def with_returned(
    row: Sequence[int], stay: Collection[int], group: PlacementGroup, places: Places, view: View
) -> Sequence[int]:
    """Return the nodes of a group that lacks a copy, with the former members that can supply it.

    A former member that runs replaces a node that is still being filled. Such a node also loses its
    place if its zone has too many, so that the missing copy goes to another zone at once.
    """
    chosen = [n for n in row if n in stay]
    usable = (n for n in group.former if n in view.candidates and n not in view.full)
    back = [n for n in usable if view.candidates[n].weight > 0 and n not in row]
    if len(chosen) >= places.members:
        return row
    zones = Counter(view.zones[n] for n in chosen if n in view.candidates)
    running = [n for n in back if n in view.live]
    for node in dict.fromkeys((*running, *row, *back)):
        has_place = len(chosen) < places.members and zones[view.zones[node]] < places.in_one_zone
        if has_place and node not in chosen:
            chosen.append(node)
            zones[view.zones[node]] += 1
    # Nodes beyond a complete row are those of a move, which goes on.
    is_enough = len(chosen) == min(len(row), places.members) and set(chosen) <= set(row)
    return row if is_enough else chosen


def next_former(
    old: PlacementGroup, new: PlacementGroup, target: Sequence[int] | None, copies: int, view: View
) -> tuple[int, ...]:
    """Return a group's next `former`.

    Args:
        target: the nodes that the group is to move to; None if there is no plan yet.
    """

    def is_remembered(node: int) -> bool:
        if node in view.live:
            return target is None or node in target
        # A node that was removed stays until its copy is rebuilt: it shows that this is a rebuild.
        return node in view.absent or node in view.candidates or len(new.sync) < copies

    left = (n for n in (*old.away, *old.members) if n not in view.live)
    named = (*new.members, *new.away)
    former = (n for n in dict.fromkeys((*left, *old.former)) if n not in named)
    return tuple(filter(is_remembered, former))[:copies]


def without_room(
    targets: Rows,
    groups: Sequence[PlacementGroup],
    row_of: Callable[[int], Sequence[int]],
    view: View,
    rooms: Mapping[int, Room],
) -> Rows:
    """Return a pool's targets, without the rebuilds that would overfill a dead drive's own zone.

    Only a zone that must have a copy of every group is judged. In a larger cluster, relief moves
    groups to other zones.
    """
    zones = {node.zone for node in view.candidates.values() if node.weight > 0}
    if len(zones) > max(map(len, targets)):
        return targets
    for zone in sorted(zones.intersection(node.zone for node in view.absent.values())):
        dead = {n for n, node in view.absent.items() if node.zone == zone}
        others = {n for n, node in view.candidates.items() if node.zone == zone and node.weight > 0}
        held = [len(others.intersection(row_of(pg))) for pg in range(len(groups))]
        gaps = {
            pg
            for pg, group in enumerate(groups)
            if len(others.intersection(targets[pg])) > held[pg]
            and len(row_of(pg)) < len(targets[pg])
            and not dead.isdisjoint((*group.former, *group.away, *group.members))
        }
        if gaps and not _fits(others & view.live, sum(held), len(gaps), rooms):
            targets = [
                [n for n in target if pg not in gaps or n not in others or n in row_of(pg)]
                for pg, target in enumerate(targets)
            ]
    return targets


def _fits(nodes: Collection[int], held: int, more: int, rooms: Mapping[int, Room]) -> bool:
    """Return whether nodes that hold some groups are known to have room for more of that size."""
    if not held:
        return True
    if not all(n in rooms for n in nodes):
        return False  # A new leader learns it within seconds, and a rebuild cannot be taken back.
    return average_used(rooms[n] for n in nodes) * (held + more) / held <= NEARLY_FULL
