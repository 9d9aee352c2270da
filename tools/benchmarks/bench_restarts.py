"""Measure how long many held disks pause when their mount restarts: `tools/bench restarts`.

Each disk has one block of data, which a thread overwrites and flushes every few seconds. The
mount's process is first replaced, as in an upgrade, and then killed and started again.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from benchmarks.machine_counters import peak_mib, processor_s
from benchmarks.other_version import unpack
from benchmarks.own_directory import place_for, run_in, say
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import StartError, process_start, wait_for

GIB = 1 << 30
BLOCK = b"data" * 1024
COMMIT_EVERY_S = 5.0
PARALLEL_CREATES = 4
DEADLINE_S = 600.0


def _commit(file: int) -> float:
    """Write and flush a block; return the seconds that it took."""
    began = time.monotonic()
    os.pwrite(file, BLOCK, 0)
    os.fdatasync(file)
    return time.monotonic() - began


def _create(size_bytes: int, path: Path) -> int:
    file = os.open(path, os.O_RDWR | os.O_CREAT)
    os.ftruncate(file, size_bytes)
    _commit(file)
    return file


def _commit_until(is_over: threading.Event, file: int, delay_s: float) -> list[float]:
    """Commit now and then, and once more after the event; return how long each commit took."""
    waits_s = []
    while True:
        time.sleep(delay_s)
        is_last = is_over.is_set()
        waits_s.append(_commit(file))
        if is_last:
            return waits_s
        delay_s = COMMIT_EVERY_S - waits_s[-1] % COMMIT_EVERY_S


def _run_guests(orders: Connection, disks: list[Path], size_bytes: int) -> None:
    """Hold the disks. Commit from one order to the next, and answer with the longest commit."""
    with ThreadPoolExecutor(PARALLEL_CREATES) as pool:
        files = list(pool.map(partial(_create, size_bytes), disks))
    delays_s = [COMMIT_EVERY_S * number / len(files) for number in range(len(files))]
    orders.send(0.0)
    while True:
        orders.recv()
        is_over = threading.Event()
        with ThreadPoolExecutor(len(files)) as pool:
            waits_s = pool.map(partial(_commit_until, is_over), files, delays_s)
            try:
                orders.recv()
            finally:
                is_over.set()
            orders.send(max(map(max, waits_s)))


@contextmanager
def _guests(disks: list[Path], size_bytes: int) -> Iterator[Connection]:
    """Run the guests in a process of their own.

    If this process had the disks open, the child that starts the next mount would close them, and
    so wait for the very mount that it is to become.
    """
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(
        target=_run_guests, args=(theirs, disks, size_bytes)
    )
    process.start()
    theirs.close()
    try:
        _answer(ours)
        yield ours
    finally:
        process.kill()


def _answer(guests: Connection) -> float:
    if not guests.poll(DEADLINE_S):
        raise StartError(f"a disk has not answered for {DEADLINE_S:.0f} s")
    try:
        return float(guests.recv())
    except EOFError:
        raise StartError("a request to a disk has failed") from None


def _restart(
    cluster: LocalCluster, mount: Path, guests: Connection, *, kills: bool
) -> dict[str, float]:
    """Restart the mount under load. Processor time counts until every disk has committed again."""
    process = cluster.mounts[mount]
    nodes = [pid for node in cluster.nodes.values() if (pid := node.pid)]
    old_pid = process.pid or 0
    guests.send("begin")
    time.sleep(COMMIT_EVERY_S)
    nodes_before_s = sum(map(processor_s, nodes))
    if kills:
        process.kill()
    cluster.start_mount(mount)
    wait_for(lambda: process_start(old_pid) is None, DEADLINE_S, "the old mount to end")
    guests.send("end")
    longest_s = _answer(guests)
    new_pid = process.pid or 0
    return {
        "longest commit, s": longest_s,
        "new mount, processor s": processor_s(new_pid),
        "nodes, processor s": sum(map(processor_s, nodes)) - nodes_before_s,
        "new mount, peak MiB": peak_mib(new_pid),
    }


def measure(count: int, size_bytes: int, directory: Path, commit: str = "") -> dict[str, Any]:
    """Return the kind of restart -> its figures, for this version or that of a commit."""
    cluster, mount = LocalCluster(directory / "data", 3), directory.resolve() / "mnt"
    if commit:
        cluster.env["PYTHONPATH"] = str(unpack(commit, directory.resolve() / "source"))
    disks = [mount / f"vm{number}.raw" for number in range(count)]
    with ExitStack() as stack:
        stack.callback(cluster.destroy)
        cluster.start()
        cluster.mount(mount)
        say(f"making {count} disks")
        guests = stack.enter_context(_guests(disks, size_bytes))
        say("replacing the mount")
        replaced = _restart(cluster, mount, guests, kills=False)
        say("killing the mount")
        return {"replaced": replaced, "killed": _restart(cluster, mount, guests, kills=True)}


def table(results: dict[str, Any]) -> str:
    """Return the results as a Markdown table."""
    names = list(results["killed"])
    rows = [["the mount is", *names], ["---"] * (1 + len(names))]
    for title, figures in results.items():
        rows.append([title, *(f"{value:.1f}" for value in figures.values())])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench restarts", description=__doc__)
    parser.add_argument("--disks", type=int, default=300, help="how many (default 300)")
    parser.add_argument("--gib", type=int, default=50, help="the size of each (default 50)")
    parser.add_argument("--commit", default="", help="measure the mount and nodes of this commit")
    parser.add_argument("--directory", help="for the cluster's data (default: the temporary one)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    if min(arguments.disks, arguments.gib) < 1:
        parser.error("--disks and --gib must be at least 1")
    place = place_for(parser, arguments.directory, 5 * GIB, "make room")
    run = partial(measure, arguments.disks, arguments.gib * GIB, commit=arguments.commit)
    return run_in(place, run, table, arguments.json)
