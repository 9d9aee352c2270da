"""Measure two files in turn, job by job: what `tools/bench FILE --beside OTHER` runs.

Machines differ, and shared ones change from minute to minute. A share of two things that ran right
after each other is worth more than either figure.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.fio_jobs import JOBS, Job, Result, command, evaluate, in_use, lay_out

PROGRAMS = {"mount": ("sheepfs.mount", "bin/sheepfs "), "daemons": ("storaged",)}
"""Whose processor time is told -> what their command lines contain."""
Times = dict[str, tuple[float, float]]
"""Of each of `PROGRAMS`: processor time as (user, system)."""
Processes = dict[int, tuple[str, float, float]]
"""Process id -> which of `PROGRAMS` it is, and its processor time so far."""
_TICK_S = 1 / os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True, slots=True)
class Comparison:
    """One job on both files.

    Attributes:
        shares: what the first file reached of the other one's result, in each turn.
        cpu_us: processor time of the mounts and of the daemons for each operation on the first
            file, as (user, system).
    """

    job: str
    unit: str
    values: tuple[float, float]
    shares: Sequence[float]
    p99_ms: tuple[float, float]
    cpu_us: Times


def compare(
    paths: tuple[Path, Path], size_bytes: int, runtime_s: float, turns: int
) -> list[Comparison]:
    """Run each job on both files, one after the other, `turns` times; results are medians."""
    for path in paths:
        lay_out(path, size_bytes)
    found = []
    with in_use(paths[0]), in_use(paths[1]):
        for number, job in enumerate(JOBS, 1):
            print(f"\r{number}/{len(JOBS)} {job.title:<50}", end="", file=sys.stderr, flush=True)
            pairs, cpu = [], []
            for _ in range(turns):
                before = _processor_times()
                first, operations = _run(job, paths[0], size_bytes, runtime_s)
                after = _processor_times()
                cpu.append(_per_operation(before, after, operations))
                pairs.append((first, _run(job, paths[1], size_bytes, runtime_s)[0]))
            found.append(_summary(job, pairs, cpu))
    print(f"\r{'':<55}\r", end="", file=sys.stderr)
    return found


def _per_operation(before: Processes, after: Processes, operations: float) -> Times:
    """Return microseconds for each operation, of programs that ran all the time."""
    spent = dict.fromkeys(PROGRAMS, (0.0, 0.0))
    for process, (who, user, system) in after.items():
        if process in before:
            _, user_before, system_before = before[process]
            spent[who] = (
                spent[who][0] + 1e6 * (user - user_before) / operations,
                spent[who][1] + 1e6 * (system - system_before) / operations,
            )
    return spent


def _run(job: Job, path: Path, size_bytes: int, runtime_s: float) -> tuple[Result, float]:
    """Run a job; return its result and the number of operations."""
    done = subprocess.run(
        command(job, path, size_bytes, runtime_s), check=True, stdout=subprocess.PIPE, text=True
    )
    result = evaluate(job, done.stdout)
    # MB/s are those of jobs with blocks of 1 MiB.
    rate = result.value / 1.048576 if job.unit == "MB/s" else result.value
    return result, max(rate * runtime_s, 1)


def _summary(job: Job, pairs: list[tuple[Result, Result]], cpu: list[Times]) -> Comparison:
    first, other = zip(*pairs, strict=True)
    return Comparison(
        job.title,
        job.unit,
        (median(r.value for r in first), median(r.value for r in other)),
        sorted(one.value / two.value for one, two in pairs),
        (median(r.p99_ms for r in first), median(r.p99_ms for r in other)),
        {
            who: (median(turn[who][0] for turn in cpu), median(turn[who][1] for turn in cpu))
            for who in PROGRAMS
        },
    )


def _processor_times() -> Processes:
    """Return what programs of sheepfs have used so far."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            line = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            who = next((w for w, signs in PROGRAMS.items() if any(s in line for s in signs)), None)
            if who is not None:
                # Behind the name, which may contain blanks.
                fields = (process / "stat").read_text().rpartition(")")[2].split()
                user, system = (int(ticks) * _TICK_S for ticks in fields[11:13])
                found[int(process.name)] = (who, user, system)
        except OSError:
            continue  # It has just ended.
    return found


def table(found: Sequence[Comparison]) -> str:
    """Return the comparison as a Markdown table, ready for docs/reference/performance.md."""
    lines = [
        "| job | result | beside | share (lowest, highest) | 99 % ms | beside |"
        " µs mount, user + system | µs daemons |",
        "| --- | --- | --- | --- | --- | --- | --- | --- |",
    ]
    for one in found:
        mount, daemons = (f"{user:.0f} + {system:.0f}" for user, system in one.cpu_us.values())
        lines.append(
            f"| {one.job} | {one.values[0]:,.0f} {one.unit} | {one.values[1]:,.0f} |"
            f" {median(one.shares):.2f} ({one.shares[0]:.2f}, {one.shares[-1]:.2f}) |"
            f" {one.p99_ms[0]:.2f} | {one.p99_ms[1]:.2f} | {mount} | {daemons} |"
        )
    return "\n".join(lines)


def as_json(found: Sequence[Comparison]) -> list[dict[str, Any]]:
    """Return the comparison for programs."""
    return [asdict(one) for one in found]
