"""What cold pools add to the cluster's health. Pure.

Always holds: packing, a move between running nodes, and a census that is repeated are no reasons.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from sheepfs.api.analysis.shard_gaps import ShardGaps
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.device_classes import candidates
from sheepfs.core.stripe_layouts import shortfall

NAMED_VDIS = 3
_AWAITED = re.compile(r"node (\d+) may still use them")
"""The one wait of a census that does not end by itself (storaged/cold/census.py)."""

Answers = Mapping[int, Mapping[str, Any]]
"""Node -> its STATUS."""


class PolicyUse(NamedTuple):
    """A VDI whose own policy names a pool."""

    vdi: str
    copies: int
    pool: int


@dataclass(frozen=True, slots=True)
class ColdSettings:
    """What etcd says about cold data. `names`: of the pools, by id; `default_pool`: 0 if none."""

    names: Mapping[int, str] = field(default_factory=dict)
    policies: Sequence[PolicyUse] = ()
    default_pool: int = 0


class ColdHealth(NamedTuple):
    """Lines for the verdicts `down` and `degraded`, and advice."""

    down: list[str]
    reasons: list[str]
    advice: list[str]


def cold_health(cluster_map: ClusterMap, answers: Answers, settings: ColdSettings) -> ColdHealth:
    """Return what is wrong with cold data."""
    found = ColdHealth([], [], [])
    parts = [answer.get("packing") or {} for answer in answers.values()]
    gaps = ShardGaps.of(answers)
    found.down.extend(gaps.outages())
    if gaps.lost_packs:
        found.advice.append("see which disks and snapshots are damaged: sheepctl cluster damage")
    if gaps.waiting:
        found.advice.append(
            "start the nodes that are down; for one that never comes back:"
            " sheepctl node remove NODE --accept-loss"
        )
    for number in sorted(cluster_map.cold):
        _judge_pool(cluster_map, number, settings.names.get(number, str(number)), found)
    found.reasons.extend(gaps.weaknesses())
    found.reasons.extend(_removal_reasons(cluster_map, parts))
    found.reasons.extend(_policy_reasons(cluster_map, settings))
    found.reasons.extend(_stray_reasons(cluster_map, answers))
    return found


def _judge_pool(cluster_map: ClusterMap, number: int, name: str, found: ColdHealth) -> None:
    pool, up = cluster_map.cold[number], _up(cluster_map)
    # A stripe that never had nodes has no data.
    used = [stripe for stripe in pool.stripes if stripe.changed]
    counted = [(sum(slot.holder in up for slot in each.slots), each) for each in used]
    unreadable = [each for count, each in counted if count < pool.code.data]
    degraded = [each for count, each in counted if pool.code.data <= count < pool.code.shards]
    of_all = f"of {len(pool.stripes)} stripes of the cold pool {name}"
    if unreadable:
        absent = {slot.holder for each in unreadable for slot in each.slots} - up
        known = absent & cluster_map.nodes.keys()
        why = f"they wait for {_nodes(filter(None, known))}" if known else "their nodes are gone"
        found.down.append(f"{len(unreadable)} {of_all} cannot be read: {why}")
        found.advice.append(f"if those nodes of {name} never come back: sheepctl cluster recover")
    if degraded:
        rebuilt = sum(
            any(slot.holder not in up and slot.node in up for slot in each.slots)
            for each in degraded
        )
        found.reasons.append(
            f"{len(degraded)} {of_all} have fewer shards than they should"
            + (f"; {rebuilt} are being rebuilt" if rebuilt else "")
        )
    # The slot of a node that is merely down is not empty, so a restart gets no such advice.
    if any(slot.node is None for stripe in pool.stripes for slot in stripe.slots) and (
        why := shortfall(pool.code, candidates(cluster_map, cluster_map.cold_class(number)))
    ):
        found.advice.append(f"the cold pool {name} has too few nodes: {why}")


def _removal_reasons(cluster_map: ClusterMap, parts: Iterable[Mapping[str, Any]]) -> list[str]:
    waits = (str(why) for part in parts for why in part.get("removal_waits") or ())
    awaited = {int(node) for why in waits for node in _AWAITED.findall(why)}
    # A daemon tells of its last attempt, which may be older than the node's return.
    return [
        f"removal of unused packs waits for node {node}: start it, or remove it if it never comes"
        " back"
        for node in sorted((awaited & cluster_map.nodes.keys()) - _up(cluster_map))
    ]


def _policy_reasons(cluster_map: ClusterMap, settings: ColdSettings) -> list[str]:
    vdis: dict[str, list[str]] = defaultdict(list)
    for use in settings.policies:
        pool, name = cluster_map.cold.get(use.pool), settings.names.get(use.pool)
        if name is None:
            vdis[f"name the cold pool {use.pool}, which does not exist"].append(use.vdi)
        elif pool and use.copies <= pool.code.parity:
            why = f"cannot apply, as {name} needs more than {pool.code.parity} copies"
            vdis[why].append(use.vdi)
    reasons = [
        f"cold policies {why}: {_some(names)}; change them with sheepctl vdi cold"
        for why, names in sorted(vdis.items())
    ]
    if settings.default_pool and settings.default_pool not in settings.names:
        reasons.append(
            f"the default cold pool {settings.default_pool} does not exist: sheepctl cold default"
        )
    return reasons


def _stray_reasons(cluster_map: ClusterMap, answers: Answers) -> list[str]:
    nodes: dict[int, list[int]] = defaultdict(list)
    for node, answer in answers.items():
        for pool in set(answer.get("stray_pools") or ()) - cluster_map.cold.keys():
            nodes[pool].append(node)
    return [
        f"the cluster map lacks the cold pool {pool}: its shards on {_nodes(holders)} cannot be"
        " read; import newer metadata, or use sheepctl rescue"
        for pool, holders in sorted(nodes.items())
    ]


def _up(cluster_map: ClusterMap) -> set[int]:
    return {node.id for node in cluster_map.nodes.values() if node.state is not NodeState.DOWN}


def _nodes(nodes: Iterable[int]) -> str:
    found = sorted(nodes)
    return f"node{'s' * (len(found) > 1)} {', '.join(map(str, found))}"


def _some(names: Sequence[str]) -> str:
    more = len(names) - NAMED_VDIS
    return ", ".join(sorted(names)[:NAMED_VDIS]) + (f" and {more} more" if more > 0 else "")
