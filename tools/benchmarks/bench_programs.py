"""Measure what programs do with disks, in two directories in turn: `tools/bench programs`.

A new disk is filled, an image is converted, PostgreSQL commits, several disks are busy at once.
Each job makes files of its own, 2 GiB at most, and removes them. A job whose program is missing is
left out, and says so; pgbench needs root and Debian's package postgresql.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks import postgres
from benchmarks.fio_jobs import JOBS, MIB, command, in_use, lay_out
from benchmarks.own_directory import place_for, run_in, say

GIB = 1 << 30
RUNTIME_S = 5
Job = Callable[[Path], float]
"""Measures in a directory; more is better."""


def _run(*argv: object, **options: Any) -> str:
    return str(subprocess.check_output([str(word) for word in argv], text=True, **options))


@contextmanager
def _disk(directory: Path, size_bytes: int) -> Iterator[Path]:
    """Yield a new, empty file."""
    with tempfile.NamedTemporaryFile(dir=directory, prefix="bench-", suffix=".raw") as file:
        file.truncate(size_bytes)
        try:
            yield Path(file.name)
        finally:
            file.truncate(0)  # Or the trash would keep the data.


def fill(directory: Path) -> float:
    """Return the MB/s at which a new disk is filled, with an fsync at the end."""
    with _disk(directory, GIB) as disk:
        began = time.monotonic()
        lay_out(disk, GIB)
        return GIB / 1e6 / (time.monotonic() - began)


def convert(image: Path, directory: Path) -> float:
    """Return the MB/s of `qemu-img convert`, until the copy is durable."""
    if not image.exists():
        lay_out(image, 2 * GIB)
    with _disk(directory, 0) as disk:
        began = time.monotonic()
        _run("qemu-img", "convert", "-t", "writeback", "-f", "raw", "-O", "raw", image, disk)
        return 2 * GIB / 1e6 / (time.monotonic() - began)


def pgbench(programs: Path, directory: Path) -> float:
    """Return the transactions a second of 4 clients, in ext4 on a loop device."""
    with _disk(directory, postgres.DISK_BYTES) as disk, postgres.serve(programs, disk) as server:
        return server.pgbench(RUNTIME_S)[0]


def commits(count: int, directory: Path) -> float:
    """Return the writes of 4 KiB a second, each with an fsync, of so many disks together."""
    with ExitStack() as stack:
        jobs = []
        for _ in range(count):
            disk = stack.enter_context(_disk(directory, 16 * MIB))
            disk.write_bytes(os.urandom(16 * MIB))
            stack.enter_context(in_use(disk))
            jobs += [f"--name={disk.name}", f"--filename={disk}"]
        output = _run(
            *("fio", "--rw=randwrite", "--direct=1", "--fsync=1", "--group_reporting"),
            *("--time_based", f"--runtime={RUNTIME_S}", "--output-format=json", *jobs),
        )
        return float(json.loads(output[output.index("{") :])["jobs"][0]["write"]["iops"])


def beside_stream(directory: Path) -> float:
    """Return the commits a second of one disk while another has 64 writes of 1 MiB in flight."""
    with _disk(directory, GIB // 8) as disk:
        stream = command(JOBS[0], disk, GIB // 8, 3600)
        with subprocess.Popen(
            [*stream, "--iodepth=64", "--thread"], stdout=subprocess.DEVNULL
        ) as fio:
            try:
                return commits(1, directory)
            finally:
                fio.kill()


def _jobs(scratch: Path) -> Iterator[tuple[str, Job]]:
    for count in (1, 4, 16):
        yield f"write and fsync, {count} at once, per second", partial(commits, count)
    yield "write and fsync beside a stream, per second", beside_stream
    if programs := postgres.find_programs():
        yield "pgbench, transactions per second", partial(pgbench, programs)
    else:
        say(f"pgbench is left out: {postgres.NEEDS}")
    yield "first fill, MB/s", fill
    if shutil.which("qemu-img"):
        yield "qemu-img convert, MB/s", partial(convert, scratch / "image.raw")
    else:
        say("qemu-img is left out: apt-get install qemu-utils")


def measure(first: Path, other: Path, turns: int, scratch: Path) -> dict[str, Any]:
    """Return job -> the results in both directories, for each turn."""
    results = {}
    for title, job in _jobs(scratch):
        say(title)
        results[title] = [(job(first), job(other)) for _ in range(turns)]
    return results


def table(results: dict[str, Any]) -> str:
    """Return the medians as a Markdown table."""
    lines = ["| job | result | beside | share (lowest, highest) |", "| --- | --- | --- | --- |"]
    for title, pairs in results.items():
        first, other = map(median, zip(*pairs, strict=True))
        shares = sorted(one / two for one, two in pairs)
        lines.append(
            f"| {title} | {first:,.0f} | {other:,.0f} |"
            f" {median(shares):.2f} ({shares[0]:.2f}, {shares[-1]:.2f}) |"
        )
    return "\n".join(lines)


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench programs", description=__doc__)
    parser.add_argument("first", type=Path, metavar="DIR", help="where to measure: a mount, say")
    parser.add_argument(
        "--beside", type=Path, required=True, metavar="OTHER", help="a directory to compare with"
    )
    parser.add_argument("--directory", help="for the image to convert (default: the temporary one)")
    parser.add_argument("--turns", type=int, default=3, metavar="N", help="how often (default 3)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    first, other = arguments.first, arguments.beside
    for directory in (first, other):
        if not directory.is_dir() or not os.access(directory, os.W_OK):
            parser.error(f"{directory} is no directory that you may write to")
    scratch = place_for(parser, arguments.directory, 2 * GIB, "make room")
    work = partial(measure, first, other, max(1, arguments.turns))
    return run_in(scratch, work, table, arguments.json)
