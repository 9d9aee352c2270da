"""Measure recovery on a cluster of its own: what `tools/bench recovery` runs.

One of five nodes is killed and given up, twice: its share is copied to the others, first without
clients, for the speed, then beside fio, for what clients notice of it. With --shards the data is in
a cold pool. All runs on this machine, below one directory that is removed at the end.
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import subprocess
import sys
import threading
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from benchmarks.cold_testbed import ColdTestbed, wait_slowly
from benchmarks.fio_jobs import in_use, lay_out
from benchmarks.own_directory import place_for, run_in, say
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import StartError, wait_for
from sheepfs.core.errors import UsageError
from sheepfs.core.stripes import Code
from sheepfs.runtime.units import format_size, parse_size

PATIENCE_S = 3600.0
LOOK_EVERY_S = 0.5
NO_ANSWER_S = 30.0
RAMP_S = 2
CALM_LOOKS = 4
COPIES = 3
CODE = Code(2, 1)
HOT_BYTES = 32 << 20
"""The clients' disk, beside cold data."""
SPARE_BYTES = 2 << 30
"""The nodes' reserve, and what is not data."""


@dataclass(frozen=True, slots=True)
class Latency:
    """What fio saw of one kind of request, in milliseconds."""

    p50_ms: float
    p99_ms: float
    max_ms: float


@dataclass(frozen=True, slots=True)
class Copied:
    """What one recovery moved, and how fast."""

    bytes: int
    seconds: float

    @property
    def mb_per_s(self) -> float:
        """Megabytes per second, all nodes together."""
        return self.bytes / 1e6 / self.seconds


class Observer:
    """One program that shows the cluster's status again and again, from before the first figure.

    A program for each look kept one of two processors half busy, and made most of what it measured.
    """

    def __init__(self, cluster: LocalCluster) -> None:
        self._process = cluster.start_sheepctl(
            "cluster", "status", "--json", "--watch", str(LOOK_EVERY_S)
        )
        self._lines: SimpleQueue[str] = SimpleQueue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._lines.put(line)
        self._lines.put("")

    def next(self) -> dict[str, Any]:
        """Wait for the next look."""
        try:
            line = self._lines.get(timeout=NO_ANSWER_S)
        except Empty:
            raise StartError(f"no status of the cluster within {NO_ANSWER_S:g} s") from None
        if not line:
            raise StartError("the program that shows the cluster's status has ended")
        status: dict[str, Any] = json.loads(line)
        return status

    def skip(self) -> dict[str, Any]:
        """Let go of what has not been read, and wait for a look that begins after this."""
        for _ in range(self._lines.qsize() + 1):
            self.next()
        return self.next()

    def close(self) -> None:
        """End the program."""
        self._process.kill()
        self._reader.join()
        self._process.communicate()


class Bench:
    """A cluster with one VDI."""

    observer: Observer

    def __init__(
        self, directory: Path, nodes: int, size_bytes: int, iops: int, groups: int = 256
    ) -> None:
        self.cluster = ColdTestbed(directory / "data", size_bytes, CODE, nodes, groups)
        self._size = size_bytes
        self._iops = iops
        self.file = self.cluster.near / "bench.raw"

    def prepare(self) -> None:
        """Start everything and fill the VDI."""
        self.cluster.start()
        self.cluster.sheepctl("vdi", "create", "bench", str(self._size), "--copies", str(COPIES))
        wait_for(self.file.exists, 10, "the VDI's file")
        lay_out(self.file, self._size)
        self.observer = Observer(self.cluster)

    def _moved(self, status: dict[str, Any]) -> int:
        return sum(row["pulled_bytes"] or 0 for row in status["nodes"])

    def _is_done(self, status: dict[str, Any], moved: int) -> bool:
        return all(pool["whole"] == pool["groups"] for pool in status["pools"])

    def lose(self, number: int) -> None:
        """Kill a node, for long enough to be noticed, not to be given up."""
        self.cluster.sheepctl("cluster", "recovery", "--out-after", "1h")
        self.cluster.nodes[number].kill()
        self._lost = time.monotonic()
        wait_for(lambda: self._state(number) == "down", 30, f"node {number} to be missed")

    def give_up(self, in_s: float) -> None:
        """Let the lost node's share be copied, so many seconds from now."""
        self._before = self._moved(self.observer.skip())
        out_after_s = time.monotonic() - self._lost + in_s
        self.cluster.sheepctl("cluster", "recovery", "--out-after", f"{out_after_s:.0f}s")

    def recovered(self) -> Copied:
        """Wait until all copies are there again; timed by the looks that saw data move."""
        began, copied = time.monotonic(), Copied(0, 0.0)
        deadline = began + PATIENCE_S
        while True:
            status, now = self.observer.next(), time.monotonic()
            moved = self._moved(status) - self._before
            if not moved:
                began = now
            elif moved != copied.bytes:
                copied = Copied(moved, now - began)
            if moved and self._is_done(status, moved):
                return copied
            if now > deadline:
                raise StartError("recovery does not end")

    def wait_balanced(self) -> None:
        """Wait for the moves that follow a recovery: they would raise the quiet latency."""
        calm, deadline = 0, time.monotonic() + PATIENCE_S
        while calm < CALM_LOOKS:
            is_moving = any(pool["joining"] for pool in self.observer.next()["pools"])
            calm = 0 if is_moving else calm + 1
            if time.monotonic() > deadline:
                raise StartError("rebalancing does not end")

    def load(self, seconds: float) -> subprocess.Popen[str]:
        """Start fio: 4 KiB random reads and writes, at a steady rate; the first do not count."""
        depth = 4 if self._iops else 32
        return subprocess.Popen(
            [
                *("fio", "--name=load", f"--filename={self.file}", f"--size={self._size}"),
                *("--ioengine=libaio", "--direct=1", "--rw=randrw", "--rwmixread=50"),
                *("--bs=4k", f"--iodepth={depth}", "--time_based", f"--runtime={seconds}s"),
                *(f"--rate_iops={self._iops // 2},{self._iops // 2}", "--norandommap"),
                *("--randrepeat=0", f"--ramp_time={RAMP_S}s", "--output-format=json"),
            ],
            stdout=subprocess.PIPE,
            text=True,
        )

    def _state(self, number: int) -> str:
        port = f":{self.cluster.ports[f'node{number}']}"
        rows = self.observer.skip()["nodes"]
        return str(next(row["state"] for row in rows if row["address"].endswith(port)))

    def close(self) -> None:
        """End everything."""
        if hasattr(self, "observer"):
            self.observer.close()
        self.cluster.destroy()


class ShardBench(Bench):
    """The data is packed, and only shards count. Clients use a small disk beside it."""

    def prepare(self) -> None:
        self._size = HOT_BYTES
        super().prepare()
        self.cluster.create_pool()
        self.cluster.make_due(self.cluster.filled())
        wait_slowly(lambda: self.cluster.backlog_bytes() <= 0, "packing")

    def lose(self, number: int) -> None:
        super().lose(number)
        self._missing = {shard.name: shard.stat().st_size for shard in self.cluster.shards(number)}

    def _moved(self, status: dict[str, Any]) -> int:
        running = [number for number, node in self.cluster.nodes.items() if node.pid]
        names = {shard.name for number in running for shard in self.cluster.shards(number)}
        return sum(self._missing.get(name, 0) for name in names)

    def _is_done(self, status: dict[str, Any], moved: int) -> bool:
        is_rebuilt = self._before + moved == sum(self._missing.values())
        return is_rebuilt and super()._is_done(status, moved) and self.cluster.is_whole()


def latencies(fio: subprocess.Popen[str]) -> dict[str, Latency]:
    """Wait for fio and read what it saw."""
    output, _ = fio.communicate()
    job = json.loads(output[output.index("{") :])["jobs"][0]
    found = {}
    for side in ("read", "write"):
        times = job[side]["clat_ns"]
        found[side] = Latency(
            times["percentile"]["50.000000"] / 1e6,
            times["percentile"]["99.000000"] / 1e6,
            times["max"] / 1e6,
        )
    return found


def measure(bench: Bench, nodes: int, quiet_s: float) -> dict[str, Any]:
    """Run it all; without the part beside clients if `quiet_s` is 0."""
    say("filling the VDI")
    bench.prepare()
    say("a node is lost, no clients")
    bench.lose(nodes)
    bench.give_up(1)
    idle = bench.recovered()
    results: dict[str, Any] = {"idle": {**asdict(idle), "mb_per_s": idle.mb_per_s}}
    if not quiet_s:
        return results
    say(f"{idle.mb_per_s:,.0f} MB/s; now clients, without recovery")
    bench.wait_balanced()
    with in_use(bench.file):
        return results | _beside_clients(bench, nodes, quiet_s, idle)


def _beside_clients(bench: Bench, nodes: int, quiet_s: float, idle: Copied) -> dict[str, Any]:
    quiet = latencies(bench.load(quiet_s))
    say("another node is lost, with clients")
    bench.lose(nodes - 1)
    bench.give_up(RAMP_S + 1)
    fio = bench.load(PATIENCE_S)
    try:
        beside = bench.recovered()
        fio.send_signal(signal.SIGINT)
        during = latencies(fio)
    finally:
        fio.kill()
        fio.wait()
    return {
        "rate_ratio": beside.mb_per_s / idle.mb_per_s,
        "p99_ratio": max(during[side].p99_ms / quiet[side].p99_ms for side in quiet),
        "beside_clients": {**asdict(beside), "mb_per_s": beside.mb_per_s},
        "quiet": {side: asdict(found) for side, found in quiet.items()},
        "during": {side: asdict(found) for side, found in during.items()},
    }


def table(results: dict[str, Any]) -> str:
    """Return the results as Markdown tables, ready for docs/reference/performance.md."""
    lines = ["| recovery | moved | seconds | MB/s |", "| --- | --- | --- | --- |"]
    for key, title in (("idle", "without clients"), ("beside_clients", "beside clients")):
        if row := results.get(key):
            size, rate = format_size(row["bytes"]), row["mb_per_s"]
            lines.append(f"| {title} | {size} | {row['seconds']:.1f} | {rate:,.0f} |")
    if "quiet" not in results:
        return "\n".join(lines)
    lines += ["", "| 4 KiB | quiet p50, p99, max ms | during recovery | p99 ratio |"]
    lines.append("| --- | --- | --- | --- |")
    for side in ("read", "write"):
        quiet, during = results["quiet"][side], results["during"][side]
        cells = [
            ", ".join(f"{found[key]:.1f}" for key in ("p50_ms", "p99_ms", "max_ms"))
            for found in (quiet, during)
        ]
        ratio = during["p99_ms"] / quiet["p99_ms"]
        lines.append(f"| {side} | {cells[0]} | {cells[1]} | {ratio:.1f} |")
    lines.append(
        f"\nBeside clients: {results['rate_ratio']:.2f} of the idle rate (target: 0.33 or more),"
        f" and {results['p99_ratio']:.1f} times their p99 (target: 3 or less)."
    )
    return "\n".join(lines)


def space_needed(size: int, nodes: int, losses: int) -> int:
    """Bytes that all nodes together take on one disk; with less, recovery stops at the reserve."""
    return COPIES * size + COPIES * size * losses // nodes + SPARE_BYTES


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench recovery", description=__doc__)
    parser.add_argument("--size", default="1G", help="size of the VDI, of 3 copies (default 1G)")
    parser.add_argument("--nodes", type=int, default=5, help="storage daemons (default 5)")
    parser.add_argument(
        "--iops", type=int, default=400, help="requests of fio per second (400); 0: flat out"
    )
    parser.add_argument("--shards", action="store_true", help=f"of a {CODE} cold pool, not copies")
    parser.add_argument("--groups", type=int, default=256, help="placement groups (default 256)")
    parser.add_argument("--quiet", type=float, default=20, metavar="S", help="seconds without (20)")
    parser.add_argument("--idle", action="store_true", help="only the speed without clients")
    parser.add_argument("--directory", help="where the data goes (default: the temporary one)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of tables")
    arguments = parser.parse_args()
    try:
        size = parse_size(arguments.size)
    except UsageError as error:
        parser.error(str(error))
    if arguments.nodes < 5:
        parser.error("--nodes: two are lost and three must be left: use 5 or more")
    if not shutil.which("fio"):
        print("bench: fio is not installed: apt-get install fio", file=sys.stderr)
        return 1
    needed = space_needed(size, arguments.nodes, losses=1 if arguments.idle else 2)
    place = place_for(parser, arguments.directory, needed, "a smaller --size")
    quiet_s = 0 if arguments.idle else arguments.quiet

    def run(directory: Path) -> dict[str, Any]:
        kind = ShardBench if arguments.shards else Bench
        bench = kind(directory, arguments.nodes, size, arguments.iops, arguments.groups)
        try:
            return measure(bench, arguments.nodes, quiet_s)
        finally:
            bench.close()

    return run_in(place, run, table, arguments.json)
