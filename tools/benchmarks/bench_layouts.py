"""Compare store layouts on fresh file systems, without daemons: `tools/bench layouts`.

It needs root for loop devices, and about 18 minutes. docs/internals/layouts.md has the method.
"""

from __future__ import annotations

import argparse
import os
import shutil
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks.layouts import aio, log_appends, scenarios
from benchmarks.layouts.dense import Dense
from benchmarks.layouts.drive import FILE_SYSTEMS, MIB, fresh_drive, write_whole
from benchmarks.layouts.model import Model
from benchmarks.layouts.sparse import Sparse
from benchmarks.layouts.trial import Trial
from benchmarks.own_directory import place_for, run_in, say

LAYOUTS: dict[str, Callable[[Path], Model[Any]]] = {
    "sparse": Sparse,
    "dense": Dense,
    "dense-64k": partial(Dense, unit=16),
    "sparse-fallocate": partial(Sparse, fallocates=True),
}
_USUAL = ("ext4", "xfs"), ("sparse", "dense", "dense-64k")
SCENARIOS = {
    "spread": (scenarios.spread, *_USUAL),
    "full": (scenarios.full, *_USUAL),
    "aged": (scenarios.aged, *_USUAL),
    "layers": (scenarios.layers, *_USUAL),
    "shared": (
        scenarios.shared,
        ("ext4", "ext4-nojournal"),
        ("sparse", "sparse-fallocate", "dense"),
    ),
}
"""Each with its default file systems and layouts."""


def _image_mib(scale: float) -> int:
    return max(4096, round(16384 * scale))


def measure(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Return phase -> file system and layout -> figures."""
    results: dict[str, Any] = {}

    def add(name: str, column: str, phases: dict[str, dict[str, Any]]) -> None:
        for title, figures in phases.items():
            results.setdefault(f"{name}: {title}", {})[column] = figures

    say("writing the image")
    write_whole(image := directory / "image", _image_mib(arguments.scale))
    for name in filter(SCENARIOS.__contains__, arguments.scenarios):
        scenario, kinds, layouts = SCENARIOS[name]
        for kind, layout in product(arguments.file_systems or kinds, arguments.layouts or layouts):
            say(f"{name}: {kind} {layout}")
            with (
                fresh_drive(image, kind) as drive,
                closing(Trial(drive, LAYOUTS[layout], arguments.scale)) as trial,
            ):
                try:
                    scenario(trial)
                except OSError as error:
                    trial.phases["failed"] = {"error": str(error)}
            add(name, f"{kind} {layout}", trial.phases)
    if "log" in arguments.scenarios:
        say("log appends")
        turns = max(1, round(15 * arguments.scale))
        add("log", "no loop device", log_appends.measure(directory, turns))
        for kind in arguments.file_systems or _USUAL[0]:
            with fresh_drive(image, kind) as drive:
                add("log", kind, log_appends.measure(drive.path, turns))
    return results


def _cell(value: float | str) -> str:
    if isinstance(value, str):
        return value
    return f"{value:,.0f}" if value >= 100 else f"{round(value, 3):.3g}"


def table(results: dict[str, Any]) -> str:
    """Return a Markdown table for each phase."""
    parts = ["Device counts, cpu_us and table_bytes are per request."]
    for title, columns in results.items():
        keys = {key: None for figures in columns.values() for key in figures if figures[key]}
        rows = [[title, *columns], ["---"] * (1 + len(columns))]
        rows += ([key, *(_cell(c.get(key, "")) for c in columns.values())] for key in keys)
        parts.append("\n".join(f"| {' | '.join(row)} |" for row in rows))
    return "\n\n".join(parts)


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench layouts", description=__doc__)
    names, usual = [*SCENARIOS, "log"], "default: depends on the scenario"
    parser.add_argument("--scenarios", nargs="+", choices=names, default=names, help="default: all")
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, help=usual)
    parser.add_argument("--file-systems", nargs="+", choices=FILE_SYSTEMS, help=usual)
    parser.add_argument("--scale", type=float, default=1, help="multiplies sizes and time caps")
    parser.add_argument("--directory", default="/var/tmp", help="for the image (default /var/tmp)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of tables")
    arguments = parser.parse_args()
    if not 0.001 <= arguments.scale <= 100:
        parser.error("--scale must be between 0.001 and 100")
    if os.geteuid() or os.uname().machine not in aio.SYSCALLS:
        parser.error(f"this needs root for loop devices, on {' or '.join(aio.SYSCALLS)}")
    if not (shutil.which("mkfs.ext4") and shutil.which("mkfs.xfs")):
        parser.error("mkfs.ext4 or mkfs.xfs is missing: apt-get install e2fsprogs xfsprogs")
    needed_bytes = (_image_mib(arguments.scale) + 1024) * MIB
    place = place_for(parser, arguments.directory, needed_bytes, "a smaller --scale")
    return run_in(place, partial(measure, arguments), table, arguments.json)
