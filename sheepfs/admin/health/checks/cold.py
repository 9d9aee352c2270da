"""Checks of cold data. Packing, a move between running nodes, and a repeated census are normal."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace

from sheepfs.admin.base.finding import Finding, finding, some
from sheepfs.admin.health.checks.damage import SEE_DAMAGE
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.admin.nodes.shard_gaps import ShardGaps
from sheepfs.core.device_classes import candidates
from sheepfs.core.node_status import (
    awaited_by_removal,
)
from sheepfs.core.stripe_layouts import shortfall

NAMED_VDIS = 3
_REMEDIES = {
    "packs-lost": SEE_DAMAGE,
    "packs-unreadable": "start the nodes that are down; for one that never comes back:"
    " sheepctl node remove NODE --accept-loss",
}


def check_cold(facts: Facts) -> Iterator[Finding]:
    """Say what is wrong with cold data."""
    gaps = ShardGaps.of(facts.answers)
    slots = (s for pool in facts.map.cold.values() for stripe in pool.stripes for s in stripe.slots)
    rebuilding = {str(slot.node) for slot in slots if not slot.is_filled}
    for code, subject, text in (*gaps.unreadable(), *gaps.weakened()):
        found = finding(
            code, subject, text, _REMEDIES.get(code, ""), amounts=_amounts(gaps, code, subject)
        )
        # A node that takes over another's slots lacks their shards as a matter of course.
        yield replace(found, follows=True) if subject in rebuilding else found
    for number in sorted(facts.map.cold):
        yield from _stripes(facts, number)
    yield from _removal(facts)
    yield from _policies(facts)
    yield from _strays(facts)


def _amounts(gaps: ShardGaps, code: str, subject: str) -> dict[str, int]:
    if code == "shards-missing":
        return {"shards": sum(nodes.get(int(subject)) or 0 for nodes in gaps.missing.values())}
    return {
        "packs-lost": {"packs": gaps.lost_packs},
        "packs-unreadable": {"packs": gaps.waiting.total()},
        "shards-damaged": {"shards": gaps.damaged},
    }.get(code, {})


def _stripes(facts: Facts, number: int) -> Iterator[Finding]:
    pool, up = facts.map.cold[number], facts.up
    name = facts.cold.names.get(number, str(number))
    # A stripe that never had nodes has no data.
    used = [stripe for stripe in pool.stripes if stripe.changed]
    counted = [(sum(slot.holder in up for slot in each.slots), each) for each in used]
    unreadable = [each for count, each in counted if count < pool.code.data]
    degraded = [each for count, each in counted if pool.code.data <= count < pool.code.shards]
    of_all = f"of {len(pool.stripes)} stripes of the cold pool {name}"
    if unreadable:
        absent = {slot.holder for each in unreadable for slot in each.slots} - up
        known = absent & facts.map.nodes.keys()
        why = f"they wait for {_nodes(filter(None, known))}" if known else "their nodes are gone"
        text = f"{len(unreadable)} {of_all} cannot be read: {why}"
        remedy = f"if those nodes of {name} never come back: sheepctl cluster recover"
        yield finding(
            "stripes-unreadable", name, text, remedy, amounts={"stripes": len(unreadable)}
        )
    if degraded:
        rebuilt = sum(
            any(slot.holder not in up and slot.node in up for slot in each.slots)
            for each in degraded
        )
        text = f"{len(degraded)} {of_all} have fewer shards than they should"
        text += f"; {rebuilt} are being rebuilt" if rebuilt else ""
        yield finding("stripes-degraded", name, text)
    # The slot of a node that is merely down is not empty, so a restart gets no such advice.
    if any(slot.node is None for stripe in pool.stripes for slot in stripe.slots) and (
        why := shortfall(pool.code, candidates(facts.map, facts.map.cold_class(number)))
    ):
        yield finding("cold-pool-too-small", name, f"the cold pool {name} has too few nodes: {why}")


def _removal(facts: Facts) -> Iterator[Finding]:
    # A daemon tells of its last attempt, which may be older than the node's return.
    down = facts.map.nodes.keys() - facts.up
    for node in sorted(awaited_by_removal(facts.answers, down)):
        text = f"removal of unused packs waits for node {node}"
        remedy = "start it, or remove it if it never comes back"
        yield finding("pack-removal-waits", node, text, remedy)


def _policies(facts: Facts) -> Iterator[Finding]:
    settings = facts.cold
    vdis: dict[tuple[str, str], list[str]] = defaultdict(list)
    for use in settings.policies:
        pool, name = facts.map.cold.get(use.pool), settings.names.get(use.pool)
        if name is None:
            why = f"name the cold pool {use.pool}, which does not exist"
            vdis[why, str(use.pool)].append(use.vdi)
        elif pool and use.copies <= pool.code.parity:
            why = f"cannot apply, as {name} needs more than {pool.code.parity} copies"
            vdis[why, name].append(use.vdi)
    for (why, subject), names in sorted(vdis.items()):
        text = f"cold policies {why}: {some(sorted(names), NAMED_VDIS)}"
        yield finding("cold-policy-unusable", subject, text, "change them with sheepctl vdi cold")
    if settings.default_pool and settings.default_pool not in settings.names:
        text = f"the default cold pool {settings.default_pool} does not exist"
        yield finding("cold-default-missing", "", text, "sheepctl cold default")


def _strays(facts: Facts) -> Iterator[Finding]:
    nodes: dict[int, list[int]] = defaultdict(list)
    for node, report in facts.answers.items():
        for pool in set(report.stray_pools or ()) - facts.map.cold.keys():
            nodes[pool].append(node)
    for pool, holders in sorted(nodes.items()):
        text = (
            f"the cluster map lacks the cold pool {pool}: its shards on {_nodes(holders)} cannot be"
            " read"
        )
        yield finding(
            "cold-pool-unknown", pool, text, "import newer metadata, or use sheepctl rescue"
        )


def _nodes(nodes: Iterable[int]) -> str:
    found = sorted(nodes)
    return f"node{'s' * (len(found) > 1)} {', '.join(map(str, found))}"
