"""Lock files, by which the commands that change one host exclude each other."""

from __future__ import annotations

import fcntl
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import trio

from sheepfs.runtime.feedback import note
from sheephost.machine.files import explaining

_LOCK_POLL_S = 0.2
_WAITING = "waiting for another sheepctl command that changes this host"


@contextmanager
def exclusively(path: Path) -> Iterator[None]:
    """Hold a lock, after waiting for any command that has it. Raises TerminalError."""
    with lock_file(path) as lock:
        if not try_to_lock(lock):
            note(_WAITING)
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@asynccontextmanager
async def exclusively_async(path: Path) -> AsyncIterator[None]:
    """Like `exclusively`, for a command whose other tasks must go on while it waits."""
    with lock_file(path) as lock:
        if not try_to_lock(lock):
            note(_WAITING)
            while not try_to_lock(lock):  # noqa: ASYNC110
                await trio.sleep(_LOCK_POLL_S)
        yield


@contextmanager
def lock_file(path: Path) -> Iterator[int]:
    """Yield a descriptor for `try_to_lock`. The lock ends with the block. Raises TerminalError."""
    with explaining(f"cannot open {path}"):
        lock = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        yield lock
    finally:
        os.close(lock)


def try_to_lock(lock: int) -> bool:
    """Take a lock without waiting. False: another command has it."""
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
