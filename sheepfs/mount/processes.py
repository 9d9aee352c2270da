"""Tells whether the program behind a request has ended.

The kernel does not say so for an asynchronous write (io_uring or native aio). It sends no
INTERRUPT, and the write keeps its file open, so no RELEASE comes either.

Always holds:
- In doubt the answer is `UNKNOWN`.
- /proc is read in a thread, with a time limit. The read can wait for a process that is in exec or
  exit, which in turn waits for this mount.
Source: proc_pid_stat(5); include/linux/sched.h for the flags.
"""

from __future__ import annotations

import enum
import logging
import os
import re
import signal
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import trio

log = logging.getLogger(__name__)

LOOK_S = 5.0
_PF_EXITING, _PF_SIGNALED, _PF_KTHREAD = 0x4, 0x400, 0x200000
_KILL_PENDING = 1 << (signal.SIGKILL - 1)
_GONE = (FileNotFoundError, ProcessLookupError)


class Life(enum.Enum):
    """What is known about a program."""

    RUNS = enum.auto()
    ENDED = enum.auto()
    UNKNOWN = enum.auto()


@dataclass
class Program:
    """The sender of a request.

    Attributes:
        thread: as the kernel gives it; 0 if it is in another pid namespace.
        process: the id and start time of the thread's process, once they are known. They are kept
            because a thread may end before its request, as io_uring's workers do.
    """

    thread: int
    process: tuple[int, int] | None = None


class _Stat(NamedTuple):
    flags: int
    started_ticks: int
    pending_signals: int

    @property
    def is_ending(self) -> bool:
        """Whether the thread was killed, exits, or is a zombie."""
        is_exiting = self.flags & (_PF_EXITING | _PF_SIGNALED)
        return bool(is_exiting or self.pending_signals & _KILL_PENDING)


class Processes:
    """The processes of this host; `proc` is where the proc file system is mounted."""

    def __init__(self, proc: str = "/proc") -> None:
        self._proc = proc

    async def life_of(self, program: Program, inode: int) -> Life:
        """Look up a program that has sent a request for the file with this inode."""
        if program.thread:
            try:
                with trio.move_on_after(LOOK_S):
                    return await trio.to_thread.run_sync(
                        self._look, program, inode, abandon_on_cancel=True
                    )
            except OSError as error:
                log.debug("cannot tell whether thread %d runs: %s", program.thread, error)
        return Life.UNKNOWN

    def _look(self, program: Program, inode: int) -> Life:
        if os.readlink(f"{self._proc}/self") != str(os.getpid()):
            return Life.UNKNOWN  # These are the numbers of another pid namespace.
        if program.process is None:
            try:
                process = self._process_of(program.thread)
                stat = self._stat(str(process))
            except _GONE:
                # Perhaps only the thread has ended, for example while the mount had no process.
                return Life.UNKNOWN if self._is_open(inode) else Life.ENDED
            if stat.flags & _PF_KTHREAD:
                return Life.UNKNOWN  # It writes for somebody else, as for a loop device.
            program.process = process, stat.started_ticks
        return Life.RUNS if self._runs(*program.process) else Life.ENDED

    def _process_of(self, thread: int) -> int:
        with open(f"{self._proc}/{thread}/status", "rb") as file:
            return next(int(line.split()[1]) for line in file if line.startswith(b"Tgid:"))

    def _stat(self, directory: str) -> _Stat:
        with open(f"{self._proc}/{directory}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()  # The name may contain anything.
        return _Stat(int(fields[6]), int(fields[19]), int(fields[28]))

    def _runs(self, process: int, started_ticks: int) -> bool:
        """Any thread counts, because the main thread may exit before the others."""
        with suppress(*_GONE):
            if self._stat(str(process)).started_ticks == started_ticks:
                for thread in os.listdir(f"{self._proc}/{process}/task"):
                    with suppress(*_GONE):
                        if not self._stat(f"{process}/task/{thread}").is_ending:
                            return True
        return False

    def _is_open(self, inode: int) -> bool:
        """Return whether a process may have the file open. Raises OSError: some are hidden."""
        os.stat(f"{self._proc}/1")
        for process in filter(str.isdecimal, os.listdir(self._proc)):
            with suppress(*_GONE):
                if _has_open(f"{self._proc}/{process}", inode):
                    return True
        return False


def _has_open(directory: str, inode: int) -> bool:
    for descriptor in os.listdir(f"{directory}/fd"):
        with suppress(*_GONE):
            # Files only: the fdinfo of an io_uring needs the lock that a blocked submission holds.
            if not os.readlink(f"{directory}/fd/{descriptor}").startswith("/"):
                continue
            with open(f"{directory}/fdinfo/{descriptor}", "rb") as file:
                fields = dict(re.findall(rb"(?m)^(mnt_id|ino):\s+(\d+)$", file.read()))
            # Linux gives the inode since 5.14. /dev/null has a small one too, as disks have.
            if int(fields.get(b"ino", inode)) == inode:
                with open(f"{directory}/mountinfo", "rb") as file:
                    mounts = {line.split()[0] for line in file if b" - fuse" in line}
                if fields[b"mnt_id"] in mounts:
                    return True
    return False
