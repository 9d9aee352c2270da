"""Checks of damaged and lost data, and of the scrubbing that finds it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from sheepfs.admin.base.finding import Finding, finding, some
from sheepfs.admin.base.text import moment
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.runtime.units import format_duration

NAMED_NODES = 8
SEE_DAMAGE = "see which disks and snapshots are damaged: sheepctl cluster damage"


def check_damage(facts: Facts) -> Iterator[Finding]:
    """Count the damage that is not repaired."""
    reports = facts.answers.values()
    # Older daemons report only the two counters.
    older = (r.corrupt_blocks - r.repaired_blocks for r in reports if r.unrepaired_blocks is None)
    if count := max(0, sum(older)) + sum(report.unrepaired_blocks or 0 for report in reports):
        text = f"{count} corrupt blocks were found and not repaired yet"
        yield finding("blocks-corrupt", "", text, SEE_DAMAGE, amounts={"blocks": count})
    if count := sum(report.scrub.get("unrepairable") or 0 for report in reports):
        text = f"{count} damaged or differing copies cannot be repaired: sheepctl scrub status"
        yield finding("replicas-unrepairable", "", text, SEE_DAMAGE, amounts={"replicas": count})


def check_scrubs(facts: Facts) -> Iterator[Finding]:
    """Name each kind of pass that is late, on however many nodes."""
    for kind in ("deep", "light"):
        late = {
            node: late_s
            for node, report in facts.answers.items()
            if (late_s := report.scrub.get("passes", {}).get(kind, {}).get("late_s"))
        }
        if late:
            nodes = some((f"node {node}" for node in late), NAMED_NODES)
            most = format_duration(max(late.values()))
            text = f"the {kind} scrub is late: by up to {most} on {nodes}"
            yield finding("scrub-late", kind, text, _hasten(facts.answers[min(late)].scrub))


def _hasten(scrub: Mapping[str, Any]) -> str:
    if not scrub.get("enabled"):
        return "it is paused: sheepctl scrub resume"
    if not scrub.get("auto_rate"):
        return "its rate is limited: sheepctl scrub set --rate auto"
    return "see sheepctl scrub status"


def check_losses(facts: Facts) -> Iterator[Finding]:
    """Remind of accepted losses. They make no data less safe, so they are only advice."""
    for loss in facts.losses:
        text = f"a loss was accepted on {moment(loss.accepted)}"
        remedy = "see sheepctl cluster damage"
        if loss.protects_any(facts.map):
            remedy += ". Until you dismiss it there, the older data of those disks is not freed"
        yield finding("loss-accepted", "", text, remedy)
        if back := ", ".join(map(str, sorted(loss.nodes & facts.up))):
            remedy = (
                "sheepctl cluster check offers the data that can still be restored. If the node"
                " lacks room, sheepctl cluster damage --dismiss deletes that data"
            )
            yield finding("lost-node-back", "", f"node {back} is back after that loss", remedy)
