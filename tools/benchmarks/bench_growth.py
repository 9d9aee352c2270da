"""Measure what grows with the number of objects: what `tools/bench growth` runs.

A storage daemon's data directory gets that many objects, as that of a node that was in use for
long. It is opened after a crash and after a clean stop; then it serves, while one thing after the
other is asked of it that has to do with all objects. All runs on this machine, below one directory
that is removed at the end.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from itertools import chain
from pathlib import Path
from typing import Any, TypeVar

import trio

from benchmarks import loop_turns as turns
from benchmarks import many_records
from benchmarks.bigstore import BYTES_OF_AN_OBJECT, fill, objects_of
from benchmarks.own_directory import place_for, run_in, say
from sheepctl.quickstart.local_cluster import LocalCluster, direct_opener
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.geometry import OBJECT_SIZE
from storaged.store.directory import Directory
from storaged.store.opening import open_store

COPIES = 2
GROUPS = 256
DELETED = 25_600
"""Objects of the VDI that is deleted: 100 GiB."""
VDIS, SNAPSHOTS = 2000, 14
WRITTEN = 20_000
"""Objects; a mount knows the last 16,384."""
WATCH_S = 20.0
PATIENCE_S = 600.0
_T = TypeVar("_T")


def in_new_process(work: Callable[..., _T], *arguments: Any) -> _T:
    """Return what a function returns in a process that has done nothing else."""
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, mp_context=context) as pool:
        return pool.submit(work, *arguments).result()


class Node:
    """A cluster of two, of which the first has all the objects."""

    def __init__(self, directory: Path) -> None:
        self.cluster = LocalCluster(directory, node_count=2)
        self.data = self.cluster.node_directory(1)
        self._notes = directory / "turns"
        self._read = 0

    def make(self) -> None:
        """Make the cluster with two VDIs, and end it in such a way that node 1 has everything."""
        self.cluster.start()
        for name in ("deleted", "kept"):
            self.cluster.sheepctl("vdi", "create", name, "4T", "--copies", str(COPIES))
        wait_for(lambda: self._status()["pools"], 30, "placement groups")
        self.cluster.nodes[2].kill()
        wait_for(lambda: self._state(2) == "down", 60, "node 2 to be missed")
        self.cluster.nodes[1].kill()

    def serve(self) -> None:
        """Start the daemon, with notes of what keeps its event loop busy."""
        self._notes.touch()
        node = self.cluster.nodes[1]
        argv = list(node.argv)
        at = argv.index("storaged.__main__")
        argv[at : at + 1] = [turns.__name__, str(self._notes)]
        node.argv = argv
        node.start()
        node.wait_ready(lambda: self.cluster.is_listening("node1"), PATIENCE_S)
        wait_for(lambda: self._state(1) in ("active", "recovering"), 60, "node 1 to be back")

    def longest_turns(self) -> dict[str, dict[str, Any]]:
        """Ask for one thing after the other; return the longest turn of the event loop in each."""
        steps: dict[str, Callable[[], None]] = {
            "status and `df`": lambda: self._repeat(self._status),
            "metrics": lambda: self._repeat(self._scrape),
            "list of all objects": lambda: self._check(),
            "scrubbing": lambda: self._scrub(),
            "a VDI of 100 GiB is deleted": lambda: self._delete(),
            "a node comes back and copies": lambda: self._join(),
            "it goes again": lambda: self._leave(),
        }
        found = {}
        _, self._read = turns.longest(self._notes, 0)
        for what, step in steps.items():
            say(what)
            step()
            found[what], self._read = turns.longest(self._notes, self._read)
        return found

    def family(self) -> dict[str, float]:
        """Return what a look at one family reads among very many."""
        cluster = self.cluster
        return trio.run(
            many_records.look, cluster.etcd_address, cluster.cluster, COPIES, VDIS, SNAPSHOTS
        )

    def mount_bytes_each(self) -> float:
        """Return the memory that a mount takes for each object written, beyond the first."""
        mount = self.cluster.directory / "mnt"
        self.cluster.sheepctl("vdi", "create", "written", "4T", "--copies", str(COPIES))
        self.cluster.mount(mount)
        pid = self.cluster.mounts[mount].pid
        taken = []
        with (mount / "written.raw").open("r+b", buffering=0) as file:
            for index in range(3 * WRITTEN):
                os.pwrite(file.fileno(), b"growth", index * OBJECT_SIZE)
                if index % 500 == 499:
                    os.fsync(file.fileno())
                if index + 1 in (WRITTEN, 3 * WRITTEN):
                    taken.append(_resident_bytes(pid))
        return (taken[1] - taken[0]) / (2 * WRITTEN)

    def close(self) -> None:
        """End everything."""
        self.cluster.destroy()

    def _repeat(self, ask: Callable[[], object]) -> None:
        for _ in range(5):
            ask()
            time.sleep(1.1)  # Metrics are made once a second.

    def _status(self) -> dict[str, Any]:
        done = self.cluster.sheepctl("cluster", "status", "--json", check=False)
        return {"nodes": [], "pools": [], **json.loads(done.stdout or "{}")}

    def _node(self, number: int) -> dict[str, Any]:
        port = f":{self.cluster.ports[f'node{number}']}"
        rows = self._status()["nodes"]
        return next((row for row in rows if row["address"].endswith(port)), {"state": ""})

    def _state(self, number: int) -> str:
        return str(self._node(number)["state"])

    def _scrape(self) -> None:
        port = self.cluster.ports["node1-metrics"]
        with direct_opener().open(f"http://127.0.0.1:{port}/metrics", timeout=60) as reply:
            reply.read()

    def _check(self) -> None:
        self.cluster.sheepctl("cluster", "check", check=False, timeout_s=PATIENCE_S)

    def _scrub(self) -> None:
        self.cluster.sheepctl("scrub", "start")
        time.sleep(WATCH_S)
        self.cluster.sheepctl("scrub", "pause")

    def _delete(self) -> None:
        before = self._node(1)["objects"]
        self.cluster.sheepctl("vdi", "delete", "deleted", "--now")
        wait_for(lambda: self._node(1)["objects"] < before, PATIENCE_S, "objects to go")
        time.sleep(WATCH_S)

    def _join(self) -> None:
        self.cluster.start_node(2)
        wait_for(lambda: self._node(2).get("objects"), PATIENCE_S, "node 2 to copy")
        time.sleep(WATCH_S)

    def _leave(self) -> None:
        self.cluster.nodes[2].kill()
        wait_for(lambda: self._state(2) == "down", 60, "node 2 to be missed")
        time.sleep(WATCH_S / 4)


def start(directory: Path, is_clean: bool) -> dict[str, float]:
    """Open the data directory and leave it as asked; return seconds, objects, bytes for each."""
    before = _resident_bytes()
    began = time.monotonic()
    store = open_store(Directory.open(directory), GROUPS)
    seconds = time.monotonic() - began
    taken = _resident_bytes() - before
    count = store.usage().objects
    store.close(clean=is_clean)
    return {"seconds": seconds, "objects": count, "bytes_each": taken / max(1, count)}


def _resident_bytes(pid: int | str | None = "self") -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def drop_caches() -> bool:
    """Have everything read from the disk again; False: only root may."""
    os.sync()
    try:
        Path("/proc/sys/vm/drop_caches").write_text("3")
    except OSError:
        return False
    return True


def starts(data: Path, count: int) -> dict[str, Any]:
    """Put objects of two VDIs into a data directory that was left uncleanly, and start it."""
    say(f"making {count:,} objects")
    began = time.monotonic()
    deleted = min(count // 4, DELETED)
    oids = chain(objects_of(0, COPIES, deleted), objects_of(1, COPIES, count - deleted))
    fill(data, oids)
    results: dict[str, Any] = {"objects": count, "made_s": time.monotonic() - began}
    say("the first start reads all of the index")
    results["without_index"] = in_new_process(start, data, False)
    results["is_cold"] = drop_caches()
    say("start after a crash")
    results["crash"] = in_new_process(start, data, True)
    drop_caches()
    say("start after a clean stop")
    results["clean"] = in_new_process(start, data, False)
    return results


def measure(directory: Path, count: int, is_short: bool) -> dict[str, Any]:
    """Run it all; if `is_short`, only what needs no cluster."""
    if is_short:
        open_store(Directory.open(directory, cluster="growth", create=True), GROUPS).close(
            clean=False
        )
        return starts(directory, count)
    node = Node(directory)
    try:
        node.make()
        results = starts(node.data, count)
        say("now as a daemon")
        node.serve()
        results["turns"] = node.longest_turns()
        say(f"{VDIS:,} VDIs with {SNAPSHOTS} snapshots each")
        results["family"] = node.family()
        say("a mount writes to many objects")
        results["mount_bytes_each"] = node.mount_bytes_each()
        return results
    finally:
        node.close()


def table(results: dict[str, Any]) -> str:
    """Return the results as Markdown tables, ready for docs/reference/performance.md."""
    how = "nothing cached" if results["is_cold"] else "cached, as only root can drop caches"
    rows = {
        f"start after a crash, {how}": f"{results['crash']['seconds']:.1f} s",
        f"start after a clean stop, {how}": f"{results['clean']['seconds']:.1f} s",
        "start without summaries": f"{results['without_index']['seconds']:.0f} s",
        "memory for each object": f"{results['crash']['bytes_each']:.0f} bytes",
    }
    if family := results.get("family"):
        rows[f"records read once a snapshot is deleted, of {family['all']:,}"] = str(family["read"])
        each = results["mount_bytes_each"]
        rows["memory of a mount for each further object written"] = f"{each:.0f} bytes"
    lines = [f"| {results['objects']:,} objects | |", "| --- | --- |"]
    lines += [f"| {what} | {value} |" for what, value in rows.items()]
    if turns := results.get("turns"):
        lines += [
            "",
            "| what goes on | longest turn of the event loop | task |",
            "| --- | --- | --- |",
        ]
        for what, turn in turns.items():
            lines.append(f"| {what} | {turn['ms']:.1f} ms | {turn['task']} |")
    return "\n".join(lines)


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench growth", description=__doc__)
    parser.add_argument("--objects", type=int, default=1_000_000, help="default 1,000,000")
    parser.add_argument("--starts", action="store_true", help="only starts and memory, no daemon")
    parser.add_argument("--directory", help="where the data goes (default: the temporary one)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    needed = arguments.objects * BYTES_OF_AN_OBJECT * 11 // 10
    place = place_for(parser, arguments.directory, needed, "fewer --objects")

    def run(directory: Path) -> dict[str, Any]:
        return measure(directory / "cluster", arguments.objects, arguments.starts)

    return run_in(place, run, table, arguments.json)
