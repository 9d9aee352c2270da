"""Flap damping: a node that keeps failing is held out of the cluster for longer each time.

Pure; all it needs to remember is in the map, so a new leader judges as the old one did.

Always holds:
- The first few returns cost nothing: an operator restarts a daemon, a host reboots.
- After that a node that was voted out is readmitted only after a delay, which doubles with each
  return, up to a limit. A long enough uptime clears its record.
- A node is never held out while a group needs it: as one of its last copies, or to take writes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.records import AliveRecord, Patience
from sheepfs.core.stripe_placement import unreadable

FIRST_HOLD_S = 5.0
CALM_AFTER_S = 300.0
"""This much uptime clears a node's record."""


def hold_s(returns: int, patience: Patience) -> float:
    """Return how long a node is held out if it fails after this many returns."""
    if returns < patience.returns:
        return 0.0
    return min(FIRST_HOLD_S * 2.0 ** min(returns - patience.returns, 16), patience.longest_s)


def gone(node: Node, now: float, patience: Patience) -> Node:
    """Return the entry of a node that goes down."""
    returns = 0 if now - node.up_since >= CALM_AFTER_S else node.returns
    hold = hold_s(returns, patience)
    return replace(
        node,
        state=NodeState.DOWN,
        down_since=now,
        returns=returns,
        held_until=now + hold if hold > 0 else 0.0,
    )


def is_held(node: Node, now: float, patience: Patience) -> bool:
    """Return whether a node that is down may not come back yet.

    An implausible `held_until` (from another host's clock, or a changed setting) is ignored.
    """
    return now < node.held_until <= now + patience.longest_s


def held_out(
    current: ClusterMap, live: Mapping[int, AliveRecord], now: float, patience: Patience
) -> set[int]:
    """Return those of the running nodes that are not let in now."""
    held = set()
    staying = set()
    for node_id, record in live.items():
        node = current.nodes.get(node_id)
        if node is None:
            continue
        if node.state is NodeState.DOWN:
            if is_held(node, now, patience):
                held.add(node_id)
        elif node.incarnation == record.incarnation:
            staying.add(node_id)
        elif is_held(gone(node, now, patience), now, patience):
            held.add(node_id)
    return held - _needed(current, held, staying) if held else held


def _needed(current: ClusterMap, held: set[int], staying: Collection[int]) -> set[int]:
    """Return the held nodes that some group needs because it has too few other copies."""
    needed: set[int] = set()
    for copies, groups in current.used_pools.items():
        enough = current.needed(copies)
        for group in groups:
            named = held.intersection(group.sync + group.joining + group.away)
            if named and sum(node in staying for node in group.sync) < enough:
                needed |= named
    for mark in current.unwritten.values():
        if not mark.is_final:  # The group may be unable to resume without them.
            needed |= held.intersection(mark.claimants)
    for _, stripe in unreadable(current, staying):
        needed.update(stripe.nodes.intersection(held))
    return needed
