"""The command `sheepctl top`: load and latency of nodes and VDIs."""

from __future__ import annotations

from argparse import Namespace
from typing import Any

import trio

from sheepctl.output import print_json, print_table
from sheepctl.watch import watch
from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.text import printable
from sheepfs.admin.health.history.traffic import TrafficMonitor
from sheepfs.core.traffic import KINDS

_COLUMNS = (
    *(">READ/s", ">WRITE/s", ">FLUSH/s", ">READ MB/s", ">WRITE MB/s"),
    *(">READ ms", ">99 %", ">WRITE ms", ">99 %", ">FLUSH ms"),
)


def _cells(row: dict[str, Any]) -> tuple[str, ...]:
    read, write, flush = (row[kind] for kind in KINDS)

    def milliseconds(rate: dict[str, float], key: str) -> str:
        return f"{rate[key] * 1000:,.2f}" if rate["per_s"] else "-"

    return (
        *(f"{rate['per_s']:,.0f}" for rate in (read, write, flush)),
        *(f"{rate['bytes_per_s'] / 1e6:,.1f}" for rate in (read, write)),
        *(milliseconds(read, "mean_s"), milliseconds(read, "p99_s")),
        *(milliseconds(write, "mean_s"), milliseconds(write, "p99_s")),
        milliseconds(flush, "mean_s"),
    )


def _print(found: dict[str, Any]) -> None:
    print_table(("NODE", *_COLUMNS), ((row["node"], *_cells(row)) for row in found["nodes"]))
    for node, problem in found["problems"].items():
        print(f"node {node} did not report: {printable(problem)}")
    print()
    busy = [row for row in found["vdis"] if any(_is_busy(row[kind]) for kind in KINDS)]
    print_table(
        ("DISK", *_COLUMNS, "MOUNT"),
        ((row["name"], *_cells(row), _hosts(row["mounts"])) for row in busy),
    )
    idle = len(found["vdis"]) - len(busy)
    if idle:
        print(f"and {idle} without any request")


def _is_busy(rate: dict[str, float]) -> bool:
    return bool(rate["per_s"] or rate["errors_per_s"])


def _hosts(mounts: list[str]) -> str:
    """A mount calls itself `host:pid:directory`."""
    return ", ".join(sorted({mount.partition(":")[0] for mount in mounts}))


async def top(arguments: Namespace) -> int:
    def show(found: dict[str, Any]) -> int:
        if arguments.json:
            print_json(found, in_one_line=not arguments.once)
        else:
            _print(found)
        return 0

    async with open_client(arguments) as client:
        state = TrafficMonitor(client)
        await state.begin()
        await trio.sleep(arguments.interval)
        return await watch(None if arguments.once else arguments.interval, state.look, show)
