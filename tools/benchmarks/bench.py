"""Measure a file with fio (direct I/O, libaio) and print one table: what `tools/bench` runs.

Works on any file: one in the mount, a local one, a block device. The file is overwritten. It is
held meanwhile, as a virtual machine holds its disk: the mount is its writer for all jobs.
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

from benchmarks import bench_beside, debian_limits
from benchmarks.fio_jobs import JOBS, MIB, Result, command, evaluate, in_use, lay_out
from sheepfs.core.errors import UsageError
from sheepfs.runtime.units import parse_size

SUBCOMMANDS = (
    "recovery",
    "growth",
    "catalog",
    "programs",
    "limits",
    "footprint",
    "images",
    "workloads",
    "proxmox",
    "backup",
    "cold",
    "stalls",
    "layouts",
    "scale",
    "neighbours",
    "copying",
    "restarts",
    "vms",
    "large",
)
WITH_DEBIANS_LIMITS = (
    "workloads",
    "neighbours",
    "recovery",
    "copying",
    "cold",
    "restarts",
    "large",
)
"""These measure the traffic between the mounts and nodes of a cluster of their own."""
EPILOG = (
    "`tools/bench recovery` measures recovery, on a cluster of its own, `tools/bench growth` what"
    " very many objects cost, `tools/bench catalog` what very many disks cost,"
    " `tools/bench programs` qemu-img, PostgreSQL and several disks at"
    " once, `tools/bench footprint` idle processor time and peak memory, `tools/bench limits` what"
    " FUSE and the disk allow, `tools/bench images` the memory of an import, `tools/bench"
    " workloads` large, snapshotted and uncached disks, `tools/bench proxmox` how fast Proxmox VE"
    " lists disks, `tools/bench backup` backups beside restic, `tools/bench cold` cold pools"
    " against their targets, `tools/bench stalls` waits under real faults, `tools/bench layouts`"
    " models of store layouts, `tools/bench scale` the control plane of 1,000 simulated nodes,"
    " `tools/bench neighbours` a quiet disk beside a busy one, `tools/bench copying` the"
    " processor time of rebuilds and packing, `tools/bench restarts` the pause of many disks when"
    " their mount restarts, `tools/bench vms` a scheduled backup of many VMs, `tools/bench large`"
    " the life of a large disk: see their --help."
)


def measure(path: Path, size_bytes: int, runtime_s: float, quiet: bool) -> list[Result]:
    """Run all jobs one after the other."""
    lay_out(path, size_bytes)
    results = []
    with in_use(path):
        for number, job in enumerate(JOBS, 1):
            if not quiet:
                title = f"\r{number}/{len(JOBS)} {job.title:<50}"
                print(title, end="", file=sys.stderr, flush=True)
            argv = command(job, path, size_bytes, runtime_s)
            done = subprocess.run(argv, check=True, stdout=subprocess.PIPE, text=True)
            results.append(evaluate(job, done.stdout))
    if not quiet:
        print(f"\r{'':<55}\r", end="", file=sys.stderr)
    return results


def table(results: Sequence[Result]) -> str:
    """Return the results as a Markdown table, ready for docs/reference/performance.md."""
    lines = ["| job | result | mean ms | 99 % ms | max ms |", "| --- | --- | --- | --- | --- |"]
    lines += [
        f"| {r.job} | {r.value:,.0f} {r.unit} | {r.mean_ms:.2f} | {r.p99_ms:.2f} | {r.max_ms:.1f} |"
        for r in results
    ]
    return "\n".join(lines)


def main() -> int:
    """Entry point."""
    if sys.argv[1:] and sys.argv[1] in SUBCOMMANDS:
        if sys.argv[1] in WITH_DEBIANS_LIMITS:
            debian_limits.apply()
        return int(import_module(f"benchmarks.bench_{sys.argv.pop(1)}").main())
    parser = argparse.ArgumentParser(prog="tools/bench", description=__doc__, epilog=EPILOG)
    parser.add_argument("file", type=Path, help="the file to measure; ITS CONTENT IS OVERWRITTEN")
    parser.add_argument(
        "--beside",
        type=Path,
        metavar="OTHER",
        help="measure each job on another file, too, in turn, and tell the share that the first one"
        " reaches; OTHER IS OVERWRITTEN, TOO",
    )
    parser.add_argument(
        "--turns", type=int, default=3, metavar="N", help="with --beside: how often"
    )
    parser.add_argument("--runtime", type=float, default=10, metavar="S", help="seconds per job")
    parser.add_argument("--size", default="1G", help="how much of the file is used (default 1G)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    try:
        size = max(16 * MIB, parse_size(arguments.size))
    except UsageError as error:
        parser.error(str(error))
    if not shutil.which("fio"):
        print("bench: fio is not installed: apt-get install fio", file=sys.stderr)
        return 1
    try:
        if arguments.beside:
            paths = (arguments.file, arguments.beside)
            found = bench_beside.compare(paths, size, arguments.runtime, max(1, arguments.turns))
            rows = bench_beside.as_json(found)
            print(json.dumps(rows, indent=1) if arguments.json else bench_beside.table(found))
            return 0
        results = measure(arguments.file, size, arguments.runtime, arguments.json)
    except subprocess.CalledProcessError as error:
        print(f"bench: {' '.join(error.cmd)} failed (exit {error.returncode})", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print(file=sys.stderr)
        return 130
    if arguments.json:
        keys = Result.__slots__
        print(json.dumps([{key: getattr(r, key) for key in keys} for r in results], indent=1))
    else:
        print(table(results))
    return 0


if __name__ == "__main__":
    # As Ctrl-C does, so that a benchmark's daemons are stopped and its directory is removed.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    sys.exit(main())
