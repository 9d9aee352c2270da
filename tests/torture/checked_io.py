"""Concurrent random requests to one open disk, each of them checked against the model."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from random import Random

from torture.direct_file import BLOCK, OBJECT, OBJECTS, REGIONS, DirectFile
from torture.disk_model import ZEROS, DiskModel, Violation
from torture.recorder import Recorder

THREADS = 4
THINK_S = 0.1
"""Longest pause after a burst of requests. It leaves CPU time to recovery."""
COMMITTING = 1 / 3
"""The share of a VM's starts after which it only commits."""
COLD_CHANGE_S = 1.0
"""Mean time between changes to any of a disk's cold regions."""
USED = frozenset(sector for region in REGIONS for sector in region)


class CheckedIo:
    """The I/O of a VM from one boot to its crash.

    Attributes:
        file: may be replaced while the threads are stopped.
        lock: guards the model.
        may_fail: the present fault may cause errors, and lose unflushed writes.
        crashed: such an error has happened; no more requests are made.
        idle: the threads make no requests for now.
    """

    def __init__(self, file: DirectFile, model: DiskModel, recorder: Recorder) -> None:
        self.file = file
        self.model = model
        self.lock = threading.Lock()
        self.may_fail = False
        self.crashed = False
        self.idle = False
        self._recorder = recorder
        self._in_flight: list[range] = []
        self._threads: list[threading.Thread] = []
        self._stopping = threading.Event()

    def start(self, rng: Random, think_s: float = THINK_S) -> None:
        """Start the threads. Sometimes they never flush, so that faults meet unflushed data.

        At other times one thread commits like a database, so that faults meet the commit lane.
        """
        self._stopping.clear()
        work, threads = partial(self._work, rng.choice([0, 0, 1, 8]), think_s), THREADS
        if rng.random() < COMMITTING:
            work, threads = partial(self._commit, think_s), 1
        self._threads = [
            self._recorder.spawn(f"{self.file.path.stem}.{n}", partial(work, Random(rng.random())))
            for n in range(threads)
        ]
        if self.file.cold:
            work = partial(self._work_on_cold, think_s, Random(rng.random()))
            self._threads.append(self._recorder.spawn(f"{self.file.path.stem}.cold", work))

    def stop(self) -> None:
        """Wait for the requests in flight, and make no more."""
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    @contextmanager
    def judging_errors(self) -> Iterator[None]:
        """Turn an OSError into a crash of the VM if the fault allows that, else a Violation."""
        try:
            yield
        except OSError as error:
            if not self.may_fail:
                raise Violation(f"I/O error that no fault excuses: {error}") from error
            self.crashed = True
            self._recorder.note(f"crashed: {error}")

    def _work(self, flushes: int, think_s: float, rng: Random) -> None:
        weights = {"read": 40, "write": 50, "discard": 4, "discard_object": 0.5}
        weights |= {"flush": flushes, "wide_flush": flushes / 16}
        with self.judging_errors():
            while not self._stopping.wait(rng.uniform(0, think_s)):
                if self.idle or self._recorder.is_resting:
                    continue
                for kind in rng.choices([*weights], [*weights.values()], k=rng.randint(1, 6)):
                    if self.crashed or self._recorder.ended.is_set():
                        return
                    if kind == "flush":
                        self.flush()
                    elif kind == "wide_flush":
                        self.wide_flush(rng.randrange(16))
                    elif kind == "discard_object":
                        first = rng.randrange(OBJECTS) * OBJECT
                        self.request("discard", range(first, first + OBJECT))
                    else:
                        self.request(kind, _random_sectors(rng))

    def _commit(self, think_s: float, rng: Random) -> None:
        """Overwrite whole blocks of two objects, flush each time, and read one back."""
        firsts = [first for first in sorted(USED) if first % OBJECT == 0]
        blocks = [range(first, first + BLOCK) for first in rng.sample(firsts, 2)]
        with self.judging_errors():
            while not self._stopping.wait(rng.uniform(0, think_s)):
                if self.idle or self._recorder.is_resting:
                    continue
                for _ in range(rng.randint(1, 12)):
                    if self.crashed or self._recorder.ended.is_set():
                        return
                    for block in rng.sample(blocks, rng.randint(1, 2)):
                        self.request("write", block)
                    self.flush()
                self.request("read", rng.choice(blocks))

    def _work_on_cold(self, think_s: float, rng: Random) -> None:
        with self.judging_errors():
            while not self._stopping.wait(rng.uniform(0, 2 * think_s)):
                if self.crashed or self._recorder.ended.is_set():
                    return
                if not self.idle and not self._recorder.is_resting:
                    region = rng.choice(self.file.cold)
                    self.request("read", _part_of(region, rng))
                    if rng.random() < think_s / COLD_CHANGE_S:
                        self.request(*_cold_change(region, rng))

    def request(self, kind: str, sectors: range) -> None:
        """Read, write or discard, unless one of the sectors is in flight."""
        with self.lock:
            if any(r.start < sectors.stop and sectors.start < r.stop for r in self._in_flight):
                return
            self._in_flight.append(sectors)
        if kind == "read":
            self._read(sectors)
        else:
            self._change(kind, sectors)
        # After an error the sectors stay reserved: their content is unknown.
        with self.lock:
            self._in_flight.remove(sectors)

    def _change(self, kind: str, sectors: range) -> None:
        number = next(self._recorder.write_numbers) if kind == "write" else ZEROS
        with self.lock:
            if self.crashed:
                return
            change = self.model.issue(sorted(self.model.sectors & sectors), number)
        text = f"{kind} {number or '-'} sectors {sectors.start}+{len(sectors)}"
        self._recorder.note(text)
        if number:
            self.file.write(sectors, number)
        else:
            self.file.discard(sectors)
        with self.lock:
            self.model.acknowledge(change)
        self._recorder.note(f"{text} done", f"{kind}s")

    def _read(self, sectors: range) -> None:
        found = self.file.read(sectors)
        self._recorder.note(f"read sectors {sectors.start}+{len(sectors)} done", "reads")
        try:
            with self.lock:
                self.model.check_read(found)
        except Violation:
            if self.may_fail:
                with self.lock:
                    self.model.check_crashed(found)
                # Unflushed writes may be lost, but then no flush may succeed.
                self.file.flush()
            raise

    def read_regions(self) -> None:
        """Check all data."""
        for region in (*REGIONS, *self.file.cold):
            self.request("read", region)

    def flush(self) -> None:
        """Flush the disk."""
        with self.lock:
            issued = self.model.tick()
        self._recorder.note("flush")
        self.file.flush()
        with self.lock:
            self.model.flushed(issued)
        self._recorder.note("flush done", "flushes")

    def wide_flush(self, block: int) -> None:
        """Write to every object and flush: a node may sync many files differently from few."""
        self.wide_write(block)
        self.flush()

    def wide_write(self, block: int) -> None:
        """Write one block in each region, `block` (-16 to 15) blocks from the object's start."""
        for first in range(block * BLOCK, OBJECTS * OBJECT, OBJECT):
            if first in USED:
                self.request("write", range(first, first + BLOCK))


def _random_sectors(rng: Random) -> range:
    return _part_of(REGIONS[0] if rng.random() < 0.1 else rng.choice(REGIONS), rng)


def _cold_change(region: range, rng: Random) -> tuple[str, range]:
    """Change part of a block, a few blocks, enough for a repack, or all."""
    first, third = rng.randrange(len(region)), len(region) // 3
    large = region[first % (2 * third) :][:third]
    parts = [region[first : first + rng.randint(1, BLOCK - 1)], _part_of(region, rng), large]
    if rng.random() < 0.2:
        return "write", region
    return "discard" if rng.random() < 0.15 else "write", rng.choice(parts)


def _part_of(region: range, rng: Random) -> range:
    unit = rng.choice([1, BLOCK, BLOCK, BLOCK])
    first = rng.randrange(0, len(region), unit)
    return region[first : first + unit * rng.randint(1, rng.choice([1, 1, 4, 16, 384]))]
