"""Measure idle processor time and peak memory, on a cluster of its own: `tools/bench footprint`.

It takes about four minutes.
"""

from __future__ import annotations

import argparse
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.fio_jobs import JOBS, MIB, command, in_use, lay_out
from benchmarks.machine_counters import peak_mib, processor_s
from benchmarks.own_directory import place_for, run_in, say
from sheepctl.quickstart.local_cluster import LocalCluster

DISKS = 20
SIZE_BYTES = 1024 * MIB
IDLE_S = 30.0
RUNTIME_S = 5.0
DEPTHS = (32, 256)
Figures = dict[str, float]
"""Program -> value."""


def _idle_percent(pids: dict[str, int]) -> Figures:
    time.sleep(IDLE_S / 2)  # Until what was written is flushed and counted.
    before = {name: processor_s(pid) for name, pid in pids.items()}
    time.sleep(IDLE_S)
    return {name: 100 * (processor_s(pid) - before[name]) / IDLE_S for name, pid in pids.items()}


def _peak_mib(pids: dict[str, int]) -> Figures:
    return {name: peak_mib(pid) for name, pid in pids.items()}


def measure(directory: Path) -> dict[str, Any]:
    """Return situation -> `Figures`."""
    cluster, mount = LocalCluster(directory / "data", 3), directory / "mnt"
    disks = [mount / f"vm{number}.raw" for number in range(DISKS)]
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        cluster.mount(mount)
        pids = {process.name: pid for process in cluster.processes() if (pid := process.pid)}
        say("idle")
        results = {"idle, % of a core": _idle_percent(pids)}
        for disk in disks:
            disk.write_bytes(b"data")
            stack.enter_context(in_use(disk))
        results[f"idle, {DISKS} disks held, % of a core"] = _idle_percent(pids)
        results["peak MiB so far"] = _peak_mib(pids)
        disk = mount / "load.raw"
        lay_out(disk, SIZE_BYTES)
        stack.enter_context(in_use(disk))
        for depth in DEPTHS:
            say(f"all jobs at depth {depth}")
            for job in JOBS:
                fio = [*command(job, disk, SIZE_BYTES, RUNTIME_S), f"--iodepth={depth}"]
                subprocess.run(fio, check=True, stdout=subprocess.DEVNULL)
            results[f"peak MiB after all jobs at depth {depth}"] = _peak_mib(pids)
    return results


def table(results: dict[str, Any]) -> str:
    """Return the results as a Markdown table."""
    names = list(next(iter(results.values())))
    rows = [["", *names], ["---"] * (1 + len(names))]
    for title, figures in results.items():
        rows.append([title, *(f"{v:.2f}" if v < 10 else f"{v:.0f}" for v in figures.values())])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench footprint", description=__doc__)
    parser.add_argument("--directory", help="for the cluster's data (default: the temporary one)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    place = place_for(parser, arguments.directory, 5 * SIZE_BYTES, "make room")
    return run_in(place, measure, table, arguments.json)
