"""The jobs of `tools/bench workloads --profile vm`: what a VM gets at a real site.

All jobs go through QEMU, and most to one full disk, which is far larger than the caches. QEMU
keeps running from job to job, as that of a VM does.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks import boot_storm, vm_loads
from benchmarks.fio_jobs import MIB
from benchmarks.memory_limits import limited_memory
from benchmarks.own_directory import say
from benchmarks.repeating import repeating
from benchmarks.virtio_disk import Operation, VirtioDisk
from benchmarks.vm_loads import FLUSH, Load, drive, offsets
from benchmarks.workload_runs import WARM_UP, Tally
from benchmarks.workloads import Testbed
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE

DISK_BYTES = 8 << 30
CACHE_BYTES = 256 * MIB
"""What an OSD may cache, and roughly the page cache that is left to a node."""
MEMORY_BYTES = 192 * MIB + CACHE_BYTES
"""For each node and each mount. Linux charges the pages of local reads to the mount."""
QUIET_PAUSE_S = 0.5
COMMITTING_VMS = 8


class Site(Testbed):
    """A cluster whose first node is on the host of the near mount. Memory is scarce."""

    limits_memory = True
    _limits: ExitStack | None = None

    def address(self, name: str) -> str:
        """Put the other nodes at a second address of loopback, which counts as another host."""
        is_elsewhere = name.startswith("node") and name != "node1"
        return f"127.0.0.{2 if is_elsewhere else 1}:{self.ports.get(name)}"

    def is_listening(self, name: str) -> bool:
        host, port = self.address(name).split(":")
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    def always_encrypts(self, name: str) -> bool:
        return self.secure and name not in ("node1", "mount")

    def enter(self, name: str) -> list[str]:
        words = super().enter(name)
        if words and self.limits_memory and self._limits is not None:
            return [*self._limits.enter_context(limited_memory(MEMORY_BYTES)), *words]
        return words

    def start(self) -> None:
        self._limits = ExitStack()
        super().start()

    def destroy(self) -> None:
        super().destroy()
        if self._limits is not None:
            self._limits.close()


@dataclass(frozen=True, slots=True)
class VmJob:
    """One row.

    Attributes:
        name: what --only takes.
        commits: each write is followed by a flush, and the two count as one request.
        is_remote: no node is on the VM's host.
        has_neighbour: a second VM reads two blocks a second.
        is_in_mean: it counts in the geometric mean. New jobs do not, so that means stay comparable.
        run: measures a job that is more than one load on the full disk. It gets the mount.
    """

    name: str
    title: str
    operation: Operation
    size_kib: int
    depth: int
    is_sequential: bool = False
    commits: bool = False
    is_remote: bool = False
    has_neighbour: bool = False
    is_after_snapshot: bool = False
    is_in_mean: bool = True
    run: Callable[[Testbed, Path, float, Tally], None] | None = None

    def remote(self) -> VmJob:
        """Return the same job for a VM whose host has no node."""
        title = f"{self.title}, not local"
        return replace(self, name=f"remote-{self.name}", title=title, is_remote=True)

    def load(self, disk: VirtioDisk, disk_bytes: int, first_slot: int = 0) -> Load:
        """Return its requests for one disk."""
        size, then = self.size_kib * 1024, [FLUSH] if self.commits else []
        places = offsets(disk_bytes, size, self.is_sequential)
        requests = ([(self.operation, offset, size), *then] for offset in places)
        return Load(disk, range(first_slot, first_slot + self.depth), requests)


def _full_disk(testbed: Testbed, mount: Path) -> Path:
    if not (testbed.near / "full.raw").exists():
        say(f"  filling the disk in {testbed.directory}")
        testbed.full()
        testbed.wait_idle()
    return mount / "full.raw"


def copying(disk: VirtioDisk, disk_bytes: int) -> Load:
    """Return a load that copies the first half of a disk to the second, a MiB at a time."""
    half = disk_bytes // MIB // 2 * MIB
    requests = (
        [(Operation.READ, offset, MIB), (Operation.WRITE, half + offset, MIB)]
        for offset in offsets(half, MIB, is_sequential=True)
    )
    return Load(disk, range(_STREAM.depth), requests)


def _run_mixed(testbed: Testbed, mount: Path, runtime_s: float, tally: Tally) -> None:
    """Have several VMs commit, while one copies and one reads the full disk."""
    path = _full_disk(testbed, mount)
    small_bytes = max(testbed.size_bytes // 64 // MIB, 1) * MIB
    copy_bytes = COMMITTING_VMS * small_bytes
    small = [testbed.full(f"vm{number}", small_bytes) for number in range(COMMITTING_VMS)]
    committing = [testbed.through_qemu(one, _COMMITS.depth) for one in small]
    copied = testbed.through_qemu(testbed.full("copied", copy_bytes), _STREAM.depth)
    testbed.wait_idle()
    for seconds, sums in (WARM_UP * runtime_s, Tally()), (runtime_s, tally):
        commits = [_COMMITS.load(disk, small_bytes) for disk in committing]
        copier = copying(copied, copy_bytes)
        reader = replace(_READ, depth=8).load(testbed.through_qemu(path), testbed.size_bytes)
        vm_loads.measure(testbed, path, commits, seconds, sums, beside=[copier, reader])
        sums.reader_latencies.update(reader.latencies_ns)
        sums.copied_mib += len(copier.latencies_ns)


def _run_commits_and_reads(testbed: Testbed, mount: Path, runtime_s: float, tally: Tally) -> None:
    """Read beside commits that overlap. A write during a flush may block the disk's QEMU."""
    path = _full_disk(testbed, mount)
    disk = testbed.through_qemu(path)
    for seconds, sums in (WARM_UP * runtime_s, Tally()), (runtime_s, tally):
        commits = COMMITS_AND_READS.load(disk, testbed.size_bytes)
        reader = _READ.load(disk, testbed.size_bytes, first_slot=COMMITS_AND_READS.depth)
        vm_loads.measure(testbed, path, [commits], seconds, sums, beside=[reader])
        sums.reader_latencies.update(reader.latencies_ns)


_COMMITS = VmJob("commits", "commit of 4 KiB", Operation.WRITE, 4, 1, commits=True)
_READ = VmJob("reads-1", "4 KiB reads, depth 1", Operation.READ, 4, 1)
_WRITES = VmJob("writes", "4 KiB writes, depth 32", Operation.WRITE, 4, 32)
_STREAM = VmJob(
    "stream", "sequential 1 MiB writes, depth 4", Operation.WRITE, 1024, 4, is_sequential=True
)
_READS = (
    _READ,
    VmJob("reads", "4 KiB reads, depth 32", Operation.READ, 4, 32),
    VmJob("reads-16k", "16 KiB reads, depth 32", Operation.READ, 16, 32),
    VmJob("reads-64k", "64 KiB reads, depth 8", Operation.READ, 64, 8),
)
_STREAM_READS = replace(
    _STREAM,
    name="stream-reads",
    title="sequential 1 MiB reads, depth 4",
    operation=Operation.READ,
    is_in_mean=False,
)
_BOOT_STORM = VmJob(
    "boot-storm",
    f"boot storm of {boot_storm.VMS} clones, {boot_storm.READ_BYTES // 1024} KiB reads",
    Operation.READ,
    boot_storm.READ_BYTES // 1024,
    boot_storm.DEPTH,
    is_in_mean=False,
    run=boot_storm.run,
)
JOBS = (
    _COMMITS,
    _WRITES,
    VmJob("writes-16k", "16 KiB writes, depth 32", Operation.WRITE, 16, 32),
    _STREAM,
    *_READS,
    *(job.remote() for job in _READS),
    _STREAM_READS,
    _STREAM_READS.remote(),
    replace(
        _STREAM,
        name="stream-beside",
        title=f"{_STREAM.title}, beside a nearly idle VM",
        has_neighbour=True,
        is_in_mean=False,
    ),
    replace(
        _COMMITS,
        name="mixed",
        title=f"commits of {COMMITTING_VMS} VMs, beside a copy and random reads",
        is_in_mean=False,
        run=_run_mixed,
    ),
    _BOOT_STORM,
    _BOOT_STORM.remote(),
    # Last, because its snapshots stay.
    replace(
        _WRITES,
        name="snapshot-writes",
        title=f"{_WRITES.title}, after a snapshot",
        is_after_snapshot=True,
        is_in_mean=False,
    ),
)
COMMITS_AND_READS = replace(
    _COMMITS,
    name="commits-and-reads",
    title="commits, depth 4, beside reads of the same disk",
    depth=4,
    is_in_mean=False,
    run=_run_commits_and_reads,
)
"""Runs only if --only names it."""


def data_bytes(size_bytes: int) -> int:
    """Return about how much one copy of the disks and their snapshots takes."""
    snapshots, mixed = size_bytes // 8, size_bytes // 4
    return size_bytes + snapshots + mixed + min(boot_storm.TEMPLATE_BYTES, size_bytes)


def run_job(job: VmJob, testbed: Testbed, runtime_s: float, tally: Tally) -> None:
    """Warm up, and measure for `runtime_s` and a final flush."""
    mount = testbed.far if job.is_remote else testbed.near
    if job.run:
        job.run(testbed, mount, runtime_s, tally)
    else:
        _run_alone(job, testbed, _full_disk(testbed, mount), runtime_s, tally)
    testbed.wait_idle()


def _run_alone(job: VmJob, testbed: Testbed, path: Path, runtime_s: float, tally: Tally) -> None:
    disk = testbed.through_qemu(path)
    with _quiet_vm(testbed) if job.has_neighbour else nullcontext():
        drive([job.load(disk, testbed.size_bytes)], WARM_UP * runtime_s)
        if job.is_after_snapshot:
            testbed.snapshot(path)
        vm_loads.measure(testbed, path, [job.load(disk, testbed.size_bytes)], runtime_s, tally)


def _quiet_vm(testbed: Testbed) -> AbstractContextManager[None]:
    disk = testbed.through_qemu(testbed.full("quiet", OBJECT_SIZE))
    places = offsets(OBJECT_SIZE, BLOCK_SIZE, is_sequential=False)

    def read() -> None:
        disk.submit(0, Operation.READ, next(places), BLOCK_SIZE)
        disk.wait()

    return repeating(read, QUIET_PAUSE_S)
