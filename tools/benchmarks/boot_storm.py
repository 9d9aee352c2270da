"""The boot storm of `tools/bench workloads --profile vm`: clones read their template's data.

The data fits in the caches, but each round begins with cold ones. So the drive has to serve one
read in `VMS`, and more if a system keeps no shared data in memory.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from math import inf
from pathlib import Path

from benchmarks import vm_loads
from benchmarks.fio_jobs import MIB
from benchmarks.own_directory import say
from benchmarks.virtio_disk import Operation, VirtioDisk
from benchmarks.vm_loads import Load, Request
from benchmarks.workload_runs import Tally
from benchmarks.workloads import Testbed
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE

VMS = 8
DEPTH = 4
READ_BYTES = 64 << 10
TEMPLATE_BYTES = 128 * MIB
LAG = 1 / 16
"""Each VM stays behind the one before it by this share of the reads."""


def run(testbed: Testbed, mount: Path, runtime_s: float, tally: Tally) -> None:
    """Warm up with one round, and measure whole rounds for at least `runtime_s`."""
    size_bytes = min(TEMPLATE_BYTES, testbed.size_bytes)
    paths = [mount / f"clone{number}.raw" for number in range(VMS)]
    if not (testbed.near / paths[0].name).exists():
        say(f"  cloning a template in {testbed.directory}")
        template = testbed.full("template", size_bytes + OBJECT_SIZE)
        testbed.clone(template, [testbed.near / path.name for path in paths])
    disks = [testbed.through_qemu(path, DEPTH) for path in paths]
    # A VM that boots also writes. Only then does librbd take the lock, and use its map of objects.
    write = [(Operation.WRITE, size_bytes, BLOCK_SIZE)]
    vm_loads.drive([Load(disk, range(1), iter([write])) for disk in disks])
    vm_loads.drive(loads(disks, size_bytes))
    while tally.elapsed_s < runtime_s:
        testbed.wait_idle()
        testbed.sync()  # Dirty pages cannot be evicted.
        testbed.evict()
        vm_loads.measure(testbed, paths[0], loads(disks, size_bytes), inf, tally)


def loads(disks: Sequence[VirtioDisk], size_bytes: int) -> list[Load]:
    """Return one round, in which each disk reads everything once, in the same random order."""
    order = list(range(0, size_bytes, READ_BYTES))
    random.shuffle(order)
    result: list[Load] = []
    for disk in disks:
        result.append(Load(disk, range(DEPTH), _reads(order, result[-1] if result else None)))
    return result


def _reads(order: Sequence[int], leader: Load | None) -> Iterator[Request | None]:
    """Keep the distance: reads from memory would catch up, and then share the leader's I/O."""
    for number, offset in enumerate(order, 1):
        needed = min(number + LAG * len(order), len(order))
        while leader and len(leader.latencies_ns) < needed:
            yield None
        yield [(Operation.READ, offset, READ_BYTES)]
