"""Measure the processor time that recovery and packing take for each byte, without clients.

It starts three nodes of its own. For a rebuild, an empty node replaces one of them. For a rejoin,
one node misses a write to each object. The time is that of all daemons together, and all data is
read from the drive. With --beside, a second cluster runs another commit, and both take turns.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks import other_version
from benchmarks.cold_testbed import COPIES, ColdTestbed, wait_slowly
from benchmarks.fio_jobs import MIB
from benchmarks.own_directory import place_for, run_in, say
from sheepfs.core.clustermap import NodeState
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.records import RecoveryRecord
from sheepfs.core.stripes import Code
from sheepfs.runtime.service import argument_type
from sheepfs.runtime.units import parse_count, parse_size

GROUPS = 4
"""So few that the work for each group hardly counts, as on a large drive."""
HOLE_EVERY = 256 << 10
NIGHTS = 3
DAILY_WRITE = 64 << 10


class Cost(NamedTuple):
    """One turn: the daemons' processor time for each MiB, and the rate by the clock."""

    processor_us: float
    mb_per_s: float


class CopyingTestbed(ColdTestbed):
    """Three nodes, each of which has a copy or a shard of everything."""

    def __init__(
        self, directory: Path, size_bytes: int, encrypted: bool = False, groups: int = GROUPS
    ) -> None:
        super().__init__(directory, size_bytes, Code(2, 1), COPIES, groups, encrypted)

    def filled_with_holes(self) -> Path:
        """Return a new disk with some blocks of zeros in every object, as most real ones have."""
        path = self.empty(times=1)
        with path.open("r+b", buffering=0) as file:
            piece = os.urandom(HOLE_EVERY - BLOCK_SIZE).ljust(HOLE_EVERY, b"\0")
            for _ in range(self.size_bytes // MIB):
                file.write(piece * (MIB // HOLE_EVERY))
            os.fsync(file.fileno())
        return path

    def filled_with_snapshots(self) -> Path:
        """Return a new disk with nightly snapshots, of which the oldest is deleted.

        Each day overwrites about a sixteenth of it, in random places.
        """
        path, places = self.filled(), random.Random(0)
        with path.open("r+b", buffering=0) as file:
            for night in range(NIGHTS):
                self.sheepctl("vdi", "snapshot", path.name, "--tag", f"night{night}")
                for _ in range(self.size_bytes // MIB):
                    file.seek(places.randrange(0, self.size_bytes, DAILY_WRITE))
                    file.write(os.urandom(DAILY_WRITE))
                os.fsync(file.fileno())
        self.sheepctl("snapshot", "delete", "--now", f"{path.stem}@night0")
        return path

    def replace_last_node(self) -> None:
        """Pause recovery, and replace the last node by an empty one."""
        last = self.node_count
        self.sheepctl("node", "remove", str(self._stop_last_node()))
        shutil.rmtree(self.node_directory(last))
        self.start_node(last)
        wait_slowly(self._is_joining, "the new node to get its groups")

    def rebuild(self) -> Cost:
        """Replace the last node by an empty one, and measure how that gets its data."""
        last = self.node_count
        shard_count = len(self.shards(last))
        self.replace_last_node()
        return self._cost(
            partial(self._pause_recovery, False),
            lambda: not self._is_joining() and len(self.shards(last)) >= shard_count,
            self.due_bytes or self.size_bytes,
        )

    def rejoin(self) -> Cost:
        """Have the last node miss a write to each object, and measure how it catches up."""
        [path] = self.near.glob("*.raw")
        self._stop_last_node()
        with path.open("r+b", buffering=0) as file:
            for offset in range(0, self.size_bytes, OBJECT_SIZE):
                os.pwrite(file.fileno(), os.urandom(BLOCK_SIZE), offset)
            os.fsync(file.fileno())
        self.start_node(self.node_count)
        wait_slowly(self._is_joining, "the node to return to its groups")
        resume = partial(self._pause_recovery, False)
        return self._cost(resume, lambda: not self._is_joining(), self.size_bytes)

    def pack(self) -> Cost:
        """Measure how a new disk is packed, until the other copies have followed."""
        start = partial(self.make_due, self.filled())
        packs = len(self.shards(1)) + self.size_bytes // OBJECT_SIZE
        cost = self._cost(start, lambda: len(self.shards(1)) >= packs, self.size_bytes)
        self.end_packing()
        return cost

    def fill_pool(self) -> None:
        """Create a cold pool, and pack a disk."""
        self.create_pool()
        self.packed()

    def _stop_last_node(self) -> int:
        """Pause recovery, stop the last node, and return its id."""
        node_id = max(self._map().nodes)
        self._pause_recovery(True)
        self.nodes[self.node_count].stop()
        wait_slowly(lambda: self._map().nodes[node_id].state is NodeState.DOWN, "a node to stop")
        return node_id

    def _is_joining(self) -> bool:
        """Ask etcd, because the daemons' answers would count as their processor time."""
        return any(group.joining for group in self._map().pools[COPIES])

    def _pause_recovery(self, paused: bool) -> None:
        self._ask(lambda s: s.change_setting("recovery", RecoveryRecord(), paused=paused))

    def _cost(
        self, start: Callable[[], None], is_done: Callable[[], bool], size_bytes: int
    ) -> Cost:
        self.settle()
        self.sync()
        self.evict()
        began, before_s = time.monotonic(), self.daemons_s()
        start()
        wait_slowly(is_done, "copying")
        rate = size_bytes / 1e6 / (time.monotonic() - began)
        self.settle()
        return Cost(1e6 * (self.daemons_s() - before_s) * MIB / size_bytes, rate)


class Job(NamedTuple):
    """One row. It has clusters of its own, because a rebuild copies all that a node has."""

    title: str
    prepare: Callable[[CopyingTestbed], object]
    turn: Callable[[CopyingTestbed], Cost] = CopyingTestbed.rebuild


JOBS = {
    "rebuild": Job("rebuild, full objects", CopyingTestbed.filled),
    "holes": Job("rebuild, objects with holes", CopyingTestbed.filled_with_holes),
    "snapshots": Job("rebuild, disk with snapshots", CopyingTestbed.filled_with_snapshots),
    "rejoin": Job("rejoin, a block of each object", CopyingTestbed.filled, CopyingTestbed.rejoin),
    "packing": Job("packing", CopyingTestbed.create_pool, CopyingTestbed.pack),
    "shards": Job("rebuild, packed objects", CopyingTestbed.fill_pool),
}


def summary(name: str, turns: Sequence[Sequence[Cost]]) -> dict[str, Any]:
    """Return the medians of a job. Each turn has our version, and maybe the other one."""
    ours, *others = (
        dict(zip(Cost._fields, map(median, zip(*side, strict=True)), strict=True))
        for side in zip(*turns, strict=True)
    )
    ratios = [turn[0].processor_us / other.processor_us for turn in turns for other in turn[1:]]
    beside = others[0] if others else None
    return {"name": name, **ours, "beside": beside, "ratios": sorted(ratios)}


def measure(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Run each job in turns."""
    source = arguments.beside and other_version.unpack(arguments.beside, directory / "source")
    rows = []
    for name in arguments.only:
        job, turns = JOBS[name], []
        say(job.title)
        testbeds = [CopyingTestbed(directory / "ours", arguments.size, arguments.encrypted)]
        if source:
            testbeds.append(
                CopyingTestbed(directory / "beside", arguments.size, arguments.encrypted)
            )
            testbeds[-1].env["PYTHONPATH"] = str(source)
        with ExitStack() as stack:
            for testbed in testbeds:
                stack.callback(testbed.destroy)
                testbed.start()
                job.prepare(testbed)
            for number in range(1, arguments.turns + 1):
                turns.append([job.turn(testbed) for testbed in testbeds])
                costs = " / ".join(f"{cost.processor_us:,.0f}" for cost in turns[-1])
                say(f"  turn {number}/{arguments.turns}: {costs} processor µs for each MiB")
        rows.append(summary(name, turns))
    settings = {name: getattr(arguments, name) for name in ("beside", "size", "encrypted")}
    return settings | {"jobs": rows}


def table(results: dict[str, Any]) -> str:
    """Return the results as a Markdown table."""
    titles = ["job", "processor µs per MiB of the disk", "MB/s"]
    if results["beside"]:
        titles.append(f"processor time × {results['beside']} (lowest, highest)")  # noqa: RUF001
    lines = [titles, ["---"] * len(titles)]
    for row in results["jobs"]:
        sides = [side for side in (row, row["beside"]) if side]
        cells = [" / ".join(f"{side[key]:,.0f}" for side in sides) for key in Cost._fields]
        if ratios := row["ratios"]:
            cells.append(f"{median(ratios):.2f} ({ratios[0]:.2f}, {ratios[-1]:.2f})")
        lines.append([JOBS[row["name"]].title, *cells])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(prog="tools/bench copying", description=__doc__)
    add = parser.add_argument
    size = argument_type(lambda text: parse_size(text, "size", OBJECT_SIZE))
    turns = argument_type(lambda text: parse_count(text, "turns", 1, 1000))
    add("--beside", metavar="COMMIT", help="measure this commit, too, and tell the ratio")
    add("--encrypted", action="store_true", help="encrypt all traffic, as between hosts")
    add("--only", nargs="+", choices=JOBS, default=[*JOBS], metavar="JOB", help=", ".join(JOBS))
    add("--turns", type=turns, default="3", metavar="N", help="runs of each job (default 3)")
    add("--size", type=size, default="512M", help="of the disk that is copied (default 512M)")
    add("--directory", help="for the clusters' data (default: the temporary one)")
    add("--json", action="store_true", help="print JSON instead of a table")
    return parser


def main() -> int:
    """Entry point."""
    parser = build_parser()
    arguments = parser.parse_args()
    if arguments.size % OBJECT_SIZE:
        parser.error("--size must be a multiple of 4M")
    needed = (2 if arguments.beside else 1) * (2 * COPIES + arguments.turns) * arguments.size
    place = place_for(parser, arguments.directory, needed, "a smaller --size")
    return run_in(place, partial(measure, arguments), table, arguments.json)
