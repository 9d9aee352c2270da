"""The fio jobs that the benchmarks run, and how their results are read."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

MIB = 1 << 20


@dataclass(frozen=True, slots=True)
class Job:
    """One row: fio's options, and whether its figure is MB/s or operations/s."""

    title: str
    options: tuple[str, ...]
    unit: str = "IOPS"


def _job(title: str, rw: str, block: str, depth: int, *more: str, unit: str = "IOPS") -> Job:
    return Job(title, (f"--rw={rw}", f"--bs={block}", f"--iodepth={depth}", *more), unit)


JOBS = (
    _job("1 MiB write, depth 4", "write", "1M", 4, unit="MB/s"),
    _job("1 MiB read, depth 4", "read", "1M", 4, unit="MB/s"),
    _job("4 KiB random read, depth 1", "randread", "4k", 1),
    _job("4 KiB random read, depth 32", "randread", "4k", 32),
    _job("4 KiB random write, depth 1", "randwrite", "4k", 1),
    _job("4 KiB random write, depth 32", "randwrite", "4k", 32),
    _job("4 KiB random write, depth 1, fsync after each", "randwrite", "4k", 1, "--fsync=1"),
    _job("4 KiB 70/30, depth 16", "randrw", "4k", 16, "--rwmixread=70"),
    _job("64 KiB random write, depth 8", "randwrite", "64k", 8),
)


@dataclass(frozen=True, slots=True)
class Result:
    """What one job gave. `value` is in `unit`; latencies in milliseconds."""

    job: str
    value: float
    unit: str
    mean_ms: float
    p99_ms: float
    max_ms: float


def command(job: Job, path: Path, size_bytes: int, runtime_s: float) -> list[str]:
    """Return fio's command line for a job."""
    return [
        *("fio", "--name=bench", f"--filename={path}", f"--size={size_bytes}"),
        *("--ioengine=libaio", "--direct=1", "--time_based", f"--runtime={1000 * runtime_s:.0f}ms"),
        *("--randrepeat=0", "--norandommap", "--allow_mounted_write=0", "--output-format=json"),
        *job.options,
    ]


def evaluate(job: Job, output: str) -> Result:
    """Read fio's JSON: sum of the reads and writes; the worse one's latencies."""
    # fio may print notes before the JSON object.
    report: dict[str, Any] = json.loads(output[output.index("{") :])["jobs"][0]
    sides = [report[side] for side in ("read", "write") if report[side]["total_ios"]]
    worst = max(sides, key=lambda side: float(side["clat_ns"]["mean"]))["clat_ns"]
    value = (
        sum(side["bw_bytes"] for side in sides) / 1e6
        if job.unit == "MB/s"
        else sum(side["iops"] for side in sides)
    )
    return Result(
        job.title,
        value,
        job.unit,
        worst["mean"] / 1e6,
        worst.get("percentile", {}).get("99.000000", 0) / 1e6,
        worst["max"] / 1e6,
    )


def moved_bytes(output: str) -> int:
    """Read from fio's JSON how much it has read and written."""
    report = json.loads(output[output.index("{") :])["jobs"][0]
    return int(report["read"]["io_bytes"] + report["write"]["io_bytes"])


def lay_out(path: Path, size_bytes: int) -> None:
    """Fill the file once, so that reads find data and not holes."""
    subprocess.run(
        [
            *("fio", "--name=layout", f"--filename={path}", f"--size={size_bytes}"),
            *("--rw=write", "--bs=1M", "--iodepth=4", "--ioengine=libaio", "--direct=1"),
            *("--end_fsync=1", "--output-format=terse"),
        ],
        check=True,
        stdout=subprocess.DEVNULL,
    )


@contextmanager
def in_use(path: Path) -> Iterator[None]:
    """Hold a file as its writer while the block runs."""
    file = os.open(path, os.O_RDWR)
    try:
        os.pwrite(file, os.pread(file, 1, 0), 0)
        yield
    finally:
        os.close(file)
