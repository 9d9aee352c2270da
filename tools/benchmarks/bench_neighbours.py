"""Measure how long a quiet disk waits beside a busy one, on clusters of its own.

Exit code 1: a limit is missed. The quiet disk's median may be 8 times its median alone, or on a
slow drive that of plain files. No request may take over 1 s, or 2 s at 500 IOPS and below. The
neighbour has to keep half of its rate. A case that misses while an emulated drive stalls is
repeated, at most twice. Slow drives need root.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.fio_jobs import MIB
from benchmarks.neighbours import NEIGHBOURS, Host, PlainFiles
from benchmarks.own_directory import place_for, run_in, say
from benchmarks.quiet_disk import PAUSE_S, PROBES, Span, probing
from benchmarks.slow_drive import slow_drive, watching_stalls
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.runtime.service import argument_type
from sheepfs.runtime.units import parse_count, parse_duration, parse_size

MOST_SLOWDOWN = 8
LEAST_SHARE = 0.5
MOST_REPEATS = 2
HARD_DISK_IOPS = 500
QUIET_BYTES = 64 * MIB
MACHINE = "machine"


@dataclass(slots=True)
class Cell:
    """One probe beside one neighbour on one kind of drive.

    Attributes:
        iops: None for the machine's own drive.
        alone_ms, beside_ms: the quiet disk's medians; the second one is of `requests` requests.
        rate_alone, rate_beside: the neighbour's, in `unit`. On plain files it does not run alone.
        plain: the same pair on plain files.
        drive_stalled: an emulated drive completed nothing for a while, although it had requests.
        repeats: how many earlier runs were discarded because of such a stall.
    """

    iops: int | None
    neighbour: str
    probe: str
    alone_ms: float
    beside_ms: float
    longest_ms: float
    requests: int
    rate_alone: float | None
    rate_beside: float
    unit: str
    plain: Cell | None = None
    drive_stalled: bool = False
    repeats: int = 0

    def missed(self) -> list[str]:
        """Return the names of the limits that are missed."""
        plain_ms = self.plain.beside_ms if self.plain and self.iops else 0
        is_hard_disk = self.iops is not None and self.iops <= HARD_DISK_IOPS
        is_met = {
            "median": self.beside_ms <= max(MOST_SLOWDOWN * self.alone_ms, plain_ms),
            "longest": self.longest_ms <= (2000 if is_hard_disk else 1000),
            "rate": self.rate_beside >= LEAST_SHARE * (self.rate_alone or 0),
        }
        return [name for name, met in is_met.items() if not met]


class _Pair(NamedTuple):
    """A neighbour and a probe of a quiet disk, with what each has reached alone."""

    iops: int | None
    neighbour: str
    probe: str
    disk: Path
    alone_ms: float
    rate_alone: float | None


def waits_ms(requests: Sequence[Span], during: Sequence[Span] = ()) -> list[float]:
    """Return how long the requests took that overlap one of the spans; all, if none does."""
    # A neighbour's start and end are known only roughly. Many fast requests fit in that margin,
    # and would outnumber the few slow ones.
    during = [(start + (end - start) / 10, end - (end - start) / 10) for start, end in during]
    overlapping = [
        (began, ended)
        for began, ended in requests
        if any(began <= end and start <= ended + PAUSE_S for start, end in during)
    ]
    return [1000 * (ended - began) for began, ended in overlapping or requests]


def _cells(arguments: argparse.Namespace, host: Host, iops: int | None) -> Iterator[Cell]:
    """Run each probe alone, and then each neighbour: alone, and beside each probe."""
    is_plain, alone_ms = isinstance(host, PlainFiles), {}
    disks = {probe: host.full(probe, QUIET_BYTES) for probe in arguments.probes}
    for probe, disk in disks.items():
        host.settle()
        with probing(disk, probe) as requests:
            time.sleep(arguments.seconds / 2)
        alone_ms[probe] = median(waits_ms(requests))
    for name, neighbour in NEIGHBOURS.items():
        if name not in arguments.neighbours or (is_plain and neighbour.needs_cluster):
            continue
        rate_alone = None
        if not is_plain:
            with neighbour.prepare(host) as job:
                host.settle()
                rate_alone = job(arguments.seconds).rate
            say(f"  {name} alone: {rate_alone:,.1f} {neighbour.unit}")
        for probe, disk in disks.items():
            pair = _Pair(iops, name, probe, disk, alone_ms[probe], rate_alone)
            yield repeat_if_stalled(partial(_measure_pair, host, pair, arguments.seconds))


def _measure_pair(host: Host, pair: _Pair, seconds: float) -> Cell:
    iops, name, probe, disk, alone_ms, rate_alone = pair
    neighbour = NEIGHBOURS[name]
    with neighbour.prepare(host) as job:
        host.settle()
        with watching_stalls(host.slow_drives) as stalled, probing(disk, probe) as requests:
            work = job(seconds)
    waits, longest_ms = waits_ms(requests, work.spans), max(waits_ms(requests))
    say(
        f"  {name} beside {probe}: {work.rate:,.1f} {neighbour.unit}; median"
        f" {median(waits):.2f} ms ({alone_ms:.2f} alone), longest {longest_ms:,.0f}"
    )
    quiet = alone_ms, median(waits), longest_ms, len(waits)
    rates = rate_alone, work.rate, neighbour.unit
    return Cell(iops, name, probe, *quiet, *rates, drive_stalled=bool(stalled))


def repeat_if_stalled(measure: Callable[[], Cell]) -> Cell:
    """Measure a case, and again if it missed a limit while an emulated drive stalled."""
    cell = measure()
    is_judged = cell.rate_alone is not None  # Plain files have no limits.
    while is_judged and cell.drive_stalled and cell.missed() and cell.repeats < MOST_REPEATS:
        say("  an emulated drive has stalled, so this case is repeated")
        cell = replace(measure(), repeats=cell.repeats + 1)
    return cell


def _measure_drive(arguments: argparse.Namespace, directory: Path, iops: int | None) -> list[Cell]:
    def on(host: Host, what: str) -> list[Cell]:
        say(f"{_drive_name(iops)}: {what}")
        with ExitStack() as stack:
            stack.callback(host.destroy)
            stack.callback(host.disconnect)
            host.start()
            return list(_cells(arguments, host, iops))

    with ExitStack() as stack:
        data = directory / "cluster"
        drives = [
            stack.enter_context(slow_drive(directory / f"drive{number}", iops)) if iops else data
            for number in range(arguments.nodes)
        ]
        plain = []
        if not arguments.no_plain:
            plain = on(PlainFiles(drives[0] / "plain", drives[:1], arguments.size), "plain files")
        cells = on(Host(data, drives, arguments.size, arguments.second_mount), "sheepfs")
    references = {(cell.neighbour, cell.probe): cell for cell in plain}
    for cell in cells:
        cell.plain = references.get((cell.neighbour, cell.probe))
    return cells


def _drive_name(iops: int | None) -> str:
    return f"{iops:,} IOPS" if iops else MACHINE


def table(results: dict[str, Any]) -> str:
    """Return the results as a Markdown table, ready for docs/reference/performance.md."""
    lines = [
        "| drive | neighbour | quiet disk | median ms alone | beside | longest ms |"
        " plain files: median, longest | neighbour alone | beside | verdict |",
        "| --- " * 10 + "|",
    ]
    for cell in results["cells"]:
        plain = cell["plain"]
        columns = [
            *(_drive_name(cell["iops"]), cell["neighbour"], cell["probe"]),
            *(f"{cell['alone_ms']:.2f}", f"{cell['beside_ms']:.2f}", f"{cell['longest_ms']:.0f}"),
            f"{plain['beside_ms']:.2f}, {plain['longest_ms']:.0f}" if plain else "-",
            *(f"{cell['rate_alone']:,.1f} {cell['unit']}", f"{cell['rate_beside']:,.1f}"),
            f"MISSED: {', '.join(cell['missed'])}" if cell["missed"] else "ok",
        ]
        if cell.get("repeats"):
            columns[-1] += f" (run {cell['repeats'] + 1})"
        lines.append(f"| {' | '.join(columns)} |")
    return "\n".join(lines)


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(prog="tools/bench neighbours", description=__doc__)
    add = parser.add_argument
    drive = argument_type(lambda t: None if t == MACHINE else parse_count(t, "IOPS", 100, 100_000))
    seconds = argument_type(lambda text: max(parse_duration(text, "seconds", "s"), 0.1))
    size = argument_type(lambda text: parse_size(text, "size", OBJECT_SIZE))
    nodes = argument_type(lambda text: parse_count(text, "nodes", 3, 16))
    add(
        "--drives",
        nargs="+",
        type=drive,
        default=[None, 3000, HARD_DISK_IOPS],
        metavar="DRIVE",
        help=f"'{MACHINE}', or the IOPS of a slow drive (default: {MACHINE} 3000 {HARD_DISK_IOPS})",
    )
    for option, names in ("--neighbours", tuple(NEIGHBOURS)), ("--probes", PROBES):
        text = f"of: {', '.join(names)} (default: all)"
        add(option, nargs="+", choices=names, default=names, metavar="NAME", help=text)
    add("--seconds", type=seconds, default="3", metavar="S", help="of each run (default 3)")
    add("--no-plain", action="store_true", help="leave out the reference on plain files")
    add("--second-mount", action="store_true", help="give the neighbour a mount of its own")
    add("--nodes", type=nodes, default="3", metavar="N", help="for the three copies (default 3)")
    add("--size", type=size, default="256M", help="of the neighbour's disk (default 256M)")
    add("--directory", help="for the clusters' data (default: the temporary one)")
    add("--json", action="store_true", help="print JSON instead of a table")
    return parser


def main() -> int:
    """Entry point."""
    parser = build_parser()
    arguments = parser.parse_args()
    if any(arguments.drives) and os.geteuid():
        parser.error(f"slow drives need root: run as root, or give --drives {MACHINE}")
    needed = arguments.nodes * (4 * arguments.size + (2 << 30))
    place = place_for(parser, arguments.directory, needed, "a smaller --size")
    cells: list[Cell] = []

    def measure(directory: Path) -> dict[str, Any]:
        for number, iops in enumerate(arguments.drives):
            cells.extend(_measure_drive(arguments, directory.resolve() / str(number), iops))
        settings = ("seconds", "size", "nodes", "second_mount")
        return {
            **{name: getattr(arguments, name) for name in settings},
            "cells": [{**asdict(cell), "missed": cell.missed()} for cell in cells],
        }

    return run_in(place, measure, table, arguments.json) or int(any(map(Cell.missed, cells)))
