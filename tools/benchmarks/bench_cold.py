"""Measure cold pools against their targets, on clusters of its own: `tools/bench cold`.

A ratio is that of two runs in turn. "Per core" is per second of all daemons' processor time, and
counts the guest's bytes, which compress to half. All reads find the nodes' files cached.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import time
import tracemalloc
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.bench_workloads import MOST_STEAL
from benchmarks.cold_testbed import COPIES, POOL, ColdTestbed, wait_slowly
from benchmarks.fio_jobs import JOBS, Job, command, evaluate, in_use, moved_bytes
from benchmarks.machine_counters import read_counters
from benchmarks.own_directory import place_for, run_in, say
from sheepctl.quickstart.processes import StartError
from sheepfs.core.geometry import OBJECT_SIZE, data_object, make_layer
from sheepfs.core.stripes import Code
from sheepfs.runtime.service import argument_type
from sheepfs.runtime.units import parse_count, parse_duration, parse_size
from storaged.cold.pack_format import pack_id
from storaged.store.entry import ENTRY
from storaged.store.object_catalog import ObjectCatalog

LARGE_WRITE, LARGE_READ, DEEP_READ, DEEP_WRITE, COMMIT = (JOBS[n] for n in (0, 1, 3, 5, 6))
MAIN_JOBS = (LARGE_WRITE, DEEP_READ, DEEP_WRITE, COMMIT)
PER_CORE = "MB/s per core"
NAMES = 50_000
GROUPS = 256
Row = dict[str, Any]


class Run(NamedTuple):
    """One run of fio: its figure, and the MB that it moved per second of the daemons' time."""

    value: float
    per_core: float


def row(
    figure: str,
    values: Sequence[float],
    unit: str,
    *,
    least: float | None = None,
    most: float | None = None,
    note: str = "",
) -> Row:
    """Return one line of the result: the median of the turns, and whether it meets its target."""
    value = median(values)
    met = value >= least if least is not None else value <= most if most is not None else None
    found = {"figure": figure, "value": value, "unit": unit, "turns": sorted(values)}
    return {**found, "least": least, "most": most, "met": met, "note": note}


def ratio_row(job: Job, turns: Sequence[tuple[Run, Run]], least: float | None) -> Row:
    """Return the line for pairs of a run and the one that it is compared with."""
    ours, other = (median(run.value for run in runs) for runs in zip(*turns, strict=True))
    ratios = [first.value / second.value for first, second in turns]
    note = f"{ours:,.0f} / {other:,.0f} {job.unit}"
    return row(job.title, ratios, "times", least=least, note=note)


class Bench:
    """The parts. Clusters and disks are made at their first use, and shared in `PARTS`' order."""

    def __init__(self, arguments: argparse.Namespace, directory: Path, stack: ExitStack) -> None:
        self.part = ""
        self._arguments = arguments
        self._directory = directory
        self._stack = stack
        self._code = Code.parse(arguments.code)
        self._jobs = JOBS if arguments.all_jobs else MAIN_JOBS
        self._turns = range(arguments.turns)
        self._running: list[ColdTestbed] = []
        self._profiles = count(1)

    def _start(self, name: str, *, with_pool: bool) -> ColdTestbed:
        testbed = ColdTestbed(self._directory / name, self._arguments.size, self._code)
        self._stack.callback(testbed.destroy)
        self._running.append(testbed)
        testbed.start()
        if with_pool:
            testbed.create_pool()
        testbed.settle()
        return testbed

    @cached_property
    def _pooled(self) -> ColdTestbed:
        return self._start("pooled", with_pool=True)

    @cached_property
    def _plain(self) -> ColdTestbed:
        return self._start("plain", with_pool=False)

    @cached_property
    def _cold_disk(self) -> Path:
        return self._pooled.packed(self._pooled.far)

    @cached_property
    def _replicated_disk(self) -> Path:
        return self._pooled.filled(self._pooled.far)

    @cached_property
    def _hot_disks(self) -> tuple[Path, Path]:
        # A store that names no pack takes shortcuts, so both clusters get a second disk.
        _ = self._cold_disk, self._plain.filled(self._plain.far)
        return self._pooled.filled(), self._plain.filled()

    @contextmanager
    def _profiled(self, testbed: ColdTestbed, what: str) -> Iterator[None]:
        """With --profile, record the first daemon, which is never killed."""
        if not self._arguments.profile:
            yield
            return
        name = "-".join([self.part, *what.replace(",", "").replace("/", " ").split()])
        output = self._arguments.profile / f"{name}.{next(self._profiles)}.txt"
        line = ["py-spy", "record", "--nonblocking", "--format=raw", f"--output={output}"]
        line += ["--rate=200", f"--pid={testbed.nodes[1].pid}"]
        with subprocess.Popen(line, stdout=subprocess.PIPE) as spy:
            try:
                assert spy.stdout is not None
                spy.stdout.readline()  # It has attached.
                yield
            finally:
                spy.send_signal(signal.SIGINT)
                spy.communicate()

    def _fio(self, testbed: ColdTestbed, job: Job, disk: Path, *, once: bool = False) -> Run:
        """Run a job; with `once`, it takes no block twice."""
        line = command(job, disk, testbed.size_bytes, self._arguments.runtime)
        if once:
            line = [word for word in line if word not in ("--time_based", "--norandommap")]
        before_s = testbed.daemons_s()
        output = subprocess.run(line, check=True, stdout=subprocess.PIPE, text=True).stdout
        spent_s = max(testbed.daemons_s() - before_s, 1e-6)
        return Run(evaluate(job, output).value, moved_bytes(output) / 1e6 / spent_s)

    def _run(self, testbed: ColdTestbed, job: Job, disk: Path) -> Run:
        with in_use(disk):
            run = self._fio(testbed, job, disk)
            _flush(disk)  # Or the next run would pay for this one's writes.
        return run

    def _subject(self, job: Job, disk: Path) -> Run:
        with self._profiled(self._pooled, job.title):
            return self._run(self._pooled, job, disk)

    def _in_turns(self, ours: Callable[[], Run], other: Callable[[], Run]) -> list[tuple[Run, Run]]:
        """Return pairs of runs; each goes first in every other turn."""
        pairs = []
        for turn in self._turns:
            early = other() if turn % 2 else None
            pairs.append((ours(), early or other()))
        return pairs

    def idle(self) -> Iterator[Row]:
        """Compare two idle clusters, in the same seconds."""
        _ = self._hot_disks
        both, window_s = (self._pooled, self._plain), 3 * self._arguments.runtime
        time.sleep(2 * window_s)  # Until what was written is flushed and counted.
        turns = []
        for _turn in self._turns:
            with self._profiled(self._pooled, ""):
                before = [testbed.daemons_s() for testbed in both]
                time.sleep(window_s)
                spent = [one.daemons_s() - then for one, then in zip(both, before, strict=True)]
            turns.append([100 * each / window_s / self._pooled.node_count for each in spent])
        pooled, plain = zip(*turns, strict=True)
        note = f"{median(pooled):.2f} / {median(plain):.2f} % of a core; should stay idle"
        ratios = [first / max(second, 1e-6) for first, second in turns]
        yield row("a daemon's processor time, with / without a pool", ratios, "times", note=note)

    def hot(self) -> Iterator[Row]:
        """Compare hot data in a cluster with a cold pool and in one without."""
        ours, other = self._hot_disks
        for job in self._jobs:
            runs = partial(self._subject, job, ours), partial(self._run, self._plain, job, other)
            yield ratio_row(job, self._in_turns(*runs), 0.97)

    def hot_packing(self) -> Iterator[Row]:
        """Compare as `hot` does, while other disks are packed."""
        testbed, (ours, other) = self._pooled, self._hot_disks
        testbed.pause_packing(True)
        for job in self._jobs:
            rates: list[float | None] = []
            beside = partial(self._beside_packing, job, ours, rates)
            turns = self._in_turns(beside, partial(self._run, self._plain, job, other))
            found = ratio_row(job, turns, 0.8)
            if known := [rate for rate in rates if rate is not None]:
                found["note"] += f"; packing {median(known):.0f} MB/s"
            if None in rates:
                found["met"] = None
                found["note"] += "; packing ended early: use a larger --size"
            yield found
        testbed.pause_packing(False)
        testbed.wait_packed()
        testbed.end_packing()

    def _beside_packing(self, job: Job, disk: Path, rates: list[float | None]) -> Run:
        """Run a job, and add the MB/s of packing to `rates`: None if it ran out of data."""
        testbed = self._pooled
        if testbed.backlog_bytes() < 2 * testbed.size_bytes:
            testbed.make_due(testbed.filled(size_bytes=2 * testbed.size_bytes))
        with in_use(disk), self._profiled(testbed, job.title):
            # Daemons resume within a second, and must meet a load: else they use up the backlog.
            warm_up = command(job, disk, testbed.size_bytes, 1.0)
            with subprocess.Popen(warm_up, stdout=subprocess.DEVNULL):
                testbed.pause_packing(False)
            before, began = testbed.backlog_bytes(), time.monotonic()
            run = self._fio(testbed, job, disk)
            left, took_s = testbed.backlog_bytes(), time.monotonic() - began
            testbed.pause_packing(True)
            _flush(disk)
        rates.append((before - left) / 1e6 / took_s if left > 0 else None)
        testbed.settle()
        return run

    def packing(self) -> Iterator[Row]:
        """Measure packing without clients, until the other copies have followed."""
        testbed, size_bytes, rates = self._pooled, 2 * self._arguments.size, []
        for _ in self._turns:
            disk = testbed.filled(size_bytes=size_bytes)
            testbed.settle()
            with self._profiled(testbed, ""):
                before_s = testbed.daemons_s()
                testbed.make_due(disk)
                testbed.wait_packed()
                rates.append(size_bytes / 1e6 / (testbed.daemons_s() - before_s))
            testbed.end_packing()
        stored = testbed.total("stored_bytes") / testbed.total("packed_bytes")
        yield row("packing", rates, PER_CORE, least=60, note=f"shards: {stored:.2f} of the data")

    def writes(self) -> Iterator[Row]:
        """Compare first writes over packed blocks and over a snapshot's."""
        testbed, shards = self._pooled, []

        def over_packs() -> Run:
            disk = testbed.packed()
            with testbed.shard_reads() as were_read, in_use(disk):
                _flush(disk)
                # `in_use` changes one byte, which needs a shard.
                if not were_read():
                    raise StartError("reads of shards cannot be seen on this file system")
                with self._profiled(testbed, ""):
                    run = self._fio(testbed, DEEP_WRITE, disk, once=True)
                _flush(disk)
                shards.append(were_read())
            return run

        def over_snapshot() -> Run:
            disk = testbed.filled()
            testbed.sheepctl("vdi", "snapshot", disk.name, "--tag", "before")
            testbed.settle()
            with in_use(disk):
                run = self._fio(testbed, DEEP_WRITE, disk, once=True)
                _flush(disk)
            return run

        yield ratio_row(DEEP_WRITE, self._in_turns(over_packs, over_snapshot), 0.9)
        yield row("shards read meanwhile", [sum(shards)], "files", most=0)

    def reads(self, share: float = 1.0) -> Iterator[Row]:
        """Compare reads of packed and of replicated data, by a mount without local reads."""
        cold, replicated = self._cold_disk, self._replicated_disk
        for job in (DEEP_READ, LARGE_READ):
            for disk in (cold, replicated):
                _read_whole(disk)  # Some machines drop idle pages within seconds.
            other = partial(self._run, self._pooled, job, replicated)
            turns = self._in_turns(partial(self._subject, job, cold), other)
            yield ratio_row(job, turns, None if job is LARGE_READ else 0.4 * share)
        note = f"replicated: {median(run.per_core for _, run in turns):,.0f}"
        rates = [run.per_core for run, _ in turns]
        yield row(LARGE_READ.title, rates, PER_CORE, least=200 * share, note=note)

    def degraded(self) -> Iterator[Row]:
        """Compare as `reads` does, with as many nodes dead as the code allows."""
        testbed, _ = self._pooled, (self._cold_disk, self._replicated_disk)
        testbed.kill(list(testbed.nodes)[-self._code.parity :])
        before = testbed.total("degraded_reads")
        yield from self.reads(0.5)
        yield row("reads that decoded", [testbed.total("degraded_reads") - before], "", least=1)

    def rebuilding(self) -> Iterator[Row]:
        """Measure once what giving up a node costs with cold data, beyond an empty cluster."""
        # New maps for all groups cost as much as rebuilding a benchmark's few packs.
        fixed_s, _ = self._lose_node(0)
        spent_s, shards = self._lose_node(4 * self._arguments.size)
        data_mb, net_s = len(shards) * OBJECT_SIZE / 1e6, spent_s - fixed_s
        note = f"{len(shards)} packs and their objects' headers: {spent_s:.1f} s of a core"
        whole = row("rebuilding, all included", [data_mb / spent_s], PER_CORE, note=note)
        if net_s < fixed_s / 2:
            yield {**whole, "note": f"{note}, {fixed_s:.1f} s if empty: use a larger --size"}
            return
        yield whole
        note = f"less {fixed_s:.1f} s; {sum(shards) / 1e6 / net_s:.0f} in bytes of new shards"
        yield row("beyond an empty cluster", [data_mb / net_s], PER_CORE, least=100, note=note)

    def _lose_node(self, size_bytes: int) -> tuple[float, list[int]]:
        """Give up a node of a new cluster; return the daemons' seconds, and its shards' sizes."""
        while self._running:
            self._running.pop().destroy()
        testbed = self._start(f"rebuilding{size_bytes}", with_pool=True)
        if size_bytes:
            testbed.packed(size_bytes=size_bytes)
        victim = testbed.node_count
        lost = {shard.name: shard.stat().st_size for shard in testbed.shards(victim)}
        testbed.kill([victim])
        with self._profiled(testbed, "full" if size_bytes else "empty"):
            before_s = testbed.daemons_s()
            testbed.give_up_dead()
            wait_slowly(testbed.is_whole, "rebuilding")
            testbed.settle()
            spent_s = testbed.daemons_s() - before_s
        kept = {shard.name for n in testbed.nodes if n != victim for shard in testbed.shards(n)}
        if missing := lost.keys() - kept:
            raise StartError(f"{len(missing)} of {len(lost)} shards were not rebuilt")
        return spent_s, list(lost.values())

    def memory(self) -> Iterator[Row]:
        """Compare catalogs whose objects each name one pack, and none."""
        named, plain = _catalog_bytes(with_packs=True), _catalog_bytes(with_packs=False)
        note = f"an object without one: {plain / NAMES:.0f}"
        yield row("a pack's name", [(named - plain) / NAMES], "bytes", most=64, note=note)


PARTS: dict[str, Callable[[Bench], Iterator[Row]]] = {
    "memory": Bench.memory,
    "idle": Bench.idle,
    "hot": Bench.hot,
    # While there are few objects: a new policy has the daemons look at all of them.
    "packing": Bench.packing,
    "hot-packing": Bench.hot_packing,
    "writes": Bench.writes,
    "reads": Bench.reads,
    # These two come last, as they kill nodes.
    "degraded": Bench.degraded,
    "rebuilding": Bench.rebuilding,
}


def _flush(disk: Path) -> None:
    with disk.open("r+b") as file:
        os.fsync(file.fileno())


def _read_whole(disk: Path) -> None:
    line = ["fio", "--name=warm", f"--filename={disk}", "--ioengine=libaio", "--direct=1"]
    subprocess.run([*line, *LARGE_READ.options], check=True, stdout=subprocess.DEVNULL)


def _catalog_bytes(*, with_packs: bool) -> int:
    layer = make_layer(1, 1, COPIES)
    oids = array("Q", (data_object(layer, index) for index in range(NAMES)))
    entries = b"".join(
        ENTRY.pack(oid, 1, 0, 0, oid % GROUPS, COPIES, False, with_packs) for oid in oids
    )
    packs = [(oid, pack_id(POOL, COPIES, n << 8)) for n, oid in enumerate(oids) if with_packs]
    tracemalloc.start()
    try:
        catalog = ObjectCatalog(GROUPS)
        catalog.load(oids, entries, packs, quarantined=0)
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


def measure(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Run the chosen parts."""
    rows, seconds = [], {}
    with ExitStack() as stack:
        bench = Bench(arguments, directory, stack)
        for name in (name for name in PARTS if name in arguments.only):
            say(name)
            bench.part, began, before = name, time.monotonic(), read_counters(directory)
            found = [{"part": name, **each} for each in PARTS[name](bench)]
            is_disturbed = read_counters(directory).since(before).steal > MOST_STEAL
            seconds[name] = round(time.monotonic() - began, 1)
            for each in found:
                rows.append({**each, "disturbed": is_disturbed})
                say(f"  {_line(rows[-1])}")  # So that an interrupted benchmark is not in vain.
    settings = {name: getattr(arguments, name) for name in ("code", "size", "runtime", "turns")}
    return {**settings, "figures": rows, "seconds": seconds}


def _line(found: Row) -> str:
    form = ".2f" if found["unit"] == "times" else ",.0f"
    result, turns = f"{found['value']:{form}} {found['unit']}".strip(), found["turns"]
    if len(turns) > 1:
        result += f" ({turns[0]:{form}}, {turns[-1]:{form}})"
    signs = {"least": "≥", "most": "≤"}
    target = "".join(f"{s} {found[key]:g}" for key, s in signs.items() if found[key] is not None)
    met = {True: "yes", False: "NO", None: "-"}[found["met"]]
    part = found["part"] + " ~" * found["disturbed"]
    return f"| {' | '.join([part, found['figure'], result, target or '-', met, found['note']])} |"


def table(results: dict[str, Any]) -> str:
    """Return the results as a Markdown table, ready for docs/reference/performance.md."""
    lines = ["| part | figure | median (lowest, highest) | target | met | note |"]
    lines += ["| --- " * 6 + "|", *map(_line, results["figures"])]
    lines += ["", f"Code {results['code']}; it took {sum(results['seconds'].values()):.0f} s."]
    if any(found["disturbed"] for found in results["figures"]):
        lines.append(f"~ The hypervisor took over {MOST_STEAL:.0%} of the processors.")
    return "\n".join(lines)


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(prog="tools/bench cold", description=__doc__)
    add, names = parser.add_argument, list(PARTS)
    size = argument_type(lambda text: parse_size(text, "size", OBJECT_SIZE))
    turns = argument_type(lambda text: parse_count(text, "turns", 1, 1000))
    runtime = argument_type(lambda text: max(parse_duration(text, "runtime", "s"), 0.01))
    add("--only", nargs="+", choices=names, default=names, metavar="PART", help=", ".join(names))
    add("--code", choices=("2+1", "4+2"), default="2+1", help="of the cold pool (default 2+1)")
    add("--all-jobs", action="store_true", help="all of fio's jobs on hot data, not the main four")
    add("--turns", type=turns, default="3", metavar="N", help="runs of each job (default 3)")
    add("--runtime", type=runtime, default="1", metavar="S", help="seconds per run (default 1)")
    add("--size", type=size, default="128M", help="of a disk (default 128M)")
    add(
        "--profile",
        type=Path,
        metavar="DIR",
        help="have py-spy write one daemon's stacks there, for each run in the cluster with a pool;"
        " it slows the runs down",
    )
    add("--directory", help="for the clusters' data (default: the temporary one)")
    add("--json", action="store_true", help="print JSON instead of a table")
    return parser


def main() -> int:
    """Entry point."""
    parser = build_parser()
    arguments = parser.parse_args()
    if arguments.size % OBJECT_SIZE:
        parser.error("--size must be a multiple of 4M: the end of a disk might not be packed")
    if arguments.profile and not (shutil.which("py-spy") and arguments.profile.is_dir()):
        parser.error("--profile needs py-spy in the PATH, and a directory that exists")
    # At worst, each run beside packing uses up a backlog.
    disks = 8 * COPIES + arguments.turns * (2 * len(JOBS) + 3 * COPIES)
    place = place_for(parser, arguments.directory, disks * arguments.size, "a smaller --size")
    return run_in(place, partial(measure, arguments), table, arguments.json)
