"""Measure what limits a cluster on this one machine, without sheepfs: `tools/bench limits`.

Each row is a share of a local file, as in `tools/bench --beside`. Small requests are measured on a
FUSE file system that does nothing. Durable writes are measured on three local files at once,
because three copies share the disk.
"""

from __future__ import annotations

import argparse
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.bench_programs import GIB, fill, table
from benchmarks.empty_mount import empty_file
from benchmarks.fio_jobs import JOBS, MIB, Job, command, evaluate, lay_out
from benchmarks.own_directory import place_for, run_in, say

COPIES = 3
SIZE_BYTES = 256 * MIB
RUNTIME_S = 2.0


def rate(job: Job, path: Path) -> float:
    """Run a job and return its result, in the job's unit."""
    output = subprocess.check_output(command(job, path, SIZE_BYTES, RUNTIME_S), text=True)
    return evaluate(job, output).value


def measure(turns: int, directory: Path) -> dict[str, Any]:
    """Return row -> (the limit, the local file's result) for each turn."""
    files = [directory / f"copy{number}.raw" for number in range(COPIES)]
    for file in files:
        lay_out(file, SIZE_BYTES)
    (directory / "mount").mkdir()
    results = {}
    with empty_file(directory / "mount", SIZE_BYTES) as empty, ThreadPoolExecutor(COPIES) as pool:
        for job in JOBS:
            say(job.title)
            on_disk = not {"--rw=write", "--fsync=1"}.isdisjoint(job.options)
            limit, paths = ("three copies", files) if on_disk else ("empty FUSE", [empty])
            results[f"{job.title}: {limit}"] = [
                (fmean(pool.map(partial(rate, job), paths)), rate(job, files[0]))
                for _ in range(turns)
            ]
        say("first fill")
        results["first fill: three copies"] = [
            (min(pool.map(fill, [directory] * COPIES)), fill(directory)) for _ in range(turns)
        ]
    return results


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench limits", description=__doc__)
    parser.add_argument("--directory", help="on the disk to measure (default: the temporary one)")
    parser.add_argument("--turns", type=int, default=3, metavar="N", help="how often (default 3)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    place = place_for(parser, arguments.directory, COPIES * (GIB + SIZE_BYTES), "make room")
    return run_in(place, partial(measure, max(1, arguments.turns)), table, arguments.json)
