"""The kernel's limit on asynchronous requests in flight, which all files of a mount share.

At the limit every program blocks in io_submit, and the kernel has no limit for each file. So the
requests that wait in the mount, for a throttle or a stalled disk, must not count: the limit rises
with them. It cannot simply be the kernel's maximum, as each request may bring 1 MiB of data.

Always holds:
- The limit is never below `MAX_BACKGROUND`.
- Above that, it admits only as many further requests as would fit in the budget at 1 MiB each,
  give or take `STEP`.
Source: Linux fs/fuse/dev.c (fuse_get_req), fs/fuse/control.c.
"""

from __future__ import annotations

import ctypes
import logging
import os
from collections.abc import Callable
from contextlib import ExitStack

from sheepfs.mount.protocol import MAX_BACKGROUND, MAX_WRITE

log = logging.getLogger(__name__)

KERNEL_MAXIMUM = (1 << 16) - 1
STEP = 256
"""The limit changes by multiples of this, so that few requests cause a system call."""
LEAST_BUDGET_BYTES = MAX_BACKGROUND * MAX_WRITE
MOST_BUDGET_BYTES = 4 << 30
"""Half of the journal's room for requests. `MAX_BACKGROUND` slots of each size take the other."""
_CONTROLS = "/sys/fs/fuse/connections"
_FSOPEN, _FSCONFIG, _FSMOUNT = 430, 431, 432
"""System calls, the same on all architectures; glibc before 2.36 has no wrappers."""
_CLOEXEC, _FSCONFIG_CMD_CREATE = 1, 6
_libc = ctypes.CDLL(None, use_errno=True)


def memory_budget_bytes() -> int:
    """Return how much data of unanswered writes a mount may hold: an eighth of the memory."""
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min(max(memory_bytes // 8, LEAST_BUDGET_BYTES), MOST_BUDGET_BYTES)


class QueueLimit:
    """Keeps room in the kernel's queue for disks that do not wait.

    Args:
        write: gives the kernel a new limit.
        budget_bytes: for the data of unanswered writes.
    """

    def __init__(self, write: Callable[[int], None], budget_bytes: int) -> None:
        self._write = write
        self._budget_bytes = budget_bytes
        self._limit = 0
        """Unknown at first: the previous process may have left any."""

    def adjust(self, requests: int, data_bytes: int) -> None:
        """Follow the number of unanswered requests, and the data that they hold."""
        if requests < MAX_BACKGROUND // 2:
            limit = MAX_BACKGROUND  # The usual case; half of the queue is still free.
        else:
            room = min(MAX_BACKGROUND, (self._budget_bytes - data_bytes) // MAX_WRITE)
            limit = min(max((requests + room) // STEP * STEP, MAX_BACKGROUND), KERNEL_MAXIMUM)
        if limit != self._limit:
            self._limit = limit
            self._write(limit)


def open_limit(connection: str | None, cleanup: ExitStack) -> QueueLimit | None:
    """Return the limit of a mount, valid until `cleanup` ends; None if it cannot be changed.

    Args:
        connection: the mount's number in the kernel, `MAJOR:MINOR`.
    """
    if connection is None:
        return None
    try:
        control = _open_control(f"{connection.partition(':')[2]}/max_background")
    except OSError as error:
        log.info("all disks share %d asynchronous requests at most: %s", MAX_BACKGROUND, error)
        return None
    cleanup.callback(os.close, control)

    def write(limit: int) -> None:
        try:
            os.write(control, b"%d" % limit)
        except OSError as error:
            # An ordinary user may not go beyond the module's parameter max_user_bgreq.
            log.debug("the kernel refuses a queue limit of %d: %s", limit, error)

    return QueueLimit(write, memory_budget_bytes())


def _open_control(name: str) -> int:
    flags = os.O_WRONLY | os.O_CLOEXEC
    try:
        return os.open(f"{_CONTROLS}/{name}", flags)
    except FileNotFoundError:
        pass
    # Only systemd mounts that file system. This mount of it is in no directory tree.
    with ExitStack() as cleanup:
        context = _call(_FSOPEN, b"fusectl", _CLOEXEC)
        cleanup.callback(os.close, context)
        _call(_FSCONFIG, context, _FSCONFIG_CMD_CREATE, None, None, 0)
        root = _call(_FSMOUNT, context, _CLOEXEC, 0)
        cleanup.callback(os.close, root)
        return os.open(name, flags, dir_fd=root)


def _call(number: int, *arguments: int | bytes | None) -> int:
    result: int = _libc.syscall(number, *arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
