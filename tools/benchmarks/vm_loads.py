"""What the VMs of `tools/bench workloads` request, and the loop that keeps it in flight."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import count
from math import inf
from pathlib import Path

from benchmarks.virtio_disk import Completions, Operation, VirtioDisk, flush_all
from benchmarks.workload_runs import Tally
from benchmarks.workloads import Testbed

Step = tuple[Operation, int, int]
"""What QEMU is asked for, the offset and the size."""
Request = Sequence[Step]
"""Steps that run one after the other, and count as one request."""
FLUSH: Step = (Operation.FLUSH, 0, 0)


@dataclass(slots=True)
class Load:
    """Requests for one disk.

    Attributes:
        slots: each has one request in flight.
        requests: None in place of a request means "not yet".
        latencies_ns: of the requests that are complete.
    """

    disk: VirtioDisk
    slots: range
    requests: Iterator[Request | None]
    latencies_ns: list[int] = field(default_factory=list)


def offsets(disk_bytes: int, size: int, is_sequential: bool) -> Iterator[int]:
    """Yield aligned offsets without end."""
    places = disk_bytes // size
    for place in count(random.randrange(places)):
        yield (place if is_sequential else random.getrandbits(48)) % places * size


def drive(loads: Sequence[Load], runtime_s: float = inf) -> None:
    """Run the loads until their requests or the time are used up, then flush."""
    disks = list(dict.fromkeys(load.disk for load in loads))
    completions = Completions(disks)
    now = time.monotonic_ns()
    end = now + 1e9 * runtime_s
    free = [(load, slot) for load in loads for slot in load.slots]
    in_flight: dict[tuple[VirtioDisk, int], tuple[Load, int, Iterator[Step]]] = {}
    while True:
        idle = []
        for load, slot in free:
            if request := next(load.requests, None):
                steps = iter(request)
                load.disk.submit(slot, *next(steps))
                in_flight[load.disk, slot] = load, now, steps
            else:
                idle.append((load, slot))
        if not in_flight:
            break
        for disk in disks:
            disk.send()
        done, free = completions.wait(), idle
        now = time.monotonic_ns()
        for disk, slots in done.items():
            for slot in slots:
                load, began, steps = in_flight[disk, slot]
                if step := next(steps, None):
                    disk.submit(slot, *step)
                    continue
                del in_flight[disk, slot]
                load.latencies_ns.append(now - began)
                free.append((load, slot))
        if now >= end:
            free = []
    flush_all(disks)


def measure(
    testbed: Testbed,
    path: Path,
    loads: Sequence[Load],
    runtime_s: float,
    tally: Tally,
    beside: Sequence[Load] = (),
) -> None:
    """Run new loads on disks of one mount, and add to `tally`.

    Args:
        path: that of any of the disks.
        beside: loads that run too, but whose requests do not count.
    """
    every = [*loads, *beside]
    with tally.watch(testbed, path), ExitStack() as watches:
        for disk in {load.disk for load in every}:
            watches.enter_context(tally.qemu.watch(disk.qemu, has_loop=False))
        began = time.monotonic()
        drive(every, runtime_s)
        tally.elapsed_s += time.monotonic() - began
    for load in loads:
        tally.requests += len(load.latencies_ns)
        tally.latencies.setdefault("request", Counter()).update(load.latencies_ns)
