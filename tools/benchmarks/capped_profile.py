"""The jobs of `tools/bench workloads --profile ceiling` and `capped`: a host with many cores.

Sixteen VMs share one mount. On such a host, the busiest thread sets the ceiling, and `ceiling`
tells that thread's time for a request. With `capped`, each thread of the mount and the nodes, or of
Ceph's OSDs, gets a tenth of a core. QEMU is not capped, since each VM brings its own.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

from benchmarks import thread_caps, vm_loads
from benchmarks.fio_jobs import MIB
from benchmarks.own_directory import say
from benchmarks.repeating import repeating
from benchmarks.virtio_disk import Operation
from benchmarks.vm_profile import Site, VmJob
from benchmarks.workload_runs import WARM_UP, Run, Tally, pid_of
from benchmarks.workloads import Testbed

DISKS = 16
DISK_BYTES = 16 * MIB
DEPTH = 8
EVICT_EVERY_S = 0.1
LEAST_BUSY = 0.9 * thread_caps.SHARE
"""A thread that uses this share of a core counts as held back by its cap."""
MOST_FOREIGN_CORES = 0.2

_READS = VmJob("reads", f"uncached 4 KiB reads, depth {DEPTH}", Operation.READ, 4, DEPTH)
JOBS = (
    VmJob("commits", "commits of 4 KiB", Operation.WRITE, 4, 1, commits=True),
    VmJob("writes", f"4 KiB writes, depth {DEPTH}", Operation.WRITE, 4, DEPTH),
    VmJob("stream", "sequential 1 MiB writes", Operation.WRITE, 1024, 1, is_sequential=True),
    _READS,
)
REMOTE_READS = replace(_READS.remote(), is_in_mean=False)
"""Runs only if --only names it."""
CEILING_JOBS = (
    *JOBS,
    # A lower depth would use readahead, whose pages the eviction drops before they are read.
    VmJob(
        "stream-reads",
        "sequential 1 MiB reads, depth 4",
        Operation.READ,
        1024,
        4,
        is_sequential=True,
    ).remote(),
)


class CappedSite(Site):
    """A site without limits on memory, since cgroups of version 2 give a process only one group."""

    limits_memory = False


def run_job(
    job: VmJob, testbed: Testbed, runtime_s: float, tally: Tally, has_caps: bool = True
) -> None:
    """Warm up, and measure all disks at once for `runtime_s` and a final flush."""
    mount = testbed.far if job.is_remote else testbed.near
    paths = [mount / f"vm{number}.raw" for number in range(DISKS)]
    if not (testbed.near / paths[0].name).exists():
        say(f"  filling {DISKS} disks in {testbed.directory}")
        testbed.fill([testbed.make(testbed.near / path.name, testbed.size_bytes) for path in paths])
        testbed.wait_idle()
    disks = [testbed.through_qemu(path, DEPTH) for path in paths]
    pids = [pid_of(process) for process in testbed.serving(paths[0])]
    is_reading = job.operation is Operation.READ
    testbed.sync()  # Dirty pages cannot be evicted.
    with repeating(testbed.evict_data, EVICT_EVERY_S) if is_reading else nullcontext():
        # Without the caps, the warm-up gets ten times as far.
        vm_loads.drive([job.load(disk, testbed.size_bytes) for disk in disks], WARM_UP * runtime_s)
        testbed.wait_idle()
        loads = [job.load(disk, testbed.size_bytes) for disk in disks]
        with thread_caps.capped_threads(pids) if has_caps else nullcontext():
            vm_loads.measure(testbed, paths[0], loads, runtime_s, tally)
    testbed.wait_idle()


def doubts(run: Run) -> list[str]:
    """Return the reasons why a run does not show the system's ceiling."""
    reasons = []
    if run.foreign_cores > MOST_FOREIGN_CORES:
        reasons.append(f"other programs used over {MOST_FOREIGN_CORES} cores")
    if max(run.mount_busiest or 0, run.nodes_busiest or 0) < LEAST_BUSY:
        reasons.append("no thread reached its cap, so the ceiling may be higher")
    return reasons
