"""The leader's decision: the next cluster map, given the observed state of the nodes.

Pure. Always holds, for every map made here from a map made here:
- The epoch is one higher, and something besides the epoch differs.
- A PG that has a `sync` member keeps one. If all of them fail at once, all stay in `sync` although
  they are down, and the PG waits for the first that comes back. It peers with the others (I8).
  If it is behind, or down for the peer wait, one of them takes over (storaged.leader.standby).
  Only a retired pool is recreated on other nodes.
- A `joining` member becomes `sync` only after it reported a complete resync as of the PG's
  `changed`. A restarted node (another incarnation) does not stay `sync`, unless it has one of the
  last copies, or it stopped cleanly and is back before it was voted out: then it has every
  acknowledged write (I7).
- `changed` is the new epoch whenever a PG's members differ, or a member is another incarnation:
  every holder then resends what that member may lack. It also rises to void the report of a
  `joining` member that has become full. A mere promotion from `joining` to `sync` leaves it alone:
  the member already got every write, and the reports of others stay valid.
- A PG's `joining` and `away` nodes are placement targets; in `sync`, targets come first. So the
  targets can be read back from the map, and a new leader continues every move that has begun. Other
  moves are not stored (storaged.leader.moves): each leader plans them again, counting those that
  have begun as done.
- A group that continues without any member that had every write records it (`lost`), so that
  holders of VDIs learn of it even if they missed some maps.
- A full node is demoted from `sync` to `joining` where enough others stay: writes continue, and it
  may miss those it has no room for.
- A sick node is voted out only if all its groups take writes without it. If it has the only copy
  of some, it stays up for these, and leaves the others.
- A group continues with too few of its last members only if an operator accepts the loss (I8), and
  only while it still waits for them.
- An absent host keeps its place: its copies are rebuilt only on hosts that have none of the group.
  A node that returns gets back the groups that it had (storaged.leader.absence).
- A node is given new copies only as far as it has room (storaged.leader.room_check).
- A device class only narrows the candidates (sheepfs.core.device_classes): the other nodes are
  emptied like draining ones. A node that is down counts for its class until it is given up.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import Any

from sheepfs.core import group_counts
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, Sickness, endpoint
from sheepfs.core.features import DISK_CLASSES, REQUIRED_BY_CLASSES
from sheepfs.core.outage import awaited
from sheepfs.core.placement import candidate, plan_now
from sheepfs.core.pools import DEVICE_CLASSES, class_of_pool, copies_in
from sheepfs.core.records import AcceptedLoss, AliveRecord, Patience
from sheepfs.core.stripe_placement import Filled, Nodes, NodeStatus
from sheepfs.core.stripes import ColdPool
from sheepfs.core.unwritten import Marks
from storaged.leader.absence import of_returning_hosts
from storaged.leader.cold_decision import (
    named_by_stripes,
    next_cold_pools,
    with_deletions,
    with_losses,
)
from storaged.leader.ejection import ejected
from storaged.leader.flapping import held_out
from storaged.leader.group_decision import Chosen, Groups, new_groups, next_pools
from storaged.leader.nodes import admitted, next_nodes, without_removed
from storaged.leader.planner import Plans
from storaged.leader.reachability import Run
from storaged.leader.relief import stalled_nodes
from storaged.leader.standby import next_marks, successors, with_every_write
from storaged.leader.view import Inputs, View
from storaged.leader.view import Joined as Joined

DEFAULT_PATIENCE = Patience()


def decide(current: ClusterMap, *inputs: Any, **more: Any) -> ClusterMap | None:
    """Return `next_map` for the arguments of `Inputs`, with all placement computed at once."""
    return next_map(current, Inputs(*inputs, **more), lambda _: plan_now)


def next_map(before: ClusterMap, inputs: Inputs, plans: Plans) -> ClusterMap | None:
    """Return the map that follows `before`, or None when there is nothing to change.

    The map of a new cluster is empty, and has epoch 0.
    """
    retired = before.retired.difference(inputs.pools_wanted).union(inputs.empty)
    current = with_deletions(replace(before, retired=retired), inputs.cold_closed or {})
    wishes = inputs.wishes or {}
    # One that is switched off is merely down.
    sick = {n: s for n, s in (inputs.sick or {}).items() if n in inputs.alive}
    alive = admitted(current, inputs.alive, wishes)
    live, aside = _let_in(current, alive, inputs.unreachable, inputs.now, inputs.patience, sick)
    nodes = _nodes(current, live, inputs)
    ruled = _with_rules(with_losses(current, inputs.accepted, live), inputs.classes or {})
    ruled = replace(ruled, nodes=nodes, has_grown=current.has_grown or _grows(current.nodes, nodes))
    overdue = set(inputs.overdue) - of_returning_hosts(current.nodes, live)
    given_up = _given_up(nodes, live, overdue)
    view = _view(current, live, nodes, inputs, _given_up(nodes, live, ()))
    view = view.without(overdue - live.keys())
    of_class = {name: ruled.of_class(name) for name in DEVICE_CLASSES}
    view = replace(view, aside=aside, hot=ruled.of_class(ruled.hot_class), of_class=of_class)
    words = _words(current, live, view, inputs.accepted)
    chosen = _with_successors(ruled, view, inputs.late, words)
    lossless = {g for g, node in chosen.items() if node in with_every_write(ruled, g, view.runs)}
    pools = next_pools(current, view, inputs, chosen, plans, lossless)
    pools = dict(sorted((pools | _new_pools(ruled, view, inputs, plans)).items()))
    holders, filled = _shard_holders(nodes, view, given_up), _filled(current, view, inputs.joined)
    cold = next_cold_pools(replace(ruled, pools=pools), inputs, holders, filled, plans, view.absent)
    nodes = _with_activity(nodes, pools)
    if not view.removed.isdisjoint(nodes):
        nodes = without_removed(nodes, wishes, _named(pools, cold, holders))
    nodes |= {n: known for n, known in before.nodes.items() if nodes.get(n) == known}
    sick = {n: s for n, s in sick.items() if n in nodes and nodes[n].incarnation == s.incarnation}
    after = replace(ruled, nodes=nodes, pools=pools, sick=sick, cold=cold)
    after = replace(after, unwritten=_marks(current, after, view, inputs.joined, chosen))
    if any(map(class_of_pool, pools)):
        after = replace(after, requires=after.requires | REQUIRED_BY_CLASSES)
    return None if after == before else after.with_changes()


def _nodes(current: ClusterMap, live: Mapping[int, AliveRecord], inputs: Inputs) -> dict[int, Node]:
    nodes = next_nodes(current.nodes, live, inputs.wishes or {}, inputs.now, inputs.patience)
    nodes |= {n: replace(nodes[n], **changes) for n, changes in inputs.relief.items() if n in nodes}
    for n, record in inputs.racks.items():
        if n in nodes and nodes[n].rack != record.rack:
            nodes[n] = replace(nodes[n], rack=record.rack)
    return nodes


def _grows(known: Mapping[int, Node], nodes: Mapping[int, Node]) -> bool:
    """Return whether a cluster that is not small gains a node, other than for a replaced disk."""
    old, new = ({endpoint(node.address) for node in each.values()} for each in (known, nodes))
    return len(nodes) > len(known) and len(new) > max(len(old), group_counts.SMALL_CLUSTER)


def _new_pools(ruled: ClusterMap, view: View, inputs: Inputs, plans: Plans) -> dict[int, Groups]:
    pools = {}
    for copies in {*inputs.pools_wanted} - ruled.pools.keys() if view.live else ():
        if class_of_pool(copies) and not _allows_classes(ruled, inputs.alive):
            continue
        count = inputs.pg_count
        if ruled.level > 0:
            wishes = (inputs.wishes or {}).values()
            count = group_counts.wanted(
                ruled, inputs.groups, copies, count, wishes, inputs.alive.values()
            )
        if groups := new_groups(copies, count, view, plans):
            pools[copies] = groups
    return pools


def _allows_classes(ruled: ClusterMap, alive: Mapping[int, AliveRecord]) -> bool:
    """Return whether a pool with a device class would lock out no daemon that runs."""
    is_known = all(DISK_CLASSES in record.features.split() for record in alive.values())
    return is_known or DISK_CLASSES in ruled.requires


def _with_successors(ruled: ClusterMap, view: View, late: Collection[int], words: Chosen) -> Chosen:
    return {**words, **successors(ruled, view.runs, {*late, *view.overdue, *view.removed}, words)}


def _marks(
    current: ClusterMap, after: ClusterMap, view: View, joined: Collection[Joined], chosen: Chosen
) -> Marks:
    activated = {(each.pool, each.pg, -each.changed) for each in joined if each.changed < 0}
    return next_marks(current, after, view.runs, chosen, activated, view.overdue)


def _with_rules(current: ClusterMap, classes: Mapping[str, str]) -> ClusterMap:
    # A rule whose record cannot be read stays: dropping it would move data there and back.
    rules = {pool: name for pool, name in {**current.class_rules, **classes}.items() if name}
    return replace(current, class_rules=rules)


def _named(pools: Mapping[int, Groups], cold: Mapping[int, ColdPool], holders: Nodes) -> set[int]:
    named = {n for groups in pools.values() for g in groups for n in (*g.members, *g.away)}
    return named | named_by_stripes(cold, holders)


def _shard_holders(nodes: Mapping[int, Node], view: View, given_up: Collection[int]) -> Nodes:
    """Return the nodes that have not been given up; draining ones have weight 0."""
    up = view.live - view.aside
    return {
        n: NodeStatus(node.zone, node.weight * node.share, n in up, node.is_full, node.rack)
        for n, node in nodes.items()
        if n in up or n not in given_up
    }


def _filled(
    current: ClusterMap, view: View, joined: Collection[Joined]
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
    if not out:
        return live, out
    single = (groups for pool, groups in current.used_pools.items() if copies_in(pool) == 1)
    aside = out & {node for groups in single for group in groups for node in group.sync}
    return {n: record for n, record in live.items() if n not in out or n in aside}, aside


def _view(
    current: ClusterMap,
    live: Mapping[int, AliveRecord],
    nodes: Mapping[int, Node],
    inputs: Inputs,
    given_up: Collection[int],
) -> View:
    wishes = inputs.wishes or {}
    return View(
        epoch=current.epoch + 1,
        live=live.keys(),
        same={n for n in live if _runs_on(current.nodes.get(n), live[n])},
        intact={n for n in live if _has_all(current.nodes.get(n), live[n], inputs.ended)},
        renewed={
            n
            for n, node in nodes.items()
            if n in current.nodes and node.incarnation != current.nodes[n].incarnation
        },
        candidates={
            n: candidate(node.zone, node.weight * node.share, node.rack)
            for n, node in nodes.items()
            if not (n in wishes and wishes[n].leaves)
            and not (node.state is NodeState.DOWN and n in given_up)
        },
        removed={n for n, wish in wishes.items() if wish.removed},
        full={n for n, node in nodes.items() if node.is_full},
        overdue=set(inputs.overdue),
        behind={n for n, record in live.items() if record.is_behind},
        zones={n: node.zone for n, node in nodes.items()},
        stalled=stalled_nodes(nodes, inputs.usage or {}),
    )


def as_in_map(cluster_map: ClusterMap) -> dict[int, AliveRecord]:
    """Return the records that the map's nodes would have if all of them still ran."""
    behind = {node for mark in cluster_map.unwritten.values() for node in mark.behind}
    return {
        node.id: AliveRecord(
            *(node.id, node.incarnation, node.address, node.zone, node.weight),
            device_class=node.device_class,
            features=node.features if node.features_of == node.incarnation else "",
            is_behind=node.id in behind,
        )
        for node in cluster_map.nodes.values()
        if node.state is not NodeState.DOWN
    }


def _runs_on(known: Node | None, record: AliveRecord) -> bool:
    return known is not None and known.incarnation == record.incarnation


def _has_all(known: Node | None, record: AliveRecord, ended: Collection[Run]) -> bool:
    return _runs_on(known, record) or (known is not None and (known.id, known.incarnation) in ended)


def _given_up(
    nodes: Mapping[int, Node], live: Mapping[int, AliveRecord], overdue: Collection[int]
) -> set[int]:
    """Return the nodes that are not waited for when they are down."""
    # A later node at its address has a new disk in place of this one's: it won't come back.
    latest = {endpoint(live[n].address): n for n in sorted(live)}
    replaced = (n for n, node in nodes.items() if latest.get(endpoint(node.address), n) > n)
    return {*replaced, *overdue, *(n for n, node in nodes.items() if node.weight <= 0)}


def _words(
    current: ClusterMap, live: Mapping[int, AliveRecord], view: View, accepted: AcceptedLoss | None
) -> dict[tuple[int, int], int]:
    """Return (pool, pg) -> the node whose copy becomes authoritative, for valid accepted losses."""
    words = {}
    for (pool, pg), (node, run) in (accepted.chosen() if accepted else {}).items():
        groups = current.pools.get(pool, ())
        if (
            accepted is not None
            and 0 <= pg < len(groups)
            and groups[pg].changed <= accepted.epoch
            and _still_waits(current, pool, pg, view)
            and node in live
            and live[node].incarnation == run
        ):
            words[pool, pg] = node
    return words


def _still_waits(current: ClusterMap, pool: int, pg: int, view: View) -> bool:
    if view.live.isdisjoint(current.pools[pool][pg].sync):
        return True
    # A last member that is returning just now may have more than the operator has seen.
    lacking = awaited(current, pool, pg)
    return bool(lacking) and lacking & view.live <= view.same & view.behind


def _with_activity(nodes: Mapping[int, Node], pools: Mapping[int, Groups]) -> dict[int, Node]:
    busy = {n for groups in pools.values() for group in groups for n in group.joining}
    return {
        n: replace(node, state=NodeState.RECOVERING)
        if n in busy and node.state is NodeState.ACTIVE
        else node
        for n, node in nodes.items()
    }


def leaves_doubtful(current: ClusterMap, gone: Collection[int], doubtful: Collection[int]) -> bool:
    """Return whether voting out `gone` would leave some group with only doubtful `sync` members.

    If those turn out to be gone too, they would count as the last complete copies (I8), although a
    node voted out now is just as complete, and may be back first.
    """
    leaving = set(gone)
    for groups in current.pools.values() if leaving and doubtful else ():
        for group in groups:
            if leaving.isdisjoint(group.sync):
                continue
            stay = [node for node in group.sync if node not in gone]
            if stay and len(stay) < len(group.sync) and all(node in doubtful for node in stay):
                return True
    return False
