"""Health's reasons for scrubbing that misses its interval. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sheepfs.units import format_duration

NAMED_NODES = 8


def scrub_reasons(statuses: Mapping[int, Mapping[str, Any]]) -> list[str]:
    """Return a line for each kind of pass that is late, on however many nodes."""
    scrubs = {node: status.get("scrub") or {} for node, status in sorted(statuses.items())}
    reasons = []
    for kind in ("deep", "light"):
        late = {
            node: late_s
            for node, scrub in scrubs.items()
            if (late_s := scrub.get("passes", {}).get(kind, {}).get("late_s"))
        }
        if late:
            nodes = ", ".join(f"node {node}" for node in [*late][:NAMED_NODES])
            more = f" and {len(late) - NAMED_NODES} more" if len(late) > NAMED_NODES else ""
            reasons.append(
                f"the {kind} scrub is late: by up to {format_duration(max(late.values()))} on"
                f" {nodes}{more}; {_remedy(scrubs[min(late)])}"
            )
    return reasons


def _remedy(scrub: Mapping[str, Any]) -> str:
    if not scrub.get("enabled"):
        return "it is paused: sheepctl scrub resume"
    if not scrub.get("auto_rate"):
        return "its rate is limited: sheepctl scrub set --rate auto"
    return "see sheepctl scrub status"
