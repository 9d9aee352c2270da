"""Stripes: which node holds each shard of a cold pool's packs, and how that changes.

Pure. Always holds, for stripes made here from stripes made here:
- A stripe has k+m slots, and a slot keeps its position. Without a legal node it is empty.
- No node is in a stripe twice, as a slot's node or its former one. No zone is given more than m
  slots; one that moves counts in both zones, because the move may end either way.
- An absent zone keeps its place: no other zone gets more slots of a stripe because of it.
- A slot's `holder` has its shard of every named pack, since packs are written only while all slots
  are filled (C2). A holder is forgotten only when its successor has reported (I4), so one that was
  given up and returns is used again.
- Nothing is rebuilt while more than m holders are given up. It could not be decoded, and the slots
  would count as filled without it. Only an operator has such holders forgotten (`without_holders`);
  then slots are filled at once, and empty, until the stripe has k holders again.
- Rebuilds are never held back. A move begins only in a stripe whose nodes are all up and filled,
  and unless it drains a node, it does not spread the stripe less evenly over zones.
- `changed` is the epoch in which a slot last got another node. Filling a slot leaves it alone, so
  that the reports for other slots stay valid.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.placement import AnyCandidate, Plan, Rows, candidate, plan_now
from sheepfs.core.spread import Places, places_for
from sheepfs.core.stripe_layouts import capacity
from sheepfs.core.stripes import Code, Slot, Stripe

MOVES_PER_NODE = 4
"""Few at a time: a stripe takes no packs while it moves. Rebuilds count, so moves wait for them."""
NEW_AT_ONCE = 1024
"""New stripes that get their nodes in one decision, which must stay short."""


class NodeStatus(NamedTuple):
    """A node that has not been given up.

    Attributes:
        weight: with 0 it is drained: its shards are copied to other nodes.
        is_up: if not, it keeps its slots and gets no new ones.
        is_full: it keeps its filled slots, and gets no new ones.
    """

    zone: str
    weight: float
    is_up: bool = True
    is_full: bool = False
    rack: str = ""

    @property
    def takes_shards(self) -> bool:
        """Whether it can fill a slot, once it is up."""
        return self.weight > 0 and not self.is_full


Nodes = Mapping[int, NodeStatus]


class Filled(NamedTuple):
    """A node's report that it has all shards of its slot, as of the stripe's `changed`."""

    node: int
    pg: int
    changed: int


def next_stripes(
    stripes: Sequence[Stripe],
    code: Code,
    nodes: Nodes,
    filled: Collection[Filled],
    epoch: int,
    plan: Plan = plan_now,
    speed: int = 1,
    absent: Collection[str] = (),
) -> tuple[Stripe, ...]:
    """Return a cold pool's stripes for the next map; equal ones if there is nothing to change.

    Args:
        nodes: all that may hold shards now; any other counts as given up.
        filled: reports; those of another `changed`, or of a node that is not up, are ignored.
        epoch: that of the next map.
        plan: gives the targets. Until it does, no slot gets another node.
        speed: a factor for `MOVES_PER_NODE`.
        absent: the zone of each node that was given up, but not removed.
    """
    reports = {report for report in filled if _is_up(report.node, nodes)}
    rows = {}
    for pg in _unsettled(stripes, nodes):
        changed = stripes[pg].changed
        row = [
            Slot(slot.node, is_filled=True) if (slot.node, pg, changed) in reports else slot
            for slot in stripes[pg].slots
        ]
        rows[pg] = _settled(row, code, nodes) if changed else row
    candidates = {
        n: candidate(node.zone, node.weight, node.rack)
        for n, node in sorted(nodes.items())
        if node.weight > 0
    }

    def previous() -> Rows:
        each = (rows.get(pg, stripe.slots) for pg, stripe in enumerate(stripes))
        return [sorted(slot.node for slot in row if slot.node is not None) for row in each]

    places = _places(code, candidates, absent)
    targets = plan(candidates, places.members, len(stripes), previous)
    if targets is not None:
        new = [pg for pg in rows if not stripes[pg].changed]
        for pg in new[NEW_AT_ONCE:]:
            del rows[pg]
        for pg, row in rows.items():
            if not _is_lost(row, code, nodes):
                _rebuild(row, pg, places.in_one_zone, nodes, targets[pg], candidates)
            if stripes[pg].changed:
                _begin_anew(row, code)
            else:
                # No pack can exist yet, so there is nothing to wait for.
                fits = all(slot.node is not None for slot in row)
                row[:] = [Slot(slot.node, is_filled=True) if fits else Slot() for slot in row]
        _begin_moves(stripes, rows, code, nodes, targets, MOVES_PER_NODE * speed)
    following = list(stripes)
    for pg, row in rows.items():
        if tuple(row) != stripes[pg].slots:
            following[pg] = _stamped(stripes[pg], row, epoch)
    return tuple(following)


def _places(code: Code, candidates: Mapping[int, AnyCandidate], absent: Collection[str]) -> Places:
    """Return how many of a stripe's slots can have a node, and how many in one zone."""
    present = [node.zone for node in candidates.values()]
    if not set(absent) <= set(present):
        kept = places_for(code.shards, present, absent)
        if kept.in_one_zone < code.parity:
            return kept
    # Asked for more than the zones can take, placement would put over m in one.
    return Places(capacity(code, candidates), code.parity)


def _unsettled(stripes: Sequence[Stripe], nodes: Nodes) -> Iterator[int]:
    """Yield the stripes that have a slot to fill, or a node that was given up."""
    for pg, stripe in enumerate(stripes):
        for slot in stripe.slots:
            if not slot.is_filled or slot.node not in nodes:
                yield pg
                break


def _begin_moves(
    stripes: Sequence[Stripe],
    rows: dict[int, list[Slot]],
    code: Code,
    nodes: Nodes,
    targets: Rows,
    limit: int,
) -> None:
    """Add moves to `rows`, the next slots of some stripes; at most `limit` for each node."""
    filling = [s for row in rows.values() for s in row if not s.is_filled and _is_up(s.node, nodes)]
    busy = Counter(n for slot in filling for n in (slot.node, slot.former))
    candidates = {n for n, node in nodes.items() if node.weight > 0}
    for pg, (stripe, target) in enumerate(zip(stripes, targets, strict=True)):
        row = rows.get(pg, stripe.slots)
        has = {slot.node for slot in row}
        if (
            has.issuperset(target)
            or all(n is None or busy[n] >= limit for n in has.difference(target))
            or all(n in has or busy[n] >= limit for n in target)
        ):
            continue
        for index, node in _moves(row, code, nodes, target, candidates):
            former = row[index].node
            if max(busy[node], busy[former]) < limit:
                busy.update((node, former))
                rows[pg] = [*row[:index], Slot(node, former), *row[index + 1 :]]
                break


def nodes_in(cluster_map: ClusterMap) -> Nodes:
    """Return a map's nodes. It does not say which were given up: these count as down."""
    return {
        node.id: NodeStatus(node.zone, node.weight, node.state is not NodeState.DOWN)
        for node in cluster_map.nodes.values()
    }


def unreadable(cluster_map: ClusterMap, running: Collection[int]) -> Iterator[tuple[int, Stripe]]:
    """Yield (pool, stripe) of the stripes whose packs cannot be read from only these nodes."""
    up = set(running)
    for number, pool in cluster_map.cold.items():
        for stripe in pool.stripes:
            if stripe.changed and len([s for s in stripe.slots if s.holder in up]) < pool.code.data:
                yield number, stripe


def is_writable(stripe: Stripe, code: Code, nodes: Nodes) -> bool:
    """Return whether a new pack may be written to the stripe (C2)."""
    return (
        all(slot.is_filled and _is_up(slot.node, nodes) for slot in stripe.slots)
        # A node may have restarted in another zone.
        and max(_zones(stripe.slots, nodes).values()) <= code.parity
    )


def is_readable(stripe: Stripe, code: Code, nodes: Nodes) -> bool:
    """Return whether all packs of the stripe can be read."""
    there = sum(_is_up(slot.holder, nodes) for slot in stripe.slots)
    return there >= code.data or not stripe.changed


def needed_nodes(stripe: Stripe, code: Code, nodes: Nodes) -> set[int]:
    """Return the nodes that must not be removed; given-up ones only if it cannot do without."""
    is_lost = _is_lost(stripe.slots, code, nodes)
    return {n for n in _named(stripe.slots) if n in nodes or is_lost}


def awaited_holders(stripe: Stripe, code: Code, up: Collection[int]) -> set[int]:
    """Return the holders that are not up, if the stripe cannot be read without them."""
    holders = {slot.holder for slot in stripe.slots if slot.holder is not None}
    absent = {node for node in holders if node not in up}
    return absent if len(holders - absent) < code.data else set()


def without_holders(stripe: Stripe, lost: Collection[int], epoch: int) -> Stripe:
    """Return a stripe that has forgotten some holders. A slot that was being filled stays."""
    slots = (
        Slot(None if slot.is_filled else slot.node) if slot.holder in lost else slot
        for slot in stripe.slots
    )
    return Stripe(epoch, tuple(slots))


def _begin_anew(row: list[Slot], code: Code) -> None:
    """Count new slots as filled if a loss has left too few holders to fill them from."""
    if sum(slot.holder is not None for slot in row) < code.data:
        for index, slot in enumerate(row):
            if slot.holder is None and slot.node is not None:
                row[index] = Slot(slot.node, is_filled=True)


def _settled(row: Sequence[Slot], code: Code, nodes: Nodes) -> list[Slot]:
    """Empty the slots of nodes that are gone or cannot fill them; hand those back to holders."""
    is_lost = _is_lost(row, code, nodes)
    row = [
        Slot(former=slot.holder)
        if slot.node is None
        or slot.node not in nodes
        or (is_lost and slot.holder not in nodes)
        or not (slot.is_filled or nodes[slot.node].takes_shards)
        else slot
        for slot in row
    ]
    for index, slot in enumerate(row):
        if slot.node is None and slot.former is not None and slot.former in nodes:
            # While it was given up, its zone may have got other slots.
            zones = _zones([Slot(other.node) for other in row], nodes)
            if zones[nodes[slot.former].zone] < code.parity:
                row[index] = Slot(slot.former, is_filled=True)
    return row


def _rebuild(
    row: list[Slot],
    pg: int,
    in_one_zone: int,
    nodes: Nodes,
    target: Collection[int],
    candidates: Collection[int],
) -> None:
    """Give nodes to empty slots; outside `target` if need be: safety comes before balance."""
    for index, slot in enumerate(row):
        if slot.node is not None:
            continue
        zones = _zones(row[:index] + row[index + 1 :], nodes)
        named = _named(row)
        racks = _racks(row[:index] + row[index + 1 :], nodes)
        for choice in (target, candidates):
            # By hash, or the lowest ids would get all data shards, and with them all reads.
            ranked = [
                (zones[nodes[n].zone], racks[nodes[n].rack], xxh3_64_intdigest(b"%d" % n, pg), n)
                for n in choice
                if nodes[n].is_up and nodes[n].takes_shards
                if n not in named and zones[nodes[n].zone] < in_one_zone
            ]
            if ranked:
                row[index] = Slot(min(ranked)[-1], slot.former)
                break


def _moves(
    row: Sequence[Slot],
    code: Code,
    nodes: Nodes,
    target: Collection[int],
    candidates: Collection[int],
) -> list[tuple[int, int]]:
    """Return (slot, new node) of the best moves towards `target`, of which one may begin."""
    members = {slot.node: index for index, slot in enumerate(row) if slot.node is not None}
    entering = {n for n in set(target) - _named(row) if nodes[n].takes_shards}
    if (
        not entering
        or not all(row[index].is_filled for index in members.values())
        or not all(nodes[n].is_up for n in (*members, *entering))
    ):
        return []
    ranks = {}
    for old in members.keys() - target:
        index = members[old]
        zones = _zones([*row[:index], *row[index + 1 :]], nodes)
        racks = _racks([*row[:index], *row[index + 1 :]], nodes)
        for new in entering:
            crowding = zones[nodes[new].zone] - zones[nodes[old].zone]
            if zones[nodes[new].zone] < code.parity and (crowding <= 0 or old not in candidates):
                in_rack = racks[nodes[new].rack] - racks[nodes[old].rack]
                ranks[index, new] = (old in candidates, crowding, in_rack)
    best = min(ranks.values(), default=None)
    return sorted(move for move, rank in ranks.items() if rank == best)


def _stamped(stripe: Stripe, row: Sequence[Slot], epoch: int) -> Stripe:
    is_same = [slot.node for slot in row] == [slot.node for slot in stripe.slots]
    return Stripe(stripe.changed if is_same else epoch, tuple(row))


def _is_up(node: int | None, nodes: Nodes) -> bool:
    return node is not None and node in nodes and nodes[node].is_up


def _is_lost(row: Iterable[Slot], code: Code, nodes: Nodes) -> bool:
    """Return whether more than m holders were given up."""
    return sum(slot.holder is not None and slot.holder not in nodes for slot in row) > code.parity


def _named(row: Iterable[Slot]) -> set[int]:
    return {n for slot in row for n in (slot.node, slot.former) if n is not None}


def _zones(row: Iterable[Slot], nodes: Nodes) -> Counter[str]:
    """Return how many slots are in each zone, or may end up there."""
    return Counter(z for s in row for z in {nodes[n].zone for n in _named([s]) if n in nodes})


def _racks(row: Iterable[Slot], nodes: Nodes) -> Counter[str]:
    """Return how many slots are to be in each rack."""
    known = (nodes[s.node] for s in row if s.node is not None and s.node in nodes)
    return Counter(node.rack for node in known if node.rack)
