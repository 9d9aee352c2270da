"""The part of `tools/bench scale` that judges how the cost of a health check grows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

MOST_GROWTH = {"calls": 1.1, "cpu_s": 2.0}
"""Of the cost for each node. Calls repeat exactly; time also suffers from caches and other work."""

Cost = dict[str, Any]
"""What tests/sim/scale/health.py has measured with one size and state."""


def judged(costs: Sequence[Cost]) -> Iterator[Cost]:
    """Add `ok`: whether a cost has grown at most linearly from the size before, if there is one."""
    last: dict[str, Cost] = {}
    for cost in costs:
        ok = None
        if small := last.get(cost["state"]):
            linear = cost["nodes"] / small["nodes"]
            ok = all(cost[key] <= most * linear * small[key] for key, most in MOST_GROWTH.items())
        last[cost["state"]] = cost
        yield cost | {"ok": ok}


def table(costs: Sequence[Cost]) -> str:
    """Return judged costs as a Markdown table."""
    verdicts = {True: "at most linear", False: "OVER", None: ""}
    lines = [
        "| health check | nodes | disks | findings | processor ms | calls for each node | growth |",
        "| --- " * 7 + "|",
    ]
    lines += [
        f"| {c['state']} | {c['nodes']:,} | {c['disks']:,} | {c['findings']:,} |"
        f" {c['cpu_s'] * 1000:,.0f} | {c['calls'] // c['nodes']:,} | {verdicts[c['ok']]} |"
        for c in sorted(costs, key=lambda cost: cost["state"])
    ]
    return "\n".join(lines)
