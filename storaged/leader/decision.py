"""The leader's decision: the next cluster map, given the observed state of the nodes.

Pure. Always holds, for every map made here from a map made here:
- The epoch is one higher, and something besides the epoch differs.
- A PG that has a `sync` member keeps one. If all of them fail at once, all stay in `sync` although
  they are down, and the PG waits for the first that comes back: each has all that was flushed (I8).
  After the peer wait, a former member that has as much takes over (storaged.leader.standby).
  Only a retired pool is recreated on other nodes.
- A `joining` member becomes `sync` only after it reported a complete resync as of the PG's
  `changed`. A restarted node (another incarnation) does not stay `sync`, unless it has one of the
  last copies, or it stopped cleanly and is back before it was voted out: then it has every
  acknowledged write (I7).
- `changed` is the new epoch whenever a PG's members differ, or a member is another incarnation:
  every holder then resends what that member may lack. A mere promotion from `joining` to `sync`
  leaves it alone: the member already got every write, and the reports of others stay valid.
- A PG's `joining` and `away` nodes are placement targets; in `sync`, targets come first. So the
  targets can be read back from the map, and a new leader continues every move that has begun. Other
  moves are not stored (storaged.leader.moves): each decision plans them again, counting those that
  have begun as done.
- A group that continues without any member that had every write records it (`lost`), so that
  holders of VDIs learn of it even if they missed some maps.
- A full node is demoted from `sync` to `joining` where enough others stay: writes continue, and it
  may miss those it has no room for.
- A sick node is voted out only if all its groups take writes without it. If it has the only copy
  of some, it stays up for these, and leaves the others.
- A group continues without any of its copies only if an operator accepts the loss (I8), and only
  while none of those nodes is back.
- A device class only narrows the candidates (sheepfs.core.device_classes): the other nodes are
  emptied like draining ones. A node that is down counts for its class until it is given up.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import NamedTuple

from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup, Sickness, endpoint
from sheepfs.core.device_classes import with_stand_ins
from sheepfs.core.placement import Candidate, place
from sheepfs.core.records import AcceptedLoss, AliveRecord, Patience
from sheepfs.core.stripe_placement import Filled, Nodes, NodeStatus
from sheepfs.core.stripes import Code, ColdPool
from sheepfs.core.unwritten import Marks
from storaged.leader.cold_decision import (
    named_by_stripes,
    next_cold_pools,
    with_deletions,
    with_losses,
)
from storaged.leader.ejection import ejected
from storaged.leader.flapping import held_out
from storaged.leader.moves import Move, to_begin
from storaged.leader.nodes import Wishes, admitted, next_nodes, without_removed
from storaged.leader.reachability import Run
from storaged.leader.relief import NO_CHANGES, Changes
from storaged.leader.standby import Runs, next_marks, successors

DEFAULT_PATIENCE = Patience()

Groups = tuple[PlacementGroup, ...]
Chosen = Mapping[tuple[int, int], int]
"""(pool, pg) -> the node that replaces all its `sync` members."""


class Joined(NamedTuple):
    """A node's report that it holds all of a PG, as of the PG's `changed`.

    With `changed` negated, a `sync` member asks to end the PG's mark (storaged.peering.activation).
    """

    node: int
    incarnation: int
    pool: int
    pg: int
    changed: int


@dataclass(frozen=True, slots=True)
class _View:
    """What one decision is made from."""

    epoch: int
    live: AbstractSet[int]
    """Nodes that run, can be reached, and are let in."""
    same: AbstractSet[int]
    """Those of them that are the incarnation of the current map."""
    intact: AbstractSet[int]
    """Those, plus nodes that restarted after a clean stop of the current map's incarnation."""
    renewed: AbstractSet[int]
    """Nodes whose incarnation differs from the current map's."""
    candidates: Mapping[int, Candidate]
    """Nodes that may be given data: neither draining nor down for too long."""
    removed: AbstractSet[int]
    """Nodes to remove even if that leaves fewer copies."""
    full: AbstractSet[int]
    """Nodes that refuse writes though others have room."""
    aside: AbstractSet[int] = frozenset()
    """Sick nodes that are live only for the pool of one copy."""
    overdue: AbstractSet[int] = frozenset()
    hot: AbstractSet[int] = frozenset()
    """Nodes of the hot class; all, if there is none."""

    @property
    def runs(self) -> Runs:
        return Runs(self.live, self.same, self.intact, self.aside)

    def of_pool(self, copies: int) -> _View:
        """Return what applies to the groups of one pool."""
        if copies == 1 or not self.aside:
            return self
        out = self.aside
        given_up = out & self.overdue
        candidates = {n: c for n, c in self.candidates.items() if n not in given_up}
        live, same, intact = self.live - out, self.same - out, self.intact - out
        return replace(self, live=live, same=same, intact=intact, candidates=candidates)

    def in_hot_class(self, copies: int) -> _View:
        """Return the view with only the candidates that the hot class leaves to a pool."""
        return replace(self, candidates=with_stand_ins(self.candidates, self.hot, copies))


@dataclass(frozen=True, slots=True)
class _Standing:
    """A group as it stands, before it is decided who joins it."""

    group: PlacementGroup
    stay: Sequence[int]
    """Nodes that have everything and remain `sync`."""
    row: Sequence[int]
    """The group's nodes if no new move begins, in order of preference."""
    targets: Sequence[int]
    """Where the group should be."""
    is_to_move: bool
    """It lacks no copy, but some should move."""
    is_at_rest: bool
    """No member has to resync or is expected back, and all that hold it are up."""
    is_cut: bool
    """It continues, but no member is left that had every write in memory."""


def decide(
    current: ClusterMap,
    alive: Mapping[int, AliveRecord],
    unreachable: AbstractSet[tuple[int, int]],
    pools_wanted: Collection[int],
    pg_count: int,
    joined: Collection[Joined],
    now: float,
    overdue: Collection[int] = (),
    wishes: Wishes | None = None,
    accepted: AcceptedLoss | None = None,
    patience: Patience = DEFAULT_PATIENCE,
    relief: Changes = NO_CHANGES,
    ended: Collection[Run] = (),
    empty: Collection[int] = (),
    sick: Mapping[int, Sickness] | None = None,
    cold_wanted: Mapping[int, Code] | None = None,
    classes: Mapping[str, str] | None = None,
    cold_closed: Mapping[int, int] | None = None,
    late: Collection[int] = (),
) -> ClusterMap | None:
    """Return the next map, or None when there is nothing to change.

    Args:
        current: the map to follow (epoch 0 and empty for a new cluster).
        alive: the leased records of running nodes, by node id.
        unreachable: (node, incarnation) that can't be reached though its lease may live on.
        pools_wanted: numbers of copies that some VDI asks for.
        pg_count: placement groups of a new pool.
        joined: reports since the last decision; those that no longer fit are ignored.
        now: seconds, on one clock for all decisions of a leader; stamped as `down_since`.
        overdue: nodes that have been down or sick for too long: their share is rebuilt elsewhere.
        wishes: what operators want of nodes.
        accepted: the losses that an operator has accepted; applied at most once.
        patience: the limits for flapping nodes.
        relief: what changes for nodes that are nearly full, or were.
        ended: former runs that stopped cleanly, and all of whose changes their nodes have.
        empty: pools that were just found unused: they are retired until they are wanted again.
        sick: the nodes to do without (storaged.leader.ejection).
        cold_wanted: the cold pools that operators ask for.
        classes: changes to the map's `class_rules`; an empty class ends a rule.
        cold_closed: see `with_deletions`.
        late: nodes that have been down for the whole peer wait.
    """
    before = current
    retired = current.retired.difference(pools_wanted).union(empty)
    current = with_deletions(replace(current, retired=retired), cold_closed or {})
    wishes = wishes or {}
    # One that is switched off is merely down.
    sick = {n: s for n, s in (sick or {}).items() if n in alive}
    live, aside = _let_in(
        current, admitted(current, alive, wishes), unreachable, now, patience, sick
    )
    nodes = next_nodes(current.nodes, live, wishes, now, patience)
    nodes |= {n: replace(nodes[n], **changes) for n, changes in relief.items() if n in nodes}
    ruled = _with_rules(replace(with_losses(current, accepted, live), nodes=nodes), classes or {})
    view = _view(current, live, nodes, wishes, ended, overdue)
    view = replace(view, aside=aside, hot=ruled.of_class(ruled.hot_class))
    chosen = _with_successors(ruled, view, late, _words(current, live, accepted))
    pools = _all_pools(current, view, joined, chosen, pools_wanted, pg_count)
    holders, filled = _shard_holders(nodes, live, view), _filled(current, view, joined)
    cold = next_cold_pools(ruled, cold_wanted or {}, pg_count, holders, filled)
    nodes = without_removed(_with_activity(nodes, pools), wishes, _named(pools, cold, holders))
    sick = {n: s for n, s in sick.items() if n in nodes and nodes[n].incarnation == s.incarnation}
    after = replace(ruled, nodes=nodes, pools=pools, sick=sick, cold=cold)
    after = replace(after, unwritten=_marks(current, after, view, joined, chosen))
    return None if after == before else after.with_changes()


def _all_pools(
    current: ClusterMap,
    view: _View,
    joined: Collection[Joined],
    chosen: Chosen,
    wanted: Collection[int],
    pg_count: int,
) -> dict[int, Groups]:
    renewed = _renewed(current, view)
    kept = replace(current, pools={n: g for n, g in current.pools.items() if n not in renewed})
    pools = _next_pools(kept, view, joined, chosen) | renewed
    for copies in {*wanted} - pools.keys() if view.live else ():
        pools[copies] = _new_groups(copies, pg_count, view.of_pool(copies))
    return dict(sorted(pools.items()))


def _with_successors(
    ruled: ClusterMap, view: _View, late: Collection[int], words: Chosen
) -> Chosen:
    return {**words, **successors(ruled, view.runs, {*late, *view.overdue, *view.removed}, words)}


def _marks(
    current: ClusterMap, after: ClusterMap, view: _View, joined: Collection[Joined], chosen: Chosen
) -> Marks:
    activated = {(each.pool, each.pg, -each.changed) for each in joined if each.changed < 0}
    return next_marks(current, after, view.runs, chosen, activated)


def _with_rules(current: ClusterMap, classes: Mapping[str, str]) -> ClusterMap:
    # A rule whose record cannot be read stays: dropping it would move data there and back.
    rules = {pool: name for pool, name in {**current.class_rules, **classes}.items() if name}
    return replace(current, class_rules=rules)


def _named(pools: Mapping[int, Groups], cold: Mapping[int, ColdPool], holders: Nodes) -> set[int]:
    named = {n for groups in pools.values() for g in groups for n in (*g.members, *g.away)}
    return named | named_by_stripes(cold, holders)


def _renewed(current: ClusterMap, view: _View) -> dict[int, Groups]:
    """Return new groups for the retired pools that wait for dead nodes, or keep removed ones."""

    def is_stuck(groups: Groups) -> bool:
        return any(view.live.isdisjoint(g.sync) or view.removed & {*g.sync} for g in groups)

    fresh = {
        copies: _new_groups(copies, len(groups), view.of_pool(copies))
        for copies, groups in current.pools.items()
        if copies in current.retired and view.live and is_stuck(groups)
    }
    return {copies: groups for copies, groups in fresh.items() if not is_stuck(groups)}


def _shard_holders(
    nodes: Mapping[int, Node], live: Mapping[int, AliveRecord], view: _View
) -> Nodes:
    """Return the nodes that have not been given up; draining ones have weight 0."""
    up = view.live - view.aside
    return {
        n: NodeStatus(node.zone, node.weight * node.share, n in up, node.is_full)
        for n, node in nodes.items()
        if n in up or not _given_up(node, live, view.overdue)
    }


def _filled(
    current: ClusterMap, view: _View, joined: Collection[Joined]
) -> list[tuple[int, Filled]]:
    """Return the reports about stripes, of the runs that the map names."""
    return [
        (report.pool, Filled(report.node, report.pg, report.changed))
        for report in joined
        if report.pool in current.cold and report.node in view.same
        if report.incarnation == current.nodes[report.node].incarnation
    ]


def _let_in(
    current: ClusterMap,
    alive: Mapping[int, AliveRecord],
    unreachable: AbstractSet[tuple[int, int]],
    now: float,
    patience: Patience,
    sick: Mapping[int, Sickness],
) -> tuple[dict[int, AliveRecord], set[int]]:
    """Return the nodes that are up in the next map, and those that are only for single copies."""
    reached = {n: r for n, r in alive.items() if (n, r.incarnation) not in unreachable}
    held = held_out(current, reached, now, patience)
    live = {node: record for node, record in reached.items() if node not in held}
    out = ejected(current, live, sick)
    aside = out & {node for group in current.used_pools.get(1, ()) for node in group.sync}
    return {n: record for n, record in live.items() if n not in out or n in aside}, aside


def _view(
    current: ClusterMap,
    live: Mapping[int, AliveRecord],
    nodes: Mapping[int, Node],
    wishes: Wishes,
    ended: Collection[Run],
    overdue: Collection[int],
) -> _View:
    return _View(
        epoch=current.epoch + 1,
        live=live.keys(),
        same={n for n in live if _runs_on(current.nodes.get(n), live[n])},
        intact={n for n in live if _has_all(current.nodes.get(n), live[n], ended)},
        renewed={
            n
            for n, node in nodes.items()
            if n in current.nodes and node.incarnation != current.nodes[n].incarnation
        },
        candidates={
            n: Candidate(node.zone, node.weight * node.share)
            for n, node in nodes.items()
            if not (n in wishes and wishes[n].leaves)
            and not (node.state is NodeState.DOWN and _given_up(node, live, overdue))
        },
        removed={n for n, wish in wishes.items() if wish.removed},
        full={n for n, node in nodes.items() if node.is_full},
        overdue=set(overdue),
    )


def as_in_map(cluster_map: ClusterMap) -> dict[int, AliveRecord]:
    """Return the records that the map's nodes would have if all of them still ran."""
    return {
        node.id: AliveRecord(
            *(node.id, node.incarnation, node.address, node.zone, node.weight),
            device_class=node.device_class,
            features=node.features if node.features_of == node.incarnation else "",
        )
        for node in cluster_map.nodes.values()
        if node.state is not NodeState.DOWN
    }


def _runs_on(known: Node | None, record: AliveRecord) -> bool:
    return known is not None and known.incarnation == record.incarnation


def _has_all(known: Node | None, record: AliveRecord, ended: Collection[Run]) -> bool:
    return _runs_on(known, record) or (known is not None and (known.id, known.incarnation) in ended)


def _given_up(node: Node, live: Mapping[int, AliveRecord], overdue: Collection[int]) -> bool:
    # A later node at its address has a new disk in place of this one's: it won't come back.
    is_replaced = any(
        endpoint(r.address) == endpoint(node.address) and r.id > node.id for r in live.values()
    )
    return is_replaced or node.weight <= 0 or node.id in overdue


def _words(
    current: ClusterMap, live: Mapping[int, AliveRecord], accepted: AcceptedLoss | None
) -> dict[tuple[int, int], int]:
    """Return (pool, pg) -> the node whose copy becomes authoritative, for valid accepted losses."""
    words = {}
    for (pool, pg), (node, run) in (accepted.chosen() if accepted else {}).items():
        groups = current.pools.get(pool, ())
        if (
            accepted is not None
            and 0 <= pg < len(groups)
            and groups[pg].changed <= accepted.epoch
            and live.keys().isdisjoint(groups[pg].sync)
            and node in live
            and live[node].incarnation == run
        ):
            words[pool, pg] = node
    return words


def _with_activity(nodes: Mapping[int, Node], pools: Mapping[int, Groups]) -> dict[int, Node]:
    busy = {n for groups in pools.values() for group in groups for n in group.joining}
    return {
        n: replace(node, state=NodeState.RECOVERING)
        if n in busy and node.state is NodeState.ACTIVE
        else node
        for n, node in nodes.items()
    }


def _new_groups(copies: int, pg_count: int, view: _View) -> Groups:
    """Make a pool. No object of it can exist yet, so its members start with everything."""
    usable = {n: c for n, c in view.candidates.items() if n in view.live}
    usable = dict(with_stand_ins(usable, view.hot, copies))
    # With nothing but draining nodes a VDI can still be made; it moves when others come.
    usable = usable or {n: Candidate("", 1.0) for n in view.live}
    return tuple(
        PlacementGroup(view.epoch, members) for members in _targets(usable, copies, [()] * pg_count)
    )


def _next_pools(
    current: ClusterMap,
    whole_view: _View,
    joined: Collection[Joined],
    words: Mapping[tuple[int, int], int],
) -> dict[int, Groups]:
    """Return the next groups of all existing pools."""
    standings: dict[int, list[_Standing]] = {}
    pending = []
    under_way = []
    views = {copies: whole_view.of_pool(copies).in_hot_class(copies) for copies in current.pools}
    for copies, groups in current.pools.items():
        view = views[copies]
        complete = _complete(current, copies, view, joined)
        needed = current.needed(copies)
        standings[copies] = _standings(groups, copies, needed, view, complete, words)
        for pg, standing in enumerate(standings[copies]):
            if standing.is_to_move and standing.is_at_rest:
                nodes = frozenset((*standing.stay, *standing.targets))
                empties = not view.candidates.keys() >= set(standing.stay)
                pending.append(Move(copies, pg, nodes, empties))
            else:
                aims = _aims(standing, copies, False)
                if any(n in view.live and n not in standing.stay for n in aims):
                    under_way.append({*standing.stay, *aims})
    begun = to_begin(pending, under_way)
    return {
        copies: tuple(
            _next_group(one, _aims(one, copies, (copies, pg) in begun), copies, views[copies])
            for pg, one in enumerate(row)
        )
        for copies, row in standings.items()
    }


def _aims(standing: _Standing, copies: int, begins: bool) -> Sequence[int]:
    """Return the group's targets for this epoch."""
    if begins or not standing.is_to_move:
        return standing.targets
    return standing.row[:copies]


def _complete(
    current: ClusterMap, copies: int, view: _View, joined: Collection[Joined]
) -> dict[int, set[int]]:
    """Return pg -> the members whose reports make them `sync`."""
    groups = current.pools[copies]
    complete: dict[int, set[int]] = {}
    for report in joined:
        if (
            report.pool == copies
            and 0 <= report.pg < len(groups)
            and report.changed == groups[report.pg].changed
            and report.node in view.same
            and report.incarnation == current.nodes[report.node].incarnation
        ):
            complete.setdefault(report.pg, set()).add(report.node)
    return complete


def _standings(
    groups: Groups,
    copies: int,
    needed: int,
    view: _View,
    complete: Mapping[int, AbstractSet[int]],
    words: Mapping[tuple[int, int], int],
) -> list[_Standing]:
    rows = []
    stays = []
    cuts = []
    for pg, group in enumerate(groups):
        done = complete.get(pg, frozenset())
        whole = [*group.sync, *(n for n in group.joining if n in done)]
        unbroken = [n for n in whole if n in view.intact]
        with_room = [n for n in unbroken if n not in view.full]
        if len(with_room) >= needed:
            unbroken = with_room
        stay = unbroken or _last_stand(whole, view)
        is_cut = not unbroken and not view.live.isdisjoint(stay)
        if (copies, pg) in words:
            stay, is_cut = [words[copies, pg]], True
        cuts.append(is_cut)
        known = dict.fromkeys((*group.joining, *group.away, *group.sync, *stay))
        # The last members may have been given up long ago: a node that the group only waits for
        # does not count as a copy.
        there = [
            n
            for n in known
            if (n in view.candidates and (n in stay or n not in view.full))
            or (n in stay and n in view.live)
        ]
        stays.append(stay)
        rows.append(there)
    targets = _targets(view.candidates, copies, rows)
    return [
        _Standing(
            group,
            stay,
            row,
            aims,
            is_to_move=len(row) >= len(aims) and not set(aims) <= set(row),
            is_at_rest=view.live >= set(stay) >= set(row),
            is_cut=is_cut,
        )
        for group, stay, row, aims, is_cut in zip(groups, stays, rows, targets, cuts, strict=True)
    ]


def _next_group(
    standing: _Standing, placed: Sequence[int], copies: int, view: _View
) -> PlacementGroup:
    group, stay = standing.group, standing.stay
    # Too few places for all copies (draining, weight 0): the current members keep the PG.
    extra = [n for n in stay if n not in placed and not (placed and n in view.removed)]
    targets = [*placed, *extra][: max(copies, len(placed))]
    joining = tuple(n for n in targets if n in view.live and n not in stay)
    away = tuple(n for n in targets if n not in view.live and n not in stay)
    leavers = [n for n in stay if n not in targets]
    if not joining and not away:
        leavers = []
    sync = (*(n for n in targets if n in stay), *leavers)
    following = replace(group, sync=sync, joining=joining, away=away)
    if _roles(following) == _roles(group):
        following = group
    members = following.members
    has_stepped_back = not set(group.sync).isdisjoint(following.joining)
    if (
        has_stepped_back
        or set(members) != set(group.members)
        or not view.renewed.isdisjoint(members)
    ):
        following = replace(following, changed=view.epoch)
    if standing.is_cut:
        following = replace(following, lost=view.epoch)
    return following


def _roles(group: PlacementGroup) -> tuple[set[int], set[int], set[int]]:
    return set(group.sync), set(group.joining), set(group.away)


def leaves_doubtful(current: ClusterMap, gone: Collection[int], doubtful: Collection[int]) -> bool:
    """Return whether voting out `gone` would leave some group with only doubtful `sync` members.

    If those turn out to be gone too, they would count as the last complete copies (I8), although a
    node voted out now is just as complete, and may be back first.
    """
    for groups in current.pools.values():
        for group in groups:
            stay = [node for node in group.sync if node not in gone]
            if stay and len(stay) < len(group.sync) and all(node in doubtful for node in stay):
                return True
    return False


def _last_stand(whole: Sequence[int], view: _View) -> list[int]:
    """All that hold the PG failed at once: keep one that is already back, or all until one is.

    Choosing one that is down would mean waiting for a node that may never return.
    """
    back = [n for n in whole if n in view.live]
    return back[:1] or list(whole)


def _targets(
    candidates: Mapping[int, Candidate], copies: int, rows: Sequence[Sequence[int]]
) -> Sequence[tuple[int, ...]]:
    # Order matters only in rows with too many nodes. Sort the others, so that a node that goes down
    # for a while changes nothing.
    previous = tuple(tuple(row if len(row) > copies else sorted(row)) for row in rows)
    return _placed(tuple(sorted(candidates.items())), copies, previous)


@lru_cache(maxsize=16)
def _placed(
    candidates: tuple[tuple[int, Candidate], ...],
    copies: int,
    previous: tuple[tuple[int, ...], ...],
) -> Sequence[tuple[int, ...]]:
    # The same question is asked twice a second; with many nodes the answer takes a while.
    return place(dict(candidates), copies, len(previous), previous)
