"""The jobs of `tools/bench workloads --profile vm`: what a VM gets at a real site.

All jobs go through QEMU to one full disk, which is far larger than the caches. QEMU keeps running
from job to job, as that of a VM does.
"""

from __future__ import annotations

import random
import socket
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path

from benchmarks.fio_jobs import MIB
from benchmarks.memory_limits import limited_memory
from benchmarks.own_directory import say
from benchmarks.repeating import repeating
from benchmarks.virtio_disk import Completions, Operation, VirtioDisk, flush_all
from benchmarks.workload_runs import WARM_UP, Tally
from benchmarks.workloads import Testbed
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE

DISK_BYTES = 8 << 30
CACHE_BYTES = 256 * MIB
"""What an OSD may cache, and roughly the page cache that is left to a node."""
MEMORY_BYTES = 192 * MIB + CACHE_BYTES
"""For each node and each mount. Linux charges the pages of local reads to the mount."""
QUIET_PAUSE_S = 0.5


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

    def remote(self) -> VmJob:
        """Return the same job for a VM whose host has no node."""
        title = f"{self.title}, not local"
        return replace(self, name=f"remote-{self.name}", title=title, is_remote=True)


_WRITES = VmJob("writes", "4 KiB writes, depth 32", Operation.WRITE, 4, 32)
_STREAM = VmJob(
    "stream", "sequential 1 MiB writes, depth 4", Operation.WRITE, 1024, 4, is_sequential=True
)
_READS = (
    VmJob("reads-1", "4 KiB reads, depth 1", Operation.READ, 4, 1),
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
JOBS = (
    VmJob("commits", "commit of 4 KiB", Operation.WRITE, 4, 1, commits=True),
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
    # Last, because its snapshots stay.
    replace(
        _WRITES,
        name="snapshot-writes",
        title=f"{_WRITES.title}, after a snapshot",
        is_after_snapshot=True,
        is_in_mean=False,
    ),
)


def data_bytes(size_bytes: int) -> int:
    """Return about how much one copy of the disk and its snapshots takes."""
    return size_bytes + size_bytes // 8


def run_job(job: VmJob, testbed: Testbed, runtime_s: float, tally: Tally) -> None:
    """Warm up, and measure for `runtime_s` and a final flush."""
    if not (testbed.near / "full.raw").exists():
        say(f"  filling the disk in {testbed.directory}")
        testbed.full()
        testbed.wait_idle()
    path = (testbed.far if job.is_remote else testbed.near) / "full.raw"
    disk = testbed.through_qemu(path)
    with _quiet_vm(testbed) if job.has_neighbour else nullcontext():
        drive([disk], job, testbed.size_bytes, WARM_UP * runtime_s)
        if job.is_after_snapshot:
            testbed.snapshot(path)
        measure_job(job, testbed, path, [disk], runtime_s, tally)
    testbed.wait_idle()


def measure_job(
    job: VmJob,
    testbed: Testbed,
    path: Path,
    disks: Sequence[VirtioDisk],
    runtime_s: float,
    tally: Tally,
) -> None:
    """Run a job on disks of one mount, and fill in `tally`. `path` is that of any of the disks."""
    with tally.watch(testbed, path):
        began = time.monotonic()
        latencies_ns = drive(disks, job, testbed.size_bytes, runtime_s)
        tally.elapsed_s = time.monotonic() - began
    tally.requests, tally.latencies["request"] = len(latencies_ns), Counter(latencies_ns)


def drive(disks: Sequence[VirtioDisk], job: VmJob, disk_bytes: int, runtime_s: float) -> list[int]:
    """Keep a job's requests in flight on each disk, then flush. Return their nanoseconds."""
    size = job.size_kib * 1024
    offsets = {disk: _offsets(disk_bytes, size, job.is_sequential) for disk in disks}
    completions = Completions(disks)
    now = time.monotonic_ns()
    end = now + round(1e9 * runtime_s)
    began: dict[tuple[VirtioDisk, int], int] = {}
    needs_flush: set[tuple[VirtioDisk, int]] = set()
    latencies_ns = []

    def begin(disk: VirtioDisk, slot: int) -> None:
        began[disk, slot] = now
        disk.submit(slot, job.operation, next(offsets[disk]), size)
        if job.commits:
            needs_flush.add((disk, slot))

    for disk in disks:
        for slot in range(job.depth):
            begin(disk, slot)
        disk.send()
    while began:
        done = completions.wait()
        now = time.monotonic_ns()
        for disk, slots in done.items():
            for slot in slots:
                if (disk, slot) in needs_flush:
                    needs_flush.remove((disk, slot))
                    disk.submit(slot, Operation.FLUSH)
                    continue
                latencies_ns.append(now - began.pop((disk, slot)))
                if now < end:
                    begin(disk, slot)
            disk.send()
    flush_all(disks)
    return latencies_ns


def _offsets(disk_bytes: int, size: int, is_sequential: bool) -> Iterator[int]:
    places = disk_bytes // size
    for place in count(random.randrange(places)):
        yield (place if is_sequential else random.getrandbits(48)) % places * size


def _quiet_vm(testbed: Testbed) -> AbstractContextManager[None]:
    disk = testbed.through_qemu(testbed.full("quiet", OBJECT_SIZE))
    offsets = _offsets(OBJECT_SIZE, BLOCK_SIZE, is_sequential=False)

    def read() -> None:
        disk.submit(0, Operation.READ, next(offsets), BLOCK_SIZE)
        disk.wait()

    return repeating(read, QUIET_PAUSE_S)
