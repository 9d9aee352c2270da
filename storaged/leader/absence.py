"""What groups do about nodes that were given up, and about their return. Pure.

Always holds:
- A group remembers the nodes that it gave up (`former`), and a node that returns gets those groups
  back first. So it copies only what has changed.
- That memory is only a hint: a former member rejoins like any other node (I8).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from sheepfs.core.clustermap import Node, NodeState, PlacementGroup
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
    """Return a group's next `former`: the nodes that it has lost while they were down.

    A node that runs again is remembered only until it is clear that the group will not move to it.

    Args:
        target: the nodes that the group is to move to; None if there is no plan yet.
    """

    def is_remembered(node: int) -> bool:
        if node in view.live:
            return target is None or node in target
        # A removed node never returns. It is kept until its copy is rebuilt, so that the status
        # can say whose copies are missing.
        return node in view.absent or node in view.candidates or len(new.sync) < copies

    left = (n for n in (*old.away, *old.members) if n not in view.live)
    named = (*new.members, *new.away)
    former = (n for n in dict.fromkeys((*left, *old.former)) if n not in named)
    return tuple(filter(is_remembered, former))[:copies]
