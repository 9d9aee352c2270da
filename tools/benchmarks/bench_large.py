"""Take a large disk through its life, and compare each step's cost with that of a small disk.

The disk has three copies. It is filled, snapshotted and partly overwritten. Then a node is rebuilt,
and the disk is backed up, deleted and restored. All bytes are compared with what was written.
The exit code is 1 if a byte is wrong, or if a step's time or memory grows faster than the data.
It needs root, to limit the page cache.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.bench_copying import CopyingTestbed
from benchmarks.cold_testbed import COPIES, PATIENCE_S, wait_slowly
from benchmarks.machine_counters import peak_mib, peak_mib_until_exit, processor_s, reset_peak
from benchmarks.memory_limits import own_group
from benchmarks.own_directory import place_for, run_in, say
from sheepctl.quickstart.processes import StartError, wait_for
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.runtime.service import argument_type
from sheepfs.runtime.units import format_size, parse_size

PIECE = 64 << 10
OVERWRITTEN_SHARE = 1 / 64
COMPRESSION = 8
"""A block repeats its random bytes so often, so that the backup fits beside the three copies."""
GROUPS = 256
CACHE_BYTES = 1 << 30
"""The page cache of each step. With much more, only the large disk would fill it."""
SMALL_RUNS = 4
"""A step of a few seconds can take twice as long in one run as in the next."""
NOISE = 1.25
"""A step may seem to grow by so much more than the data, since the large disk runs only once."""
SLOWEST_BYTES_PER_S = 10 << 20


class Cost(NamedTuple):
    """Of one step. The processor time is that of the nodes, the mounts and the command."""

    seconds: float
    processor_s: float
    node_mib: float
    mount_mib: float
    command_mib: float


def piece(number: int, is_overwritten: bool) -> bytes:
    """Return a piece of the disk. No two blocks are equal, so a misplaced one is noticed."""
    noise = hashlib.shake_128(f"{number} {is_overwritten}".encode()).digest(PIECE // COMPRESSION)
    step = BLOCK_SIZE // COMPRESSION
    return b"".join(noise[at : at + step] * COMPRESSION for at in range(0, len(noise), step))


def objects(size_bytes: int, overwritten: frozenset[int]) -> Iterator[bytes]:
    """Yield the contents of a disk in which these pieces are overwritten."""
    for offset in range(0, size_bytes, OBJECT_SIZE):
        numbers = range(offset // PIECE, (offset + OBJECT_SIZE) // PIECE)
        yield b"".join(piece(number, number in overwritten) for number in numbers)


def compare(path: Path, size_bytes: int, overwritten: frozenset[int]) -> None:
    """Raise StartError unless a file has exactly what was written."""
    with path.open("rb") as file:
        for index, expected in enumerate(objects(size_bytes, overwritten)):
            if file.read(OBJECT_SIZE) != expected:
                raise StartError(f"{path.name} has wrong bytes in object {index}")
        if file.read(1):
            raise StartError(f"{path.name} is too long")


class Life(CopyingTestbed):
    """One disk on a cluster of its own.

    Attributes:
        costs: of the steps so far, by their titles.
    """

    def __init__(
        self, directory: Path, size_bytes: int, allow_memory: Callable[[int], None]
    ) -> None:
        super().__init__(directory, size_bytes, encrypted=True, groups=GROUPS)
        self.costs: dict[str, Cost] = {}
        self._disk, self._snapshot = self.near / "vm.raw", self.near / "vm@old.raw"
        pieces = range(size_bytes // PIECE)
        self._changed = Random(0).sample(pieces, round(len(pieces) * OVERWRITTEN_SHARE))
        self._patience_s = PATIENCE_S + size_bytes / SLOWEST_BYTES_PER_S
        self._command_mib = 0.0
        self._allow_memory = allow_memory

    def live(self) -> None:
        """Run all steps."""
        with self._step("fill"):
            self._fill()
        with self._step("snapshot"):
            self._command("vdi", "snapshot", "vm", "--tag", "old")
        with self._step("overwrite"):
            self._overwrite()
        self.replace_last_node()
        with self._step("rebuild a node"):
            self._pause_recovery(False)
            wait_slowly(lambda: not self._is_joining(), "the rebuild", self._patience_s)
        with self._step("compare all copies"):
            self._command("vdi", "check", "vm", "--deep")
        with self._step("read the snapshot"):
            self._compare(self._snapshot, frozenset())
        with self._step("read the disk"):
            self._compare(self._disk, frozenset(self._changed))
        self._back_up()
        with self._step("delete both"):
            self._delete()
        with self._step("restore the snapshot"):
            self._command("backup", "restore", "nas", "vm@old")
        self._compare(self._disk, frozenset())
        with self._step("restore the changes"):
            self._command("backup", "restore", "nas", "vm", "--update")
        self._compare(self._disk, frozenset(self._changed))

    def _fill(self) -> None:
        with self.make(self._disk, self.size_bytes).open("r+b") as file:
            file.writelines(objects(self.size_bytes, frozenset()))
            file.flush()
            os.fsync(file.fileno())

    def _overwrite(self) -> None:
        with self._disk.open("r+b") as file:
            for number in self._changed:
                os.pwrite(file.fileno(), piece(number, True), number * PIECE)
            os.fsync(file.fileno())

    def _compare(self, path: Path, overwritten: frozenset[int]) -> None:
        wait_for(path.exists, PATIENCE_S, f"{path} to appear")
        compare(path, self.size_bytes, overwritten)

    def _back_up(self) -> None:
        target, key = self.directory / "backups", self.directory / "backups.key"
        self.sheepctl("backup", "target", "add", "nas", str(target), "--key-file", str(key))
        with self._step("back up the snapshot"):
            self._command("backup", "run", "nas", "vm@old")
        with self._step("back up the changes"):
            self._command("backup", "run", "nas", "vm")

    def _delete(self) -> None:
        """Delete the disk and all its snapshots, and wait until the nodes have removed them."""
        snapshots = self.sheepctl("snapshot", "list", "vm", "--names").stdout.split()
        self._command("snapshot", "delete", "--now", *snapshots)
        self._command("vdi", "delete", "--now", "vm")

        def is_empty() -> bool:
            return not any(status["objects"] for status in self.statuses())

        wait_slowly(is_empty, "the deletion", self._patience_s)

    def _command(self, *arguments: str) -> None:
        line = [sys.executable, "-m", "sheepctl", *self.options, *arguments]
        with subprocess.Popen(line, stdout=subprocess.DEVNULL) as process:
            self._command_mib = max(self._command_mib, peak_mib_until_exit(process))
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, arguments)

    @contextmanager
    def _step(self, title: str) -> Iterator[None]:
        """Measure a step. It begins with empty caches, since only the small disk would fit."""
        self.settle()
        self.sync()
        self.evict()
        self._allow_memory(CACHE_BYTES)
        nodes = [pid for node in self.nodes.values() if (pid := node.pid)]
        mounts = [pid for mount in self.mounts.values() if (pid := mount.pid)]

        def used_s() -> float:
            times = os.times()
            commands_s = times.children_user + times.children_system
            return commands_s + sum(map(processor_s, nodes + mounts))

        for pid in nodes + mounts:
            reset_peak(pid)
        self._command_mib = 0.0
        began, before_s = time.monotonic(), used_s()
        yield
        seconds = time.monotonic() - began
        self.settle()  # The processor time includes work that the nodes have put off.
        self.costs[title] = Cost(
            seconds,
            used_s() - before_s,
            max(map(peak_mib, nodes)),
            max(map(peak_mib, mounts)),
            self._command_mib,
        )
        say(f"  {title}: {self.costs[title].seconds:.1f} s")


def summary(title: str, small: Cost, large: Cost, data_ratio: float) -> dict[str, Any]:
    """Return a step's row, with the figures that have grown faster than the data."""
    misses = [
        name
        for name, before, after in zip(Cost._fields, small, large, strict=True)
        if after > before * data_ratio * NOISE
    ]
    return {"step": title, "small": small._asdict(), "large": large._asdict(), "misses": misses}


def _costs_of(size_bytes: int, directory: Path) -> dict[str, Cost]:
    say(f"a disk of {format_size(size_bytes)}")
    with own_group() as allow_memory:
        life = Life(directory / "cluster", size_bytes, allow_memory)
        try:
            life.start()
            life.live()
        finally:
            life.destroy()
    return life.costs


def measure(
    small_bytes: int, large_bytes: int, directory: Path, small_runs: int = SMALL_RUNS
) -> dict[str, Any]:
    """Run the large disk, and compare it with the mean of small ones before and after it."""
    smalls = [_costs_of(small_bytes, directory) for _ in range(small_runs // 2)]
    large = _costs_of(large_bytes, directory)
    smalls += [_costs_of(small_bytes, directory) for _ in range(small_runs - len(smalls))]
    steps = []
    for title, cost in large.items():
        small = Cost(*map(fmean, zip(*(run[title] for run in smalls), strict=True)))
        steps.append(summary(title, small, cost, large_bytes / small_bytes))
    return {"small": small_bytes, "large": large_bytes, "steps": steps}


def table(results: dict[str, Any]) -> str:
    """Return the results as a Markdown table, with each miss in bold."""
    sizes = f"{format_size(results['small'])} / {format_size(results['large'])}"
    titles = [sizes, "seconds", "processor s", "node MiB", "mount MiB", "sheepctl MiB"]
    lines = [titles, ["---"] * len(titles)]
    for row in results["steps"]:
        cells = []
        for name in Cost._fields:
            digits = 0 if name.endswith("_mib") else 1
            cell = f"{row['small'][name]:,.{digits}f} / {row['large'][name]:,.{digits}f}"
            if name in row["misses"]:
                cell = f"**{cell}**"
            cells.append(cell if row["large"][name] else "")
        lines.append([row["step"], *cells])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench large", description=__doc__)
    add = parser.add_argument
    size = argument_type(lambda text: parse_size(text, "size", OBJECT_SIZE))
    add("--size", type=size, default="20G", help="of the large disk (default 20G)")
    add("--small", type=size, default="2G", metavar="SIZE", help="of the small disk (default 2G)")
    add("--directory", help="for the clusters' data (default: the temporary one)")
    add("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    if arguments.size % OBJECT_SIZE or arguments.small % OBJECT_SIZE:
        parser.error("the sizes must be multiples of 4M")
    if arguments.small >= arguments.size:
        parser.error("--small must be less than --size")
    needed = round(arguments.size * (COPIES + 2 / COMPRESSION))
    place = place_for(parser, arguments.directory, needed, "a smaller --size")
    results: dict[str, Any] = {}

    def measure_and_keep(directory: Path) -> dict[str, Any]:
        results.update(measure(arguments.small, arguments.size, directory))
        return results

    code = run_in(place, measure_and_keep, table, arguments.json)
    return code or int(any(step["misses"] for step in results["steps"]))
