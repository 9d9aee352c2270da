"""What groups do about nodes that were given up, and about their return. Pure.

Always holds:
- A group remembers the nodes that it gave up (`former`), and a node that returns gets those groups
  back first. So it copies only what has changed.
- That memory is only a hint: a former member rejoins like any other node (I8).
- A host takes over the copies of its own dead drive, or second copies, only if all of them fit. A
  drive that a rebuild has filled would soon refuse the writes of every group that it is in.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

from sheepfs.core.clustermap import Node, NodeState, PlacementGroup
from sheepfs.core.placement import Rows
from sheepfs.core.room import NEARLY_FULL, Room, Usage, together
from sheepfs.core.spread import Places
from storaged.leader.view import View

AS_FULL = 0.02
"""Drives whose usage differs by less than this share count as equally full."""


def of_returning_hosts(known: Mapping[int, Node], live: Collection[int]) -> set[int]:
    """Return the nodes of the zones that are wholly down in a map, and have a live node now.

    A host's daemons start seconds apart. The first must not be given the groups of the others.
    From the next map on, storaged.leader.downtime waits for them.
    """
    back = {known[n].zone for n in live if n in known}
    back -= {node.zone for node in known.values() if node.state is not NodeState.DOWN}
    return {n for n, node in known.items() if node.zone in back}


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
    usage: Mapping[int, Usage],
) -> Rows:
    """Return a pool's targets, without the rebuilds that would overfill a zone.

    Only a zone that must have a copy of every group is judged. In a larger cluster, relief moves
    groups to other zones.
    """
    zones = {node.zone for node in view.candidates.values() if node.weight > 0}
    if len(zones) > max(map(len, targets)) or len(set(view.zones.values())) == 1:
        return targets
    short = [pg for pg, target in enumerate(targets) if len(row_of(pg)) < len(target)]
    for zone in sorted(zones) if short else ():
        own = {n for n, node in view.candidates.items() if node.zone == zone and node.weight > 0}
        held = [len(own.intersection(row_of(pg))) for pg in range(len(groups))]
        gaps = {
            pg
            for pg in short
            if len(own.intersection(targets[pg])) > held[pg]
            and _burdens(groups[pg], zone, view, has_copy=held[pg] > 0)
        }
        if gaps and any(held) and not _fits(own & view.live, len(gaps) / sum(held), view, usage):
            targets = [
                _with_gap(row_of(pg), target, zone, view) if pg in gaps else target
                for pg, target in enumerate(targets)
            ]
    return targets


def _with_gap(row: Sequence[int], target: Sequence[int], zone: str, view: View) -> list[int]:
    """Return a target that adds nothing in a zone. A group with a gap does not move for balance."""
    kept = [n for n in row if n in view.candidates and view.candidates[n].weight > 0]
    closed = {zone, *(view.zones[n] for n in kept)}
    return [*kept, *(n for n in target if view.zones[n] not in closed)]


def _burdens(group: PlacementGroup, zone: str, view: View, *, has_copy: bool) -> bool:
    """Return whether a new copy in a zone stands in for its own dead drive, or is its second."""
    named = (*group.former, *group.away, *group.members)
    gone = [n for n in named if n not in view.candidates and n not in view.live]
    return any(has_copy or view.zones.get(n) == zone for n in gone)


def _fits(nodes: Collection[int], growth: float, view: View, usage: Mapping[int, Usage]) -> bool:
    """Return whether some nodes are known to have room for their data to grow by a share."""
    if not all(n in usage for n in nodes):
        return False  # A new leader learns it within seconds, and a rebuild cannot be taken back.
    total, free = together(usage[n].room for n in nodes)
    after = Room(total, free - int(growth * sum(usage[n].stored for n in nodes)))
    # A zone that gets no fuller than the others costs the VMs no room.
    others = (usage[n].room.used for n in view.candidates if n in usage and n not in nodes)
    return after.used <= max(NEARLY_FULL, max(others, default=0.0) + AS_FULL)
