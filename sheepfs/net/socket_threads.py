"""The threads of a process that send and receive large frames, however many links it has."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from threading import Thread

from sheepfs import kernels
from sheepfs.kernels.socket_queues import Pool, Queue

THREADS = 6
"""For each direction. They start when they are first needed, and last as long as the process."""


@cache
def _pool(receives: bool) -> Pool:
    """Raises OSError, or RuntimeError if the process may have no further thread."""
    pool = kernels.pick(Pool)(receives)
    for started in range(THREADS):
        try:
            Thread(target=pool.work, name="receiver" if receives else "sender", daemon=True).start()
        except RuntimeError:
            if not started:
                raise
    return pool


def open_queue(fd: int, receives: bool, on_failure: Callable[[int], None]) -> Queue | None:
    """See `Pool.open`. None: threads or descriptors are short, so the caller does the work."""
    try:
        return _pool(receives).open(fd, on_failure)
    except (OSError, RuntimeError):
        return None
