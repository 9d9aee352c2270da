"""Run the object store and the segment store in turn, without daemons: `tools/bench stores`.

A job's time includes the checkpoint after it. Reads come from the page cache, if the data fits.
"""

from __future__ import annotations

import argparse
import random
import time
from collections import Counter
from functools import partial
from itertools import count, islice
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import trio

from benchmarks.fio_jobs import MIB
from benchmarks.own_directory import place_for, run_in, say
from benchmarks.stores import POOL, Objects, Segments, object_store, segment_store
from sheepfs import poller
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object, make_layer
from sheepfs.service import calm_garbage_collector, keep_freed_memory, raise_open_files
from storaged.segments.rows import NOTHING, Write
from storaged.segments.sizes import Sizes

_SPREAD, _DENSE, _FRESH = 1, 2, 3
"""The serials of the disks; each run of first writes takes a further one."""
_SPREAD_BYTES = 32 * BLOCK_SIZE
"""Of each object of that disk: enough for its slots to need a page."""


class Job(NamedTuple):
    """Requests of `size` bytes in batches, with a flush after some batches; without any, reads."""

    title: str
    disk: int
    size: int
    batch: int
    flush_every: int = 0
    is_sequential: bool = False


JOBS = {
    "spread": Job(
        "spread 4 KiB overwrites, 32 at once, 1,024 a flush", _SPREAD, BLOCK_SIZE, 32, 32
    ),
    "first": Job("4 KiB first writes, 32 at once, 1,024 a flush", _FRESH, BLOCK_SIZE, 32, 32),
    "commit": Job("4 KiB overwrite and flush", _DENSE, BLOCK_SIZE, 1, 1),
    "write-1m": Job("sequential 1 MiB overwrites, 64 a flush", _DENSE, MIB, 1, 64, True),
    "read-4k": Job("spread 4 KiB reads, 32 at once", _SPREAD, BLOCK_SIZE, 32),
    "read-1m": Job("sequential 1 MiB reads", _DENSE, MIB, 1, 0, True),
}


class Guest:
    """The disks in one store."""

    def __init__(self, store: Objects | Segments, objects: int) -> None:
        self._store = store
        self._rng = random.Random(0)
        self._data = memoryview(self._rng.randbytes(MIB))
        self._versions: Counter[int] = Counter()
        self._fresh = count(_FRESH)
        self._shapes = {
            _SPREAD: (objects, _SPREAD_BYTES),
            _DENSE: (-(-objects // 64), OBJECT_SIZE),
            _FRESH: (objects, OBJECT_SIZE),
        }

    async def lay_out(self) -> None:
        """Write what is overwritten and read."""
        for disk in (_SPREAD, _DENSE):
            (objects, used), layer = self._shapes[disk], make_layer(disk, disk, POOL)
            for oid in map(partial(data_object, layer), range(objects)):
                rows = [self._row(oid, at, min(used, MIB)) for at in range(0, used, MIB)]
                await self._store.write(rows)
                await trio.lowlevel.checkpoint()
        await self._store.settle()

    async def run(self, job: Job, runtime_s: float) -> tuple[float, float]:
        """Return requests a second, and the processor's microseconds for each."""
        store, (objects, used) = self._store, self._shapes[job.disk]
        serial = next(self._fresh) if job.disk == _FRESH else job.disk
        first = data_object(layer := make_layer(serial, serial, POOL), 0)
        numbers = count() if job.is_sequential else iter(partial(self._rng.getrandbits, 40), -1)
        began_s, cpu_s, batches = time.monotonic(), time.process_time(), 0
        while not batches or time.monotonic() < began_s + runtime_s:
            places = [divmod(each * job.size, used) for each in islice(numbers, job.batch)]
            ranges = [(first + index % objects, at, job.size) for index, at in places]
            batches += 1
            if job.flush_every:
                await store.write([self._row(*each) for each in ranges])
                if batches % job.flush_every:
                    await trio.lowlevel.checkpoint()
                else:
                    await store.flush(layer)
            else:
                await store.read(ranges)
        await store.settle()
        requests, cpu_s = batches * job.batch, time.process_time() - cpu_s
        return requests / (time.monotonic() - began_s), 1e6 * cpu_s / requests

    def _row(self, oid: int, offset: int, size: int) -> Write:
        self._versions[oid] = (prev := self._versions[oid]) + 1
        return Write(oid, offset, self._data[:size], prev, prev + 1, 0 if prev else NOTHING)


async def measure(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Return each job's medians."""
    results: dict[str, Any] = {}
    (directory / "segments").mkdir()
    sizes = Sizes.of_drive(2 * arguments.objects * OBJECT_SIZE)
    async with (
        object_store(directory / "objects") as old,
        segment_store(directory / "segments", sizes) as new,
    ):
        say("writing the disks")
        guests = [Guest(old, arguments.objects), Guest(new, arguments.objects)]
        for guest in guests:
            await guest.lay_out()
        for name in arguments.jobs:
            say(JOBS[name].title)
            runs = [await g.run(JOBS[name], arguments.runtime) for g in guests * arguments.turns]
            rates, cpu_us = zip(*runs, strict=True)
            results[name] = {
                "objects_per_s": median(rates[::2]),
                "segments_per_s": median(rates[1::2]),
                "ratio": median(rates[1::2]) / median(rates[::2]),
                "objects_cpu_us": median(cpu_us[::2]),
                "segments_cpu_us": median(cpu_us[1::2]),
            }
    return results


def table(results: dict[str, Any]) -> str:
    """Return a Markdown table."""
    head = "| job | objects, a second | segments | ratio | objects, processor µs | segments |"
    line = "| {} | {:,.0f} | {:,.0f} | {:.2f} | {:,.1f} | {:,.1f} |"
    lines = [line.format(JOBS[name].title, *each.values()) for name, each in results.items()]
    return "\n".join([head, "| --- " * 6 + "|", *lines])


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench stores", description=__doc__)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS), help="default: all")
    parser.add_argument("--objects", type=int, default=4096, help="to spread over (default 4096)")
    parser.add_argument("--runtime", type=float, default=2, help="seconds per run (default 2)")
    parser.add_argument("--turns", type=int, default=3, help="runs of each job (default 3)")
    parser.add_argument("--directory", default="/var/tmp", help="for the data (default /var/tmp)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    if min(arguments.objects, arguments.runtime, arguments.turns) <= 0:
        parser.error("--objects, --runtime and --turns must be positive")
    needed_bytes = (256 + 2 * arguments.objects) * MIB
    place = place_for(parser, arguments.directory, needed_bytes, "fewer --objects")
    raise_open_files()
    keep_freed_memory()
    calm_garbage_collector()

    def run(directory: Path) -> dict[str, Any]:
        try:
            return poller.run(measure, arguments, directory)
        except* KeyboardInterrupt:
            pass
        raise KeyboardInterrupt

    return run_in(place, run, table, arguments.json)
