"""One run of a job of `tools/bench workloads`: a warm-up, then rounds of fio that are measured.

Most jobs have one round. Those that use up an empty disk or a cold cache repeat until the rounds
add up to the run's length. What happens between rounds is neither timed nor counted.
"""

from __future__ import annotations

import json
import math
import os
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from itertools import accumulate
from pathlib import Path
from signal import Signals
from typing import Any, NamedTuple

from benchmarks import call_counter, postgres
from benchmarks.machine_counters import (
    Counters,
    foreign_s,
    processor_s,
    read_counters,
    syscalls,
    threads_s,
)
from benchmarks.workloads import Testbed, Workload
from sheepctl.quickstart.processes import ManagedProcess, StartError
from sheepfs.core.geometry import BLOCK_SIZE

WARM_UP = 0.25
"""The warm-up's length, as a share of the run's."""
SHORTEST_ROUND = 0.1
"""Likewise."""
IDLE_COUNT_S = 10.0
"""For so long an idle cluster's calls are counted, unless the run was shorter."""
RAREST_CALLS = 0.01
"""A function with fewer calls for each request is counted, but not listed."""


class Run(NamedTuple):
    """One run of a job.

    Attributes:
        rate: reads and writes a second.
        flushes, written_kib, read_kib: of the device, for each request; None if it has no counters.
        steal: the share of the processors' time that the hypervisor took.
        syscalls, processor_us: of all threads of the mount and the nodes, for each read or write.
        mount_us, nodes_us: the two parts of `processor_us`. Ceph's OSDs count as nodes.
        mount_loop_us, nodes_loop_us: what the event loops take of those parts.
        mount_busiest, nodes_busiest: the share of a core that the busiest thread used.
        foreign_cores: how many cores other programs used meanwhile.
        busiest_node_loop_us: the largest part of `nodes_loop_us`.
        mount_busiest_us, nodes_busiest_us: the time of the busiest thread, for each request.
        qemu_us: the time of all QEMUs, which is not part of `processor_us`.
        reader_rate, reader_p99_ms, copier_mib_per_s: what the other loads of a mixed job got.
    """

    rate: float
    p99_ms: float
    flushes: float | None
    written_kib: float | None
    steal: float
    syscalls: float | None = None
    processor_us: float | None = None
    mount_us: float | None = None
    nodes_us: float | None = None
    mount_loop_us: float | None = None
    nodes_loop_us: float | None = None
    mount_busiest: float | None = None
    nodes_busiest: float | None = None
    foreign_cores: float = 0.0
    read_kib: float | None = None
    busiest_node_loop_us: float | None = None
    mount_busiest_us: float | None = None
    nodes_busiest_us: float | None = None
    qemu_us: float | None = None
    reader_rate: float | None = None
    reader_p99_ms: float | None = None
    copier_mib_per_s: float | None = None


@dataclass(slots=True)
class ProcessorTime:
    """What the mount has used, or all nodes together, or all QEMUs."""

    all_s: float = 0.0
    loops_s: dict[int, float] = field(default_factory=dict)
    threads_s: dict[int, float] = field(default_factory=dict)

    @contextmanager
    def watch(self, process: ManagedProcess, has_loop: bool) -> Iterator[None]:
        """Add what a process uses meanwhile. Its event loop, if any, is its first thread."""
        pid = pid_of(process)
        before_s, threads_before_s = processor_s(pid), threads_s(pid)
        yield
        self.all_s += processor_s(pid_of(process)) - before_s
        for thread, after_s in threads_s(pid).items():
            used_s = after_s - threads_before_s.get(thread, 0)
            self.threads_s[thread] = self.threads_s.get(thread, 0) + used_s
            if has_loop and thread == pid:
                self.loops_s[thread] = self.threads_s[thread]

    @property
    def busiest_s(self) -> float:
        """The most that one thread has used."""
        return max(self.threads_s.values(), default=0)


@dataclass(slots=True)
class Tally:
    """The sums of a run's rounds.

    Attributes:
        counts_calls: calls are counted too, which spoils all times.
        latencies: kind of request -> nanoseconds -> how many took so long.
        calls: "mount" or "nodes" -> function -> calls.
        counted_s: for how long they were counted, which includes fio's start and end.
        counted: the processes that made them.
        reader_latencies, copied_mib: of the other loads of a mixed job. They are not `requests`.
    """

    counts_calls: bool = False
    requests: int = 0
    elapsed_s: float = 0.0
    latencies: dict[str, Counter[int]] = field(default_factory=dict)
    machine: Counters = field(default_factory=lambda: Counters(0, 0, 0, 0, 0))
    syscalls: int = 0
    mount: ProcessorTime = field(default_factory=ProcessorTime)
    nodes: ProcessorTime = field(default_factory=ProcessorTime)
    qemu: ProcessorTime = field(default_factory=ProcessorTime)
    foreign_s: float = 0.0
    calls: dict[str, Counter[str]] = field(default_factory=dict)
    counted_s: float = 0.0
    counted: Sequence[ManagedProcess] = ()
    reader_latencies: Counter[int] = field(default_factory=Counter)
    copied_mib: float = 0.0

    def add_fio(self, report: dict[str, Any]) -> None:
        """Add a job of fio's `json+` output."""
        self.requests += report["read"]["total_ios"] + report["write"]["total_ios"]
        self.elapsed_s += max(report["read"]["runtime"], report["write"]["runtime"], 1) / 1000
        for kind, key in (("read", "clat_ns"), ("write", "clat_ns"), ("sync", "lat_ns")):
            bins = {int(ns): times for ns, times in report[kind][key].get("bins", {}).items()}
            self.latencies.setdefault(kind, Counter()).update(bins)

    @contextmanager
    def watch(self, testbed: Testbed, disk: Path) -> Iterator[None]:
        """Add what the machine, the disk's mount and the nodes do meanwhile."""
        processes = testbed.serving(disk)
        pids = [pid_of(process) for process in processes]
        testbed.sync()
        machine = read_counters(testbed.directory)
        syscalls_before, foreign_before_s = sum(map(syscalls, pids)), foreign_s()
        with ExitStack() as watches:
            for process in processes:
                used = self.mount if process.name.startswith("mount") else self.nodes
                watches.enter_context(used.watch(process, testbed.runs_python))
            if self.counts_calls:
                watches.enter_context(self.count_calls(processes))
            yield
        self.syscalls += sum(map(syscalls, pids)) - syscalls_before
        self.foreign_s += foreign_s() - foreign_before_s
        # Both writes that fio left unflushed and the kernel's write-back are part of the cost.
        testbed.sync()
        self.machine = self.machine.plus(read_counters(testbed.directory).since(machine))

    @contextmanager
    def count_calls(self, processes: Sequence[ManagedProcess]) -> Iterator[None]:
        """Add the calls of processes that ran `call_counter.PRELUDE`."""
        _ask(processes, call_counter.START)
        began = time.monotonic()
        yield
        self.counted_s += time.monotonic() - began
        self.counted = processes
        for process, calls in zip(processes, _ask(processes, call_counter.STOP), strict=True):
            kind = "nodes" if process.name.startswith("node") else "mount"
            self.calls.setdefault(kind, Counter()).update(calls)

    def count_idle(self, runtime_s: float) -> Tally:
        """Return the calls that the same processes make without requests."""
        idle = Tally()
        with idle.count_calls(self.counted):
            time.sleep(min(IDLE_COUNT_S, runtime_s))
        return idle

    def run(self) -> Run:
        """Return the rate, the slowest kind's p99 (a commit waits in its fsync), and the costs."""
        flushes, written = self.machine.flushes, self.machine.written_bytes
        read, reader = self.machine.read_bytes, self.reader_latencies
        return Run(
            self.requests / self.elapsed_s,
            max(_p99(bins) for bins in self.latencies.values() if bins) / 1e6,
            None if flushes is None else flushes / self.requests,
            None if written is None else written / 1024 / self.requests,
            self.machine.steal,
            self.syscalls / self.requests,
            1e6 * (self.mount.all_s + self.nodes.all_s) / self.requests,
            mount_us=self._us_each(self.mount.all_s),
            nodes_us=self._us_each(self.nodes.all_s),
            mount_loop_us=self._us_each(sum(self.mount.loops_s.values())),
            nodes_loop_us=self._us_each(sum(self.nodes.loops_s.values())),
            mount_busiest=self.mount.busiest_s / self.elapsed_s or None,
            nodes_busiest=self.nodes.busiest_s / self.elapsed_s or None,
            foreign_cores=self.foreign_s / self.elapsed_s,
            read_kib=None if read is None else read / 1024 / self.requests,
            busiest_node_loop_us=self._us_each(max(self.nodes.loops_s.values(), default=0)),
            mount_busiest_us=self._us_each(self.mount.busiest_s),
            nodes_busiest_us=self._us_each(self.nodes.busiest_s),
            qemu_us=self._us_each(self.qemu.all_s),
            reader_rate=reader.total() / self.elapsed_s or None,
            reader_p99_ms=_p99(reader) / 1e6 if reader else None,
            copier_mib_per_s=self.copied_mib / self.elapsed_s or None,
        )

    def _us_each(self, used_s: float) -> float | None:
        """Return the time for each request. None stands for a part that this system lacks."""
        return 1e6 * used_s / self.requests or None

    def calls_per_request(self, idle: Tally) -> dict[str, Any]:
        """Return the calls of Python functions, their parts, and those of C functions.

        `idle_calls` estimates the part that timers make anyway: it grows as the machine slows.
        """
        idle_per_s = sum(map(_in_python, idle.calls.values())) / idle.counted_s
        every = sum(self.calls.values(), Counter[str]())
        built_in = every.pop(call_counter.BUILT_IN, 0)
        return {
            "calls": every.total() / self.requests,
            "idle_calls": idle_per_s * self.counted_s / self.requests,
            "counted_requests": self.requests,
            "c_calls": built_in / self.requests,
            "calls_by_program": {
                kind: _in_python(calls) / self.requests for kind, calls in self.calls.items()
            },
            "calls_by_function": {
                name: round(times / self.requests, 3)
                for name, times in every.most_common()
                if times >= RAREST_CALLS * self.requests
            },
        }


def _in_python(calls: Counter[str]) -> int:
    return calls.total() - calls[call_counter.BUILT_IN]


def _p99(bins: Counter[int]) -> int:
    values, wanted = sorted(bins), 0.99 * bins.total()
    reached = accumulate(bins[value] for value in values)
    return next(value for value, count in zip(values, reached, strict=True) if count >= wanted)


def pid_of(process: ManagedProcess) -> int:
    """Return the id of a process that has to be running. Raises StartError."""
    if (pid := process.pid) is None:
        raise StartError(f"{process.name} has ended{process.last_words()}")
    return pid


def _ask(processes: Sequence[ManagedProcess], number: Signals) -> list[dict[str, int]]:
    files = [call_counter.answer_file(process.directory, pid_of(process)) for process in processes]
    for process, file in zip(processes, files, strict=True):
        file.unlink(missing_ok=True)
        process.signal(number)
    for process, file in zip(processes, files, strict=True):
        process.wait_ready(file.exists, 60)
    return [json.loads(file.read_text()) for file in files]


def run_fio(workload: Workload, testbed: Testbed, runtime_s: float, tally: Tally) -> None:
    """Warm up, and measure for at least `runtime_s`."""
    paths = _prepare(workload, testbed)
    # Only a measured round has to run to its end.
    _fio(replace(workload, is_first=False), testbed, paths, WARM_UP * runtime_s)
    while (left_s := runtime_s - tally.elapsed_s) > 0:
        if workload.has_rounds:
            _finish(workload, testbed, paths)
            paths = _prepare(workload, testbed)
        with tally.watch(testbed, paths[0]):
            tally.add_fio(_fio(workload, testbed, paths, max(left_s, SHORTEST_ROUND * runtime_s)))
    _finish(workload, testbed, paths)


def _prepare(workload: Workload, testbed: Testbed) -> list[Path]:
    disks = workload.disks(testbed)
    paths = disks if isinstance(disks, list) else [disks]
    for path in paths:
        testbed.attach(path)
        workload.warm_up(testbed, path)
    if workload.is_cold:
        testbed.sync()
        testbed.evict()
    return paths


def _finish(workload: Workload, testbed: Testbed, paths: Sequence[Path]) -> None:
    """Leave no work that would slow the next round, which may be the other cluster's."""
    for path in paths:
        testbed.flush(path, empties=workload.is_first)
    if workload.is_first:
        testbed.detach_all()
    testbed.wait_idle()


def _fio(
    workload: Workload, testbed: Testbed, paths: Sequence[Path], runtime_s: float
) -> dict[str, Any]:
    output = testbed.fio(
        paths,
        *("--output-format=json+", "--group_reporting", f"--bs={BLOCK_SIZE}", "--randrepeat=0"),
        *([] if workload.is_first else [f"--runtime={math.ceil(1000 * runtime_s)}ms"]),
        *workload.options.split(),
        needs_cache=workload.needs_cache,
    )
    return dict(json.loads(output[output.index("{") :])["jobs"][0])


def run_pgbench(workload: Workload, testbed: Testbed, runtime_s: float, tally: Tally) -> None:
    """Make a new database, warm it up, and run pgbench on it."""
    programs, disk = postgres.find_programs(), workload.disks(testbed)
    assert programs is not None
    assert isinstance(disk, Path)
    with postgres.serve(programs, disk) as server:
        server.pgbench(math.ceil(WARM_UP * runtime_s))
        with tally.watch(testbed, disk):
            rate, latencies_ms = server.pgbench(math.ceil(runtime_s))
    os.truncate(disk, 0)
    testbed.wait_idle()
    tally.requests, tally.elapsed_s = len(latencies_ms), len(latencies_ms) / rate
    tally.latencies["transaction"] = Counter(round(1e6 * ms) for ms in latencies_ms)
