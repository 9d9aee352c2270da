"""The jobs of `tools/bench workloads`: I/O on large, snapshotted, empty or uncached disks."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import ClassVar

from benchmarks import call_counter, debian_limits, postgres
from benchmarks.fio_jobs import MIB, in_use
from benchmarks.machine_counters import SECTOR, peak_mib, processor_s
from benchmarks.own_directory import say
from benchmarks.virtio_disk import SLOTS, VirtioDisk, virtio_disk
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import ManagedProcess
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE

DISKS = 8
FIRST_WRITES = 4000
IDLE_CORES = 0.1
IDLE_FOR_S = 0.25
IDLE_WITHIN_S = 60.0
_WITHOUT_LOCAL_READS = """
from sheepfs.replication import object_reader
if hasattr(object_reader, "LocalCopies"):
    assert object_reader.LocalCopies.asked
    object_reader.LocalCopies.asked = lambda *_: None
if hasattr(object_reader, "local_segments") or not hasattr(object_reader, "LocalCopies"):
    from sheepfs.replication.local_segments import LocalSegments
    assert LocalSegments._add
    LocalSegments._add = lambda *_: None
"""
"""Has a mount read as if the nodes were on other hosts."""
_ENCRYPTING = """
from sheepfs.net import key_exchange
assert key_exchange.host_id
key_exchange.host_id = lambda: ""
"""
"""Has a program encrypt as if all others were on other hosts."""
SERIAL_WRITES = """
import types
from sheepfs.mount import protocol
assert "OpenFlag" in protocol.amend_open.__code__.co_names
protocol.OpenFlag = types.SimpleNamespace(
    **protocol.OpenFlag.__members__ | {"PARALLEL_DIRECT_WRITES": 0}
)
"""
"""Has the kernel lock a file for each write, as one without FOPEN_PARALLEL_DIRECT_WRITES does.

Source: Linux, fuse_direct_write_iter in fs/fuse/file.c.
"""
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

    runs_python = True
    """Its processes can count their Python calls."""
    aio = "threads"
    """QEMU's mode."""
    has_serial_writes = False
    """Its mounts run with `SERIAL_WRITES`."""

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
        self.fio_env: dict[str, str] = {}
        self._numbers = count()
        self._attached: set[Path] = set()
        self._in_qemu: dict[Path, VirtioDisk] = {}
        self._holds = ExitStack()

    def enter(self, name: str) -> list[str]:
        if not name.startswith(("node", "mount")):
            return []
        patches = debian_limits.PRELUDE
        if name == "mount2":
            patches += _WITHOUT_LOCAL_READS
        if self.has_serial_writes and name.startswith("mount"):
            patches += SERIAL_WRITES
        if self.always_encrypts(name):
            patches += _ENCRYPTING
        return [sys.executable, "-c", call_counter.PRELUDE + patches + _THEN_RUN]

    def always_encrypts(self, name: str) -> bool:
        """Return whether a program encrypts as if it were alone on its host."""
        return self.secure

    def start(self) -> None:
        super().start()
        self.sheepctl("scrub", "pause")
        self.mount(self.near)
        self.mount(self.far)

    def serving(self, disk: Path) -> list[ManagedProcess]:
        """Return the processes that a disk's requests pass."""
        return [self.mounts[disk.parent], *self.nodes.values()]

    def attach(self, path: Path) -> None:
        """Hold a disk as a VM does, until `detach_all`."""
        if path not in self._attached:
            self._holds.enter_context(in_use(path))
            self._attached.add(path)

    def through_qemu(self, path: Path, depth: int = SLOTS) -> VirtioDisk:
        """Return a disk as a VM sees it. Its QEMU runs until the other mount is used."""
        if any(other.parent != path.parent for other in self._in_qemu):
            self.detach_all()
        if path not in self._in_qemu:
            qemu = virtio_disk(
                f"qemu-{path.stem}", self.run, self.blockdev(path), self.fio_env, depth
            )
            self._in_qemu[path] = self._holds.enter_context(qemu)
        return self._in_qemu[path]

    def blockdev(self, path: Path) -> str:
        """Return the options by which QEMU reaches a disk."""
        return f"driver=file,aio={self.aio},filename={str(path).replace(',', ',,')}"

    def detach_all(self) -> None:
        """Release the disks, and with them what the mounts keep for them."""
        self._attached.clear()
        self._in_qemu.clear()
        self._holds.close()

    def wait_idle(self) -> None:
        """Wait until the daemons and mounts use next to no processor time."""

        def used_s() -> float:
            return sum(processor_s(pid) for one in self.processes() if (pid := one.pid))

        for _ in range(round(IDLE_WITHIN_S / IDLE_FOR_S)):
            before_s = used_s()
            time.sleep(IDLE_FOR_S)
            if used_s() - before_s < IDLE_CORES * IDLE_FOR_S:
                return
        say(f"  the cluster is still busy after {IDLE_WITHIN_S:.0f} s, and may slow the next run")

    def fio(self, paths: Sequence[Path], *options: str, needs_cache: bool = False) -> str:
        """Run one job on each disk, and return fio's output."""
        # Threads end with an interrupted fio; its processes would run on.
        line = ["fio", "--thread", *self.fio_engine(needs_cache), *options]
        line += [word for path in paths for word in (f"--name={path.stem}", self.fio_disk(path))]
        env = os.environ | self.fio_env
        return subprocess.run(line, check=True, stdout=subprocess.PIPE, text=True, env=env).stdout

    def fio_engine(self, needs_cache: bool) -> list[str]:
        """Return the options by which fio reaches the disks. See `Workload.needs_cache`."""
        return ["--ioengine=libaio", "--direct=1"]

    def fio_disk(self, path: Path) -> str:
        """Return the option that names a disk to fio."""
        return f"--filename={path}"

    def make(self, path: Path, size_bytes: int) -> Path:
        """Create an empty disk."""
        with path.open("wb") as file:
            file.truncate(size_bytes)
        return path

    def flush(self, path: Path, *, empties: bool) -> None:
        """Make a disk durable. If it `empties` the disk, that is not used again."""
        with path.open("r+b") as file:
            if empties:
                file.truncate(0)
            os.fsync(file.fileno())

    def read_whole(self, path: Path) -> None:
        """Read a disk from end to end."""
        self.fio([path], "--rw=read", *_LARGE.split())

    def read_each_object(self, path: Path) -> None:
        """Read the first block of each object."""
        self._at_each_object(path, "read")

    def write_each_object(self, path: Path) -> Path:
        """Write the first block of each object."""
        self._at_each_object(path, "write", "--end_fsync=1")
        return path

    def _at_each_object(self, path: Path, how: str, *options: str) -> None:
        size = path.stat().st_size // OBJECT_SIZE * BLOCK_SIZE
        step = f"--rw={how}:{OBJECT_SIZE - BLOCK_SIZE}"
        self.fio([path], step, f"--bs={BLOCK_SIZE}", "--iodepth=32", f"--io_size={size}", *options)

    def full(self, name: str = "full", size_bytes: int = 0, mount: Path | None = None) -> Path:
        """Return a disk that is written from end to end."""
        path = (mount or self.near) / f"{name}.raw"
        if not path.exists():
            self.fill([self.make(path, size_bytes or self.size_bytes)])
        return path

    def fill(self, paths: Sequence[Path]) -> None:
        """Write disks from end to end."""
        self.fio(paths, "--rw=write", *_LARGE.split(), "--end_fsync=1")

    def remote(self) -> Path:
        """Return a full disk whose mount reads as if the nodes were on other hosts."""
        return self.full("far", mount=self.far)

    def spread(self) -> Path:
        """Return a large disk with one block in each object."""
        path = self.near / "spread.raw"
        if not path.exists():
            say(f"  writing to each of {self.spread_bytes // OBJECT_SIZE:,} objects")
            self.attach(self.make(path, self.spread_bytes))
            self.write_each_object(path)
        return path

    def empty(self, times: int = 40) -> Path:
        """Return a new disk, so many times as large as a full one."""
        return self.make(self.near / f"empty{next(self._numbers)}.raw", times * self.size_bytes)

    def snapshotted(self) -> Path:
        """Return a full disk right after a snapshot."""
        path = self.full("snapshotted")
        self.snapshot(path)
        return path

    def snapshot(self, path: Path) -> None:
        """Take a snapshot of a disk."""
        self.sheepctl("vdi", "snapshot", path.name, "--tag", f"t{next(self._numbers)}")

    def clone(self, template: Path, paths: Sequence[Path]) -> None:
        """Make clones of one snapshot of a disk."""
        self.sheepctl("vdi", "snapshot", template.name, "--tag", "base")
        for path in paths:
            self.sheepctl("vdi", "clone", f"{template.name}@base", path.name)

    def overlaid(self) -> Path:
        """Return a disk that was written a little everywhere since its last snapshot."""
        return self.write_each_object(self.snapshotted())

    def several(self) -> list[Path]:
        """Return small, full disks."""
        return [self.full(f"vm{n}", max(self.size_bytes // DISKS, MIB)) for n in range(DISKS)]

    def database(self) -> Path:
        """Return a new disk for PostgreSQL."""
        return self.make(self.near / f"database{next(self._numbers)}.raw", postgres.DISK_BYTES)

    def peak_mib(self) -> dict[str, float]:
        """Return the highest resident memory so far of any daemon, and of any mount."""
        kinds = {"daemon": self.nodes.values(), "mount": self.mounts.values()}
        return {
            kind: max((peak_mib(one.pid) for one in processes if one.pid), default=0)
            for kind, processes in kinds.items()
        }

    def sync(self) -> None:
        """Write back the nodes' file system, without waiting for any other."""
        subprocess.run(["sync", "--file-system", self.directory], check=True)

    def evict(self) -> None:
        """Drop the nodes' files from the page cache; other files stay."""
        for number in self.nodes:
            for folder, _, names in os.walk(self.node_directory(number)):
                for name in names:
                    _evict(Path(folder, name))

    def evict_data(self) -> None:
        """Drop the nodes' data from the page cache, but not their indexes."""
        for number in self.nodes:
            for segment in self.node_directory(number).glob("segments/*[0-9]"):
                _evict(segment)


class LocalFiles(Testbed):
    """Plain files on the nodes' file system: one copy, no snapshots, and no cache."""

    def start(self) -> None:
        for folder in self.near, self.far:
            folder.mkdir(parents=True)

    def serving(self, disk: Path) -> list[ManagedProcess]:
        return []

    def through_qemu(self, path: Path, depth: int = SLOTS) -> VirtioDisk:
        return super().through_qemu(self.near / path.name, depth)

    def wait_idle(self) -> None:
        pass

    def snapshot(self, path: Path) -> None:
        pass

    def clone(self, template: Path, paths: Sequence[Path]) -> None:
        for path in paths:
            shutil.copyfile(template, path)


def data_bytes(size_bytes: int, spread_bytes: int) -> int:
    """Return at most how much one copy of the disks of all jobs takes."""
    return 8 * size_bytes + spread_bytes // 128


def _evict(path: Path) -> None:
    try:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    except FileNotFoundError:
        pass  # A daemon has just removed it.


@dataclass(frozen=True, slots=True)
class Workload:
    """One row.

    Attributes:
        name: what --only takes.
        disks: returns its disks, ready for a run; fio runs one job on each.
        options: fio's, separated by blanks.
        is_cold: the nodes' files are not cached when it begins.
        warm_up: reads what is meant to be cached: some machines drop idle pages within seconds.
        is_first: it writes a new disk, which is emptied afterwards. It is never cut short: the
            share of requests that create an object must not depend on the speed.
        is_after_snapshot: it needs a snapshot that is newer than the warm-up.
        needs_cache: only a write cache lets its writes overlap, so Ceph gets one too.
    """

    name: str
    title: str
    disks: Callable[[Testbed], Path | list[Path]]
    options: str
    is_cold: bool = False
    warm_up: Callable[[Testbed, Path], None] = lambda testbed, path: None
    is_first: bool = False
    is_after_snapshot: bool = False
    needs_cache: bool = False
    is_in_mean: ClassVar[bool] = True

    @property
    def has_rounds(self) -> bool:
        """Whether it uses up the state of its disks, which each round prepares anew."""
        return self.is_cold or self.is_first or self.is_after_snapshot


_AGAIN = "--time_based --norandommap"
_WRITES = f"--rw=randwrite --iodepth=32 {_AGAIN}"
_READS = f"--rw=randread --iodepth=32 {_AGAIN}"
_COMMITS = f"--rw=randwrite --fsync=1 {_AGAIN}"
_ONE_BLOCK = f"--blockalign={OBJECT_SIZE}"
_EACH_ONCE = "--rw=randread --iodepth=32"
_ONE_AT_A_TIME = "--rw=randread --iodepth=1"
_LARGE = "--bs=1M --iodepth=4"
_FROM_SECTOR_63 = f"--offset={63 * SECTOR}"
"""Older Windows guests start their partition there, so each write covers parts of two blocks."""

WORKLOADS = (
    Workload("spread-writes", "spread writes, depth 32", Testbed.spread, f"{_WRITES} {_ONE_BLOCK}"),
    Workload(
        "spread-reads",
        "spread reads, depth 32",
        Testbed.spread,
        f"{_READS} {_ONE_BLOCK}",
        warm_up=Testbed.read_each_object,
    ),
    Workload(
        "snapshot-reads",
        "reads after a snapshot, depth 32",
        Testbed.overlaid,
        _READS,
        warm_up=Testbed.read_whole,
    ),
    Workload(
        "snapshot-commits",
        "commits after a snapshot",
        Testbed.snapshotted,
        _COMMITS,
        is_after_snapshot=True,
    ),
    Workload(
        "first-writes",
        "first writes to an empty disk, depth 32",
        Testbed.empty,
        f"--rw=randwrite --iodepth=32 --number_ios={FIRST_WRITES} --end_fsync=1",
        is_first=True,
    ),
    Workload("commits", "commit (write, fsync)", Testbed.full, _COMMITS),
    Workload(
        "batches",
        "16 writes, then fsync",
        Testbed.full,
        f"--rw=randwrite --fsync=16 {_AGAIN}",
        needs_cache=True,
    ),
    Workload("many-commits", f"commits on {DISKS} disks at once", Testbed.several, _COMMITS),
    Workload("cold-reads-1", "uncached reads, depth 1", Testbed.full, _ONE_AT_A_TIME, is_cold=True),
    Workload("cold-reads", "uncached reads, depth 32", Testbed.full, _EACH_ONCE, is_cold=True),
    Workload(
        "remote-reads-1",
        "uncached reads, depth 1, not local",
        Testbed.remote,
        _ONE_AT_A_TIME,
        is_cold=True,
    ),
    Workload(
        "remote-reads",
        "uncached reads, depth 32, not local",
        Testbed.remote,
        _EACH_ONCE,
        is_cold=True,
    ),
    Workload("writes", "writes, depth 32", lambda testbed: testbed.full("warm"), _WRITES),
    Workload(
        "misaligned-writes",
        "writes, depth 32, partition at sector 63",
        lambda testbed: testbed.full("warm"),
        f"{_WRITES} {_FROM_SECTOR_63}",
    ),
    Workload(
        "mixed",
        "70/30, depth 16",
        lambda testbed: testbed.full("warm"),
        f"--rw=randrw --rwmixread=70 --iodepth=16 {_AGAIN}",
        warm_up=Testbed.read_whole,
    ),
    Workload(
        "large-writes",
        "1 MiB writes, depth 4",
        lambda testbed: testbed.full("large"),
        f"--rw=write {_LARGE} --time_based",
    ),
    Workload(
        "large-reads",
        "1 MiB reads, depth 4",
        lambda testbed: testbed.full("large"),
        f"--rw=read {_LARGE} --time_based",
        warm_up=Testbed.read_whole,
    ),
    Workload(
        "first-fill",
        "first fill, 1 MiB, depth 4",
        lambda testbed: testbed.empty(times=1),
        f"--rw=write {_LARGE} --end_fsync=1",
        is_first=True,
    ),
)
PGBENCH = Workload("pgbench", f"pgbench, {postgres.CLIENTS} clients", Testbed.database, "")
"""Not a job of fio: its requests are transactions."""
ON_REQUEST = (
    Workload(
        "reads",
        "reads, depth 32",
        lambda testbed: testbed.full("warm"),
        _READS,
        warm_up=Testbed.read_whole,
    ),
    PGBENCH,
)
"""Jobs that run only if --only names them."""
