"""Compare the cost of operations among few and many disks: `tools/bench catalog`.

It uses real etcd, daemons and a mount; the disks are empty. It takes about six minutes.
Among the many disks, it also measures the copying of the metadata to a host's three drives.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import trio

import sheepfs
from benchmarks import copy_costs, many_records
from benchmarks.machine_counters import peak_mib, processor_s
from benchmarks.own_directory import place_for, run_in, say
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepfs.core.keys import Keys
from sheepfs.metadata.etcd import Etcd

SIZES = (500, 5000)
SNAPSHOTS = 24
PATIENCE_S = 300.0
COPIES = "copies of the metadata"


async def _fill(cluster: LocalCluster, disks: int, as_clones: bool) -> None:
    async with Etcd(cluster.etcd_address) as store:
        await many_records.fill(store, Keys(cluster.cluster), 3, disks, SNAPSHOTS, as_clones)


async def _reclaimed(cluster: LocalCluster) -> None:
    requests = Keys(cluster.cluster).reclaim
    with trio.fail_after(PATIENCE_S):
        async with Etcd(cluster.etcd_address) as store, store.watch(requests) as hints:
            while (await store.list(requests))[0]:
                await hints.receive()


def _cost(
    pids: dict[str, list[int]], work: Callable[[int], object], count: int
) -> dict[str, float]:
    """Return the milliseconds of one operation: elapsed, and of each program's processor time."""

    def clocks() -> dict[str, float]:
        used = {name: sum(map(processor_s, some)) for name, some in pids.items()}
        return {"elapsed": time.monotonic(), "client": sum(os.times()[:4]), **used}

    before = clocks()
    for number in range(count):
        work(number)
    return {name: 1000 * (now - before[name]) / count for name, now in clocks().items()}


def _among(directory: Path, disks: int, as_clones: bool) -> dict[str, dict[str, float]]:
    cluster, mount = LocalCluster(directory / "data", 3), directory / "mnt"
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        client = stack.enter_context(sheepfs.connect(cluster.etcd_address))
        cluster.sheepctl("vdi", "create", "first", "1G")
        say(f"{disks} disks")
        trio.run(_fill, cluster, disks, as_clones)
        cluster.mount(mount)
        kinds = {"mount": [*cluster.mounts.values()], "daemons": [*cluster.nodes.values()]}
        kinds["etcd"] = [cluster.etcd]
        pids = {name: [each.pid for each in some if each.pid] for name, some in kinds.items()}

        def use(number: int) -> None:
            with (mount / f"many{number}.raw").open("r+b", buffering=0) as file:
                file.write(b"data")

        def delete(number: int) -> None:
            client.delete_snapshot(f"many{number}@day1.raw", now=True)
            trio.run(_reclaimed, cluster)

        def rotate(number: int) -> None:
            client.vdi(f"many{number}.raw").snapshot("hourly")
            client.delete_snapshot(f"many{number}@day2.raw", now=True)

        steps: dict[str, tuple[Callable[[int], object], int]] = {
            "a leader's first reclaim": (lambda _: delete(disks - 1), 1),
            "lookup": (lambda n: (mount / f"many{n}@day2.raw").stat(), min(SIZES)),
            "open, write, close": (use, 60),
            "snapshot": (lambda n: client.vdi(f"many{n}.raw").snapshot("new"), 40),
            "deletion and reclaim": (delete, 40),
            "sheepctl vdi info": (lambda n: cluster.sheepctl("vdi", "info", f"many{n}"), 1),
        }
        results = {title: _cost(pids, *step) for title, step in steps.items()}
        say(f"the leader's peak memory: {max(map(peak_mib, pids['daemons'])):.0f} MiB")
        if disks == max(SIZES):
            say(COPIES)
            results[COPIES] = copy_costs.measure(cluster, directory / "data", disks, rotate)
        return results


def measure(as_clones: bool, directory: Path) -> dict[str, Any]:
    """Return number of disks -> operation -> program -> milliseconds; `COPIES` has other units."""
    return {str(disks): _among(directory / str(disks), disks, as_clones) for disks in SIZES}


def table(results: dict[str, Any]) -> str:
    """Return the results as Markdown tables."""
    few, many = results.values()
    names = list(next(iter(few.values())))
    rows = [[f"ms among {SIZES[1]} : {SIZES[0]} disks", *names], ["---"] * (1 + len(names))]
    for title in few:
        pairs = ((many[title][name], few[title][name]) for name in names)
        cells = (f"{a:.1f} : {b:.1f}" + (f" = {a / b:.1f}" if b else "") for a, b in pairs)
        rows.append([title, *cells])
    copies = [[f"{COPIES} among {SIZES[1]} disks", "measured"], ["---", "---"]]
    copies += [[title, f"{figure:.1f}"] for title, figure in many[COPIES].items()]
    return f"{_markdown(rows)}\n\n{_markdown(copies)}"


def _markdown(rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench catalog", description=__doc__)
    parser.add_argument("--clones", action="store_true", help="all disks are of one family")
    parser.add_argument("--directory", help="for the cluster's data (default: the temporary one)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    place = place_for(parser, arguments.directory, 4 << 30, "make room")
    return run_in(place, partial(measure, arguments.clones), table, arguments.json)
