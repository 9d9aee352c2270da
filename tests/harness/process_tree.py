"""The processes below this one, from /proc."""

import os
from collections import defaultdict
from contextlib import suppress
from typing import NamedTuple


class Process(NamedTuple):
    pid: int
    group: int
    cpu_s: float
    """With that of the children that it has reaped."""


def _status_fields(pid):
    """Return the fields of /proc/PID/stat from the third on. File objects cost too much here."""
    fd = os.open(f"/proc/{pid}/stat", os.O_RDONLY)
    try:
        # The name in brackets may hold anything.
        return os.read(fd, 4096).rpartition(b")")[2].split(maxsplit=15)
    finally:
        os.close(fd)


def descendants():
    """Return this process's children, theirs, and so on."""
    children = defaultdict(list)
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            fields = _status_fields(pid)
            cpu_s = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
            children[int(fields[1])].append(Process(int(pid), int(fields[2]), cpu_s))
    found = children.pop(os.getpid(), [])
    for process in found:
        found += children.pop(process.pid, [])
    return found
