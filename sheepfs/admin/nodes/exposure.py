"""Which copies and shards have no redundancy once some nodes are gone. Pure."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from sheepfs.admin.nodes.node_groups import groups_of
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.pools import copies_in


class Part(NamedTuple):
    """What one node has of a group, or of a stripe.

    Attributes:
        slot: its slot in the stripe; None for a replicated group.
    """

    node: int
    pool: int
    pg: int
    slot: int | None = None


class Exposure(NamedTuple):
    """What depends on each byte being good.

    Attributes:
        parts: the last copy of a group, or one of a stripe's shards if none is to spare.
        unreadable: how many groups and stripes have even less than that.
    """

    parts: list[Part]
    unreadable: int


def present_holder(found: ClusterMap, part: Part, staying: Collection[int]) -> Part | None:
    """Return the same group or slot on a staying node that has it now, best on the same node."""
    if part.slot is None:
        holders = list(found.pools[part.pool][part.pg].sync)
    else:
        holder = found.cold[part.pool].stripes[part.pg].slots[part.slot].holder
        holders = [] if holder is None else [holder]
    nodes = [node for node in holders if node in staying]
    if part.node in nodes:
        return part
    return part._replace(node=nodes[0]) if nodes else None


def exposure(found: ClusterMap, leaving: Collection[int], running: Collection[int]) -> Exposure:
    """Return what is left without redundancy if the copies of some nodes are given up.

    The map forgets what a stopped or removed node has. Such a node may therefore have a copy of
    whatever lacks one.
    """
    gone = set(leaving)
    staying = set(running) - gone
    has_unknown_copies = not gone.issubset(running)
    parts: list[Part] = []
    unreadable = 0

    def judge(left: list[Part], needed: int, wanted: int, members: Collection[int]) -> None:
        nonlocal unreadable
        loses_one = not gone.isdisjoint(members) or (has_unknown_copies and len(left) < wanted)
        if loses_one and len(left) == needed:
            parts.extend(left)
        elif loses_one and len(left) < needed:
            unreadable += 1

    for pool, pg, group in groups_of(found):
        copies = [Part(node, pool, pg) for node in group.sync if node in staying]
        judge(copies, 1, copies_in(pool), group.members)
    for pool, cold in found.cold.items():
        for pg, stripe in enumerate(cold.stripes):
            shards = [
                Part(slot.holder, pool, pg, number)
                for number, slot in enumerate(stripe.slots)
                if slot.holder is not None and slot.holder in staying
            ]
            if stripe.changed:
                judge(shards, cold.code.data, cold.code.shards, stripe.nodes)
    return Exposure(parts, unreadable)
