"""The jobs of `tools/bench workloads`: small requests on large, snapshotted or cold disks."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from benchmarks import postgres
from benchmarks.fio_jobs import MIB, lay_out
from benchmarks.machine_counters import peak_mib
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE

DISKS = 8
FIRST_WRITES = 4000
_WITHOUT_LOCAL_READS = """
from sheepfs.replication.local_copies import LocalCopies
assert LocalCopies.asked
LocalCopies.asked = lambda *_: None
"""
"""Has a mount read as if the nodes were on other hosts."""
_ENCRYPTING = """
from sheepfs.net import key_exchange
assert key_exchange.host_id
key_exchange.host_id = lambda: ""
"""
"""Has a program encrypt as if all others were on other hosts."""
_THEN_RUN = """
import runpy, sys
del sys.argv[:3]
runpy.run_module(sys.argv[0], run_name="__main__")
"""
"""Runs the `python -m MODULE …` that follows on the command line."""


class Testbed(LocalCluster):
    """A cluster with the disks that the jobs need, each made at its first use.

    Args:
        source: a tree of another version, whose daemons and mounts run instead of ours.
        encrypted: it has certificates, and encrypts all traffic.
    """

    def __init__(
        self,
        directory: Path,
        size_bytes: int,
        spread_bytes: int,
        source: Path | None = None,
        encrypted: bool = False,
        node_count: int = 3,
    ) -> None:
        super().__init__(directory, node_count, secure=encrypted)
        self.size_bytes, self.spread_bytes = size_bytes, spread_bytes
        if source is not None:
            self.env["PYTHONPATH"] = str(source)
        self.near, self.far = self.directory / "mnt", self.directory / "far"
        self._numbers = count()

    def enter(self, name: str) -> list[str]:
        patches = _WITHOUT_LOCAL_READS if name == "mount2" else ""
        if self.secure and name.startswith(("node", "mount")):
            patches += _ENCRYPTING
        return [sys.executable, "-c", patches + _THEN_RUN] if patches else []

    def start(self) -> None:
        super().start()
        self.sheepctl("scrub", "pause")
        self.mount(self.near)
        self.mount(self.far)

    def full(self, name: str = "full", size_bytes: int = 0, mount: Path | None = None) -> Path:
        """Return a disk that is written from end to end."""
        path = (mount or self.near) / f"{name}.raw"
        if not path.exists():
            _make(path, size_bytes or self.size_bytes)
            lay_out(path, size_bytes or self.size_bytes)
        return path

    def spread(self) -> Path:
        """Return a large disk with one block in each object."""
        path = self.near / "spread.raw"
        if not path.exists():
            _write_each_object(_make(path, self.spread_bytes))
        return path

    def empty(self) -> Path:
        """Return a new disk."""
        return _make(self.near / f"empty{next(self._numbers)}.raw", 40 * self.size_bytes)

    def snapshotted(self) -> Path:
        """Return a full disk right after a snapshot."""
        path = self.full("snapshotted")
        self.sheepctl("vdi", "snapshot", path.name, "--tag", f"t{next(self._numbers)}")
        return path

    def overlaid(self) -> Path:
        """Return a disk that was written a little everywhere since its last snapshot."""
        return _write_each_object(self.snapshotted())

    def several(self) -> list[Path]:
        """Return small, full disks."""
        return [self.full(f"vm{n}", max(self.size_bytes // DISKS, MIB)) for n in range(DISKS)]

    def database(self) -> Path:
        """Return a new disk for PostgreSQL."""
        return _make(self.near / f"database{next(self._numbers)}.raw", postgres.DISK_BYTES)

    def peak_mib(self) -> dict[str, float]:
        """Return the highest resident memory so far of any daemon, and of any mount."""
        kinds = {"daemon": self.nodes.values(), "mount": self.mounts.values()}
        return {
            kind: max(peak_mib(process.pid) for process in processes if process.pid)
            for kind, processes in kinds.items()
        }

    def evict(self) -> None:
        """Drop the nodes' files from the page cache; other files stay."""
        for number in self.nodes:
            for folder, _, names in os.walk(self.node_directory(number)):
                for name in names:
                    _evict(Path(folder, name))


def _make(path: Path, size_bytes: int) -> Path:
    with path.open("wb") as file:
        file.truncate(size_bytes)
    return path


def _evict(path: Path) -> None:
    try:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    except FileNotFoundError:
        pass  # A daemon has just removed it.


def _write_each_object(path: Path) -> Path:
    _at_each_object(path, "write", "--end_fsync=1")
    return path


def _read_each_object(path: Path) -> None:
    _at_each_object(path, "read")


def _at_each_object(path: Path, how: str, *options: str) -> None:
    size = path.stat().st_size // OBJECT_SIZE * BLOCK_SIZE
    step = f"--rw={how}:{OBJECT_SIZE - BLOCK_SIZE}"
    _fio(path, step, f"--bs={BLOCK_SIZE}", "--iodepth=32", f"--io_size={size}", *options)


def _read_whole(path: Path) -> None:
    _fio(path, "--rw=read", "--bs=1M", "--iodepth=4")


def _fio(path: Path, *options: str) -> None:
    line = ["fio", "--name=prepare", f"--filename={path}", "--ioengine=libaio", "--direct=1"]
    subprocess.run([*line, *options], check=True, stdout=subprocess.DEVNULL)


@dataclass(frozen=True, slots=True)
class Workload:
    """One row.

    Attributes:
        name: what --only takes.
        disks: returns its disks, ready for a run; fio runs one job on each.
        options: fio's, separated by blanks.
        is_cold: the nodes' files are not cached when it begins.
        warm_up: reads what is meant to be cached: some machines drop idle pages within seconds.
    """

    name: str
    title: str
    disks: Callable[[Testbed], Path | list[Path]]
    options: str
    is_cold: bool = False
    warm_up: Callable[[Path], None] = lambda path: None


_AGAIN = "--time_based --norandommap"
_WRITES = f"--rw=randwrite --iodepth=32 {_AGAIN}"
_READS = f"--rw=randread --iodepth=32 {_AGAIN}"
_COMMITS = f"--rw=randwrite --fsync=1 {_AGAIN}"
_ONE_BLOCK = f"--blockalign={OBJECT_SIZE}"
_EACH_ONCE = "--rw=randread --iodepth=32"

WORKLOADS = (
    Workload("spread-writes", "spread writes, depth 32", Testbed.spread, f"{_WRITES} {_ONE_BLOCK}"),
    Workload(
        "spread-reads",
        "spread reads, depth 32",
        Testbed.spread,
        f"{_READS} {_ONE_BLOCK}",
        warm_up=_read_each_object,
    ),
    Workload(
        "snapshot-reads",
        "reads after a snapshot, depth 32",
        Testbed.overlaid,
        _READS,
        warm_up=_read_whole,
    ),
    Workload("snapshot-commits", "commits after a snapshot", Testbed.snapshotted, _COMMITS),
    Workload(
        "first-writes",
        "first writes to an empty disk, depth 32",
        Testbed.empty,
        f"--rw=randwrite --iodepth=32 --number_ios={FIRST_WRITES}",
    ),
    Workload("commits", "commit (write, fsync)", Testbed.full, _COMMITS),
    Workload(
        "batches", "16 writes, then fsync", Testbed.full, f"--rw=randwrite --fsync=16 {_AGAIN}"
    ),
    Workload("many-commits", f"commits on {DISKS} disks at once", Testbed.several, _COMMITS),
    Workload("cold-reads", "cold reads, depth 32", Testbed.full, _EACH_ONCE, is_cold=True),
    Workload(
        "remote-reads",
        "cold reads, depth 32, not local",
        lambda testbed: testbed.full("far", mount=testbed.far),
        _EACH_ONCE,
        is_cold=True,
    ),
    Workload("writes", "writes, depth 32", lambda testbed: testbed.full("warm"), _WRITES),
    Workload(
        "mixed",
        "70/30, depth 16",
        lambda testbed: testbed.full("warm"),
        f"--rw=randrw --rwmixread=70 --iodepth=16 {_AGAIN}",
        warm_up=_read_whole,
    ),
)
