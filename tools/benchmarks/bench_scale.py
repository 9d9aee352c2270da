"""Measure the control plane of large clusters in the simulation: `tools/bench scale`.

It counts messages, bytes and processor time while a cluster idles, a disk is opened, a node joins
and one dies. From 100 nodes on, ten times the nodes may double an ordinary node's messages; those
of the leader and of etcd may grow as the leader's followers do. It also times a health check, which
may grow in proportion to the cluster. Exit code 1: something grows faster.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks import health_cost

TESTS = Path(__file__).parents[2] / "tests"
NODES = range(4, 4097)
JUDGED_FROM = 100
"""In a smaller cluster, a node may have fewer peers than it would watch."""

Size = dict[str, Any]
"""What tests/sim/scale has measured with one number of nodes."""


@dataclass(frozen=True)
class Growth:
    """The factors from one size to the next. `limit` is for messages; `ok` is None if unjudged."""

    nodes: tuple[int, int]
    event: str
    role: str
    messages: float
    bytes: float
    cpu: float
    limit: float
    ok: bool | None


def measure(nodes: int, idle_s: int) -> Size:
    """Simulate one size in a process of its own. Raises CalledProcessError."""
    return dict(_run("sim.scale", nodes, idle_s))


def measure_health(nodes: int) -> list[health_cost.Cost]:
    """Time a health check at one size. Raises CalledProcessError."""
    return list(_run("sim.scale.health", nodes))


def _run(module: str, *numbers: int) -> Any:
    argv = [sys.executable, "-m", module, *map(str, numbers)]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    return json.loads(subprocess.check_output(argv, cwd=TESTS, env=environment))


def growths(sizes: Sequence[Size]) -> Iterator[Growth]:
    """Compare each size with the next, over equal times."""
    for small, large in pairwise(sizes):
        few, many = small["nodes"], large["nodes"]
        linear = (many - 1) / (few - 1)
        limits = {"node": 2 ** math.log10(many / few), "leader": linear, "etcd": linear}
        for event in small["events"]:
            seconds = max(size["events"][event]["seconds"] for size in (small, large))
            for role, limit in limits.items():
                old, new = (_during(seconds, size, event, role) for size in (small, large))
                messages, size, cpu = (b / max(a, 1e-6) for a, b in zip(old, new, strict=True))
                ok = messages <= limit if few >= JUDGED_FROM else None
                yield Growth((few, many), event, role, messages, size, cpu, limit, ok)


def _during(seconds: float, size: Size, name: str, role: str) -> list[float]:
    """Return the costs of an event, and of idling for the rest of `seconds`."""
    event, idle = size["events"][name], size["events"]["idle"]
    rest = (seconds - event["seconds"]) / idle["seconds"]
    keys = "messages", "bytes", "cpu_s"
    return [event["costs"][role][key] + rest * idle["costs"][role][key] for key in keys]


def cost_table(size: Size) -> str:
    """Return the costs of one size as a Markdown table."""
    lines = [
        f"{size['nodes']:,} nodes, {size['groups']:,} groups (simulated in"
        f" {size['run_cpu_s']:.0f} s and {size['run_memory_bytes'] >> 20:,} MiB)\n",
        "| event | s | epochs | who | messages | KiB | processor ms | most messages |",
        "| --- " * 8 + "|",
    ]
    for name, event in size["events"].items():
        for role, cost in event["costs"].items():
            cpu = "" if cost["cpu_s"] is None else f"{cost['cpu_s'] * 1000:,.0f}"
            kinds = ", ".join(f"{kind} {n:,.0f}" for kind, n in list(cost["kinds"].items())[:3])
            lines.append(
                f"| {name} | {event['seconds']:g} | {event['epochs']} | {role} |"
                f" {cost['messages']:,.0f} | {cost['bytes'] / 1024:,.0f} | {cpu} | {kinds} |"
            )
    return "\n".join(lines)


def growth_table(rows: Sequence[Growth]) -> str:
    """Return the factors as a Markdown table."""
    verdicts = {True: "ok", False: "OVER", None: "not judged"}
    lines = [
        "| growth | event | who | messages | limit | verdict | bytes | processor |",
        "| --- " * 8 + "|",
    ]
    lines += [
        f"| {g.nodes[0]:,} to {g.nodes[1]:,} | {g.event} | {g.role} | {g.messages:.2f} |"
        f" {g.limit:.2f} | {verdicts[g.ok]} | {g.bytes:.1f} | {g.cpu:.1f} |"
        for g in rows
    ]
    return "\n".join(lines)


def _counts(text: str) -> list[int]:
    words = text.split(",")
    if not all(word.isdecimal() and int(word) in NODES for word in words):
        raise argparse.ArgumentTypeError(f"give numbers from {NODES[0]} to {NODES[-1]}, as 10,100")
    return sorted(set(map(int, words)))


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench scale", description=__doc__)
    parser.add_argument(
        "--nodes", type=_counts, default="10,100,1000", metavar="N,...", help="(%(default)s)"
    )
    parser.add_argument("--idle", type=int, default=10, metavar="S", help="seconds of idling (10)")
    parser.add_argument("--json", action="store_true", help="print JSON, with all kinds of message")
    parser.add_argument(
        "--health", action="store_true", help="only the health check, which is quick"
    )
    arguments = parser.parse_args()
    if arguments.idle < 1:
        parser.error("--idle must be at least 1")
    sizes, checks = [], []
    for nodes in arguments.nodes:
        try:
            checks += measure_health(nodes)
            if arguments.health:
                continue
            sizes.append(measure(nodes, arguments.idle))
        except subprocess.CalledProcessError as error:
            print(f"bench: {nodes} nodes failed (exit {error.returncode})", file=sys.stderr)
            return 1
        except KeyboardInterrupt:
            return 130
        if not arguments.json:
            print(cost_table(sizes[-1]), end="\n\n", flush=True)
    rows, checks = list(growths(sizes)), list(health_cost.judged(checks))
    if arguments.json:
        print(
            json.dumps({"sizes": sizes, "growth": [*map(asdict, rows)], "health": checks}, indent=1)
        )
    else:
        if rows:
            print(growth_table(rows), end="\n\n")
        print(health_cost.table(checks))
    return int(any(row.ok is False for row in rows) or any(c["ok"] is False for c in checks))
