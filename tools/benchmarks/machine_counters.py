"""What the kernel has counted: a disk's flushes and bytes, and time that the hypervisor took.

Source: Linux, Documentation/block/stat.rst and proc_stat(5).
"""

from __future__ import annotations

import os
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

SECTOR = 512
SAMPLE_S = 0.01
_PF_KTHREAD = 0x200000


class Counters(NamedTuple):
    """Totals since boot, or between two readings. A disk's count all that uses it.

    Attributes:
        flushes, written_bytes, read_bytes: None if the directory is on no block device.
        stolen_ticks, ticks: of all processors.
    """

    flushes: int | None
    written_bytes: int | None
    read_bytes: int | None
    stolen_ticks: int
    ticks: int

    def since(self, older: Counters) -> Counters:
        """Return what was added after an earlier reading."""
        return self.plus(older, -1)

    def plus(self, other: Counters, times: int = 1) -> Counters:
        """Return the sum with a multiple of another."""
        flushes, written, read = (
            None if ours is None or theirs is None else ours + times * theirs
            for ours, theirs in zip(self[:3], other[:3], strict=True)
        )
        stolen = self.stolen_ticks + times * other.stolen_ticks
        return Counters(flushes, written, read, stolen, self.ticks + times * other.ticks)

    @property
    def steal(self) -> float:
        """The share of the processors' time that the hypervisor gave to others."""
        return self.stolen_ticks / max(self.ticks, 1)


def parse(disk_stat: str, proc_stat: str) -> Counters:
    """Read a disk's `stat` file (empty: there is no disk) and /proc/stat."""
    disk = [int(field) for field in disk_stat.split()]
    # The two fields after steal are the time of guests, which user and nice include already.
    times = [int(field) for field in proc_stat.split()[1:9]]
    if not disk:
        return Counters(None, None, None, times[7], sum(times))
    return Counters(disk[15], disk[6] * SECTOR, disk[2] * SECTOR, times[7], sum(times))


def read_counters(directory: Path) -> Counters:
    """Read the counters of this machine, and of the disk that holds a directory."""
    number = directory.stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    if (device / "partition").exists():
        device = device.parent  # Only the whole disk counts flushes.
    disk_stat = (device / "stat").read_text() if device.exists() else ""
    return parse(disk_stat, Path("/proc/stat").read_text())


def processor_s(pid: int) -> float:
    """Return the processor time of all threads, ended ones included (clock_getcpuclockid(3))."""
    return time.clock_gettime(~pid << 3 | 2)


def thread_ids(pid: int) -> list[int]:
    """Return the threads of a process; none if it has ended."""
    try:
        return [int(thread.name) for thread in Path(f"/proc/{pid}/task").iterdir()]
    except FileNotFoundError:
        return []


def threads_s(pid: int) -> dict[int, float]:
    """Return the processor time of each living thread, by its id."""
    times = {}
    for thread in thread_ids(pid):
        with suppress(FileNotFoundError, ProcessLookupError):
            ran_ns = Path(f"/proc/{pid}/task/{thread}/schedstat").read_text().split()[0]
            times[thread] = int(ran_ns) / 1e9
    return times


def foreign_s() -> float:
    """Return the processor time of all programs but this one and its children.

    The kernel's threads are left out, because they do our I/O. Source: proc_pid_stat(5).
    """
    ticks = 0
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            fields = (process / "stat").read_bytes().rpartition(b")")[2].split()
            parent, flags = int(fields[1]), int(fields[6])
            if os.getpid() not in (int(process.name), parent) and not flags & _PF_KTHREAD:
                ticks += sum(map(int, fields[11:15]))  # With those of its ended children.
    return ticks / os.sysconf("SC_CLK_TCK")


def syscalls(pid: int) -> int:
    """Return the read and write system calls of all threads; not send, recv or io_uring's."""
    fields = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(fields["syscr"]) + int(fields["syscw"])


def peak_mib(pid: int) -> float:
    """Return the most memory that a process has had resident."""
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024


def reset_peak(pid: int) -> None:
    """Let a process's peak begin anew, at its present memory. Source: proc_pid_clear_refs(5)."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def peak_mib_until_exit(process: subprocess.Popen[bytes]) -> float:
    """Wait for a program, and return its peak. That of wait4 would start at this process's size."""
    peak = 0.0
    while process.poll() is None:
        with suppress(OSError, IndexError):
            peak = peak_mib(process.pid)
        time.sleep(SAMPLE_S)
    return peak
