"""Measure 4 KiB requests on large, snapshotted, empty and cold disks, on a cluster of its own.

With --beside, a second cluster runs another commit, and both take turns. A run in which the
hypervisor took the processors away is repeated.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.fio_jobs import Job, evaluate, in_use
from benchmarks.machine_counters import read_counters
from benchmarks.own_directory import place_for, run_in, say
from benchmarks.workloads import WORKLOADS, Testbed, Workload
from sheepfs.api.units import parse_count, parse_duration, parse_size
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.service import argument_type

MOST_STEAL = 0.05
ATTEMPTS = 4
REPOSITORY = Path(__file__).parents[2]


class Run(NamedTuple):
    """One run of a job.

    Attributes:
        rate: reads and writes a second.
        flushes, written_kib: of the device, for each read or write; None if it has no counters.
        steal: the share of the processors' time that the hypervisor took.
    """

    rate: float
    p99_ms: float
    flushes: float | None
    written_kib: float | None
    steal: float


def run_once(workload: Workload, testbed: Testbed, runtime_s: float) -> Run:
    """Prepare the disks, and run fio on them."""
    disks = workload.disks(testbed)
    paths = disks if isinstance(disks, list) else [disks]
    line = [
        *("fio", "--output-format=json", "--group_reporting", "--ioengine=libaio", "--direct=1"),
        *(f"--bs={BLOCK_SIZE}", f"--runtime={1000 * runtime_s:.0f}ms", "--randrepeat=0"),
        *workload.options.split(),
        *(word for path in paths for word in (f"--name={path.stem}", f"--filename={path}")),
    ]
    with ExitStack() as held:
        for path in paths:
            held.enter_context(in_use(path))
            workload.warm_up(path)
        os.sync()
        if workload.is_cold:
            testbed.evict()
        before = read_counters(testbed.directory)
        output = subprocess.run(line, check=True, stdout=subprocess.PIPE, text=True).stdout
    # Both writes that fio left unflushed and the kernel's write-back are part of the cost.
    os.sync()
    counted = read_counters(testbed.directory).since(before)
    report = json.loads(output[output.index("{") :])["jobs"][0]
    requests = report["read"]["total_ios"] + report["write"]["total_ios"]
    result = evaluate(Job(workload.title, ()), output)
    return Run(
        result.value,
        # For a commit, the wait is in the fsync.
        max(
            result.p99_ms, report["sync"]["lat_ns"].get("percentile", {}).get("99.000000", 0) / 1e6
        ),
        None if counted.flushes is None else counted.flushes / requests,
        None if counted.written_bytes is None else counted.written_bytes / 1024 / requests,
        counted.steal,
    )


def undisturbed(run: Callable[[], Run]) -> Run:
    """Return the first run without much steal time, or else the one with the least."""
    runs = [run()]
    while runs[-1].steal > MOST_STEAL and len(runs) < ATTEMPTS:
        say(f"  the hypervisor took {runs[-1].steal:.0%}: once more")
        runs.append(run())
    return min(runs, key=lambda one: one.steal)


def summary(workload: Workload, turns: Sequence[Sequence[Run]]) -> dict[str, Any]:
    """Return medians over the turns; each has our run, and maybe that of the other version."""

    def medians(runs: Sequence[Run]) -> dict[str, float | None]:
        columns = zip(Run._fields, zip(*runs, strict=True), strict=True)
        return {name: None if None in values else median(values) for name, values in columns}

    ours, *other = zip(*turns, strict=True)
    return {
        "name": workload.name,
        "job": workload.title,
        **medians(ours),
        "beside": medians(other[0]) if other else None,
        "ratios": sorted(turn[0].rate / turn[1].rate for turn in turns) if other else [],
        "disturbed": any(run.steal > MOST_STEAL for turn in turns for run in turn),
    }


def measure(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Start the clusters, and run each job in turns."""
    sizes = (arguments.size, arguments.spread)
    testbeds = [Testbed(directory / "ours", *sizes)]
    if arguments.beside:
        source = _unpack(arguments.beside, directory / "source")
        testbeds.append(Testbed(directory / "beside", *sizes, source))
    rows = []
    with ExitStack() as stack:
        for testbed in testbeds:
            stack.callback(testbed.destroy)
            testbed.start()
        for workload in WORKLOADS:
            if not arguments.only or workload.name in arguments.only:
                say(workload.title)
                runs = [partial(run_once, workload, one, arguments.runtime) for one in testbeds]
                turns = [[undisturbed(run) for run in runs] for _ in range(arguments.turns)]
                rows.append(summary(workload, turns))
    return {"beside": arguments.beside, "size": sizes[0], "spread": sizes[1], "jobs": rows}


def _unpack(commit: str, directory: Path) -> Path:
    directory.mkdir()
    git = ["git", "-C", str(REPOSITORY), "archive", "--end-of-options", commit]
    tree = subprocess.run([*git, "sheepfs", "storaged"], check=True, stdout=subprocess.PIPE).stdout
    subprocess.run(["tar", "-xC", str(directory)], input=tree, check=True)
    return directory


def table(results: dict[str, Any]) -> str:
    """Return the results as a Markdown table, ready for docs/performance.md."""
    titles = [
        "job",
        "requests/s",
        "p99 ms",
        "device flushes per request",
        "KiB written per request",
    ]
    titles += [f"× {results['beside']} (lowest, highest)"] if results["beside"] else []  # noqa: RUF001
    lines = [titles, ["---"] * len(titles)]
    for row in results["jobs"]:
        cells = [row["job"] + " ~" * row["disturbed"]]
        for key, form in (
            ("rate", ",.0f"),
            ("p99_ms", ".1f"),
            ("flushes", ".2f"),
            ("written_kib", ".0f"),
        ):
            values = (one[key] for one in (row, row["beside"]) if one)
            cells.append(" / ".join("-" if v is None else format(v, form) for v in values))
        if ratios := row["ratios"]:
            cells.append(f"{median(ratios):.2f} ({ratios[0]:.2f}, {ratios[-1]:.2f})")
        lines.append(cells)
    text = "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
    if any(row["disturbed"] for row in results["jobs"]):
        text += (
            f"\n\n~ In all {ATTEMPTS} attempts at a run the hypervisor took over {MOST_STEAL:.0%}."
        )
    return text


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench workloads", description=__doc__)
    add, names = parser.add_argument, [workload.name for workload in WORKLOADS]
    size = argument_type(lambda text: parse_size(text, "size", OBJECT_SIZE))
    turns = argument_type(lambda text: parse_count(text, "turns", 1, 1000))
    runtime = argument_type(lambda text: max(parse_duration(text, "runtime", "s"), 0.01))
    add("--beside", metavar="COMMIT", help="measure this commit, too, and tell the ratio")
    add("--only", nargs="+", choices=names, metavar="JOB", help=f"of: {', '.join(names)}")
    add("--turns", type=turns, default="5", metavar="N", help="runs of each job (default 5)")
    add("--runtime", type=runtime, default="3", metavar="S", help="seconds per run (default 3)")
    add("--size", type=size, default="512M", help="of a full disk (default 512M)")
    add("--spread", type=size, default="64G", help="of the large, thin disk (default 64G)")
    add("--directory", help="for the clusters' data (default: the temporary one)")
    add("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    needed = 3 * (6 * arguments.size + arguments.spread // 128) * (2 if arguments.beside else 1)
    place = place_for(parser, arguments.directory, needed, "a smaller --size and --spread")
    return run_in(place, partial(measure, arguments), table, arguments.json)
