"""Measure 4 KiB requests on large, snapshotted, empty and cold disks, on a cluster of its own.

With one of the --beside options, a second cluster differs in that one respect, and both take turns.
A run in which the hypervisor took the processors away is repeated.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks import postgres
from benchmarks.fio_jobs import Job, evaluate, in_use
from benchmarks.machine_counters import Counters, read_counters
from benchmarks.own_directory import place_for, run_in, say
from benchmarks.workloads import WORKLOADS, Testbed, Workload
from sheepfs.api.units import format_size, parse_count, parse_duration, parse_size
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.service import argument_type

MOST_STEAL = 0.05
ATTEMPTS = 4
REPOSITORY = Path(__file__).parents[2]
PGBENCH = Workload("pgbench", f"pgbench, {postgres.CLIENTS} clients", Testbed.database, "")
"""Not a job of fio: its requests are transactions. It runs only if --only names it."""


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
    # For a commit, the wait is in the fsync.
    sync_ms = report["sync"]["lat_ns"].get("percentile", {}).get("99.000000", 0) / 1e6
    return _per_request(result.value, max(result.p99_ms, sync_ms), counted, requests)


def run_pgbench(workload: Workload, testbed: Testbed, runtime_s: float) -> Run:
    """Make a new database, and run pgbench on it."""
    programs, disk = postgres.find_programs(), workload.disks(testbed)
    assert programs is not None
    assert isinstance(disk, Path)
    with postgres.serve(programs, disk) as server:
        os.sync()
        before = read_counters(testbed.directory)
        rate, latencies_ms = server.pgbench(math.ceil(runtime_s))
        os.sync()
        counted = read_counters(testbed.directory).since(before)
    os.truncate(disk, 0)
    transactions = len(latencies_ms)
    return _per_request(rate, latencies_ms[transactions * 99 // 100], counted, transactions)


def _per_request(rate: float, p99_ms: float, counted: Counters, requests: int) -> Run:
    return Run(
        rate,
        p99_ms,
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
    testbeds = [
        Testbed(directory / "ours", arguments.size, arguments.spread, None, arguments.encrypted)
    ]
    if beside := _name_of_other(arguments):
        testbeds.append(_other(arguments, directory))
    rows = []
    with ExitStack() as stack:
        for testbed in testbeds:
            stack.callback(testbed.destroy)
            testbed.start()
        for workload in (*WORKLOADS, PGBENCH):
            if workload.name in arguments.only:
                say(workload.title)
                job = run_pgbench if workload is PGBENCH else run_once
                runs = [partial(job, workload, one, arguments.runtime) for one in testbeds]
                turns = [[undisturbed(run) for run in runs] for _ in range(arguments.turns)]
                rows.append(summary(workload, turns))
                say(_progress(rows[-1], beside))
        peaks = [testbed.peak_mib() for testbed in testbeds]
    settings = {name: getattr(arguments, name) for name in ("size", "spread", "encrypted")}
    return {"beside": beside, **settings, "jobs": rows, "peak_mib": peaks}


def _progress(row: dict[str, Any], beside: str | None) -> str:
    """Return one job's result, so that an interrupted benchmark is not in vain."""
    ratio = f", {median(row['ratios']):.2f} times {beside}" if beside else ""
    return f"  {row['rate']:,.0f} a second{ratio}"


def _name_of_other(arguments: argparse.Namespace) -> str | None:
    if arguments.beside_spread:
        return format_size(arguments.beside_spread)
    if arguments.beside_plain:
        return "plain"
    return "twins" if arguments.beside_twins else arguments.beside


def _other(arguments: argparse.Namespace, directory: Path) -> Testbed:
    testbed = Testbed(
        directory / "beside",
        arguments.size,
        arguments.beside_spread or arguments.spread,
        _unpack(arguments.beside, directory / "source") if arguments.beside else None,
        arguments.encrypted and not arguments.beside_plain,
    )
    if arguments.beside_twins:
        testbed.env["SHEEPFS_KERNELS"] = "0"
    return testbed


def _unpack(commit: str, directory: Path) -> Path:
    directory.mkdir()
    git = ["git", "-C", str(REPOSITORY), "archive", "--end-of-options", commit]
    tree = subprocess.run([*git, "sheepfs", "storaged"], check=True, stdout=subprocess.PIPE).stdout
    subprocess.run(["tar", "-xC", str(directory)], input=tree, check=True)
    if (directory / "sheepfs/kernels").exists():
        build = [sys.executable, "-E", "-m", "sheepfs.kernels.build"]
        subprocess.run(build, cwd=directory, check=True)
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
    daemon, mount = (
        " / ".join(f"{peaks[kind]:.0f}" for peaks in results["peak_mib"])
        for kind in ("daemon", "mount")
    )
    text += f"\n\nPeak memory: {daemon} MiB in a daemon, {mount} MiB in a mount."
    if any(row["disturbed"] for row in results["jobs"]):
        text += (
            f"\n\n~ In all {ATTEMPTS} attempts at a run the hypervisor took over {MOST_STEAL:.0%}."
        )
    return text


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(prog="tools/bench workloads", description=__doc__)
    add, names = parser.add_argument, [workload.name for workload in WORKLOADS]
    size = argument_type(lambda text: parse_size(text, "size", OBJECT_SIZE))
    turns = argument_type(lambda text: parse_count(text, "turns", 1, 1000))
    runtime = argument_type(lambda text: max(parse_duration(text, "runtime", "s"), 0.01))
    beside = parser.add_mutually_exclusive_group().add_argument
    beside("--beside", metavar="COMMIT", help="measure this commit, too, and tell the ratio")
    beside("--beside-spread", type=size, metavar="SIZE", help="compare with another --spread")
    beside("--beside-twins", action="store_true", help="compare with the kernels' Python twins")
    beside("--beside-plain", action="store_true", help="compare --encrypted with no encryption")
    add("--encrypted", action="store_true", help="encrypt all traffic, as between hosts")
    add(
        "--only",
        nargs="+",
        choices=[*names, PGBENCH.name],
        default=names,
        metavar="JOB",
        help=f"of: {', '.join(names)}; and pgbench, which runs only if it is named, needs root,"
        " and installs Debian's postgresql",
    )
    add("--turns", type=turns, default="5", metavar="N", help="runs of each job (default 5)")
    add("--runtime", type=runtime, default="3", metavar="S", help="seconds per run (default 3)")
    add("--size", type=size, default="512M", help="of a full disk (default 512M)")
    add("--spread", type=size, default="64G", help="of the large, thin disk (default 64G)")
    add("--directory", help="for the clusters' data (default: the temporary one)")
    add("--json", action="store_true", help="print JSON instead of a table")
    return parser


def main() -> int:
    """Entry point."""
    parser = build_parser()
    arguments = parser.parse_args()
    if arguments.beside_plain and not arguments.encrypted:
        parser.error("--beside-plain needs --encrypted")
    if PGBENCH.name in arguments.only and not postgres.find_programs():
        parser.error(f"pgbench cannot run: {postgres.NEEDS}")
    spreads = [arguments.spread]
    if _name_of_other(arguments):
        spreads.append(arguments.beside_spread or arguments.spread)
    needed = sum(3 * (6 * arguments.size + spread // 128) for spread in spreads)
    place = place_for(parser, arguments.directory, needed, "a smaller --size and --spread")
    return run_in(place, partial(measure, arguments), table, arguments.json)
