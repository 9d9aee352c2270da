"""Steps that change this host: each is announced first, and skipped if already done."""

from __future__ import annotations

import fcntl
import inspect
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import NamedTuple

import trio

from sheepfs.core.errors import TerminalError
from sheepfs.runtime import durable
from sheepfs.runtime.feedback import note
from sheephost.machine.config_files import with_settings as with_settings
from sheephost.machine.config_files import without_settings as without_settings

_ENABLED_UNITS = Path("/etc/systemd/system")
UNITS = (_ENABLED_UNITS, Path("/usr/lib/systemd/system"), Path("/lib/systemd/system"))
"""Where systemd finds units: first the operator's, then those of packages."""
LOCK = Path("/run/sheepctl-setup.lock")
_LOCK_POLL_S = 0.2
_WAITING = "waiting for another sheepctl command that changes this host"


class Step(NamedTuple):
    """One step.

    Attributes:
        what: its description.
        do: does it; raises SheepError.
        is_done: returns whether it was done before, by an earlier attempt or by hand.
    """

    what: str
    do: Callable[[], object]
    is_done: Callable[[], bool] = lambda: False


def carry_out(steps: Sequence[Step], *, dry_run: bool, is_quiet: bool = False) -> None:
    """Run the pending steps in order. Raises SheepError: a step failed; a retry resumes there."""
    for do in _pending(steps, dry_run, is_quiet):
        do()


async def perform(steps: Sequence[Step], *, dry_run: bool, is_quiet: bool = False) -> None:
    """Like `carry_out`, where some steps are async because they ask the cluster."""
    for do in _pending(steps, dry_run, is_quiet):
        if inspect.isawaitable(result := do()):
            await result


def _pending(
    steps: Sequence[Step], dry_run: bool, is_quiet: bool = False
) -> Iterator[Callable[[], object]]:
    """Announce each step unless quiet, and yield those that are to be done now."""
    for number, (what, do, is_done) in enumerate(steps, 1):
        done = is_done()
        state = "is done" if done else "to do" if dry_run else "..."
        if not is_quiet:
            print(f"[{number}/{len(steps)}] {what}: {state}", flush=True)
        if not done and not dry_run:
            yield do


@contextmanager
def exclusively(path: Path | None = None) -> Iterator[None]:
    """Keep other commands from choosing directories and ports meanwhile; wait for one that does.

    `path` names another lock than the one for that purpose. Raises TerminalError.
    """
    with lock_file(path or LOCK) as lock:
        if not try_to_lock(lock):
            note(_WAITING)
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@asynccontextmanager
async def exclusively_async() -> AsyncIterator[None]:
    """Like `exclusively`, for a command whose other tasks must go on while it waits."""
    with lock_file(LOCK) as lock:
        if not try_to_lock(lock):
            note(_WAITING)
            while not try_to_lock(lock):  # noqa: ASYNC110
                await trio.sleep(_LOCK_POLL_S)
        yield


@contextmanager
def lock_file(path: Path) -> Iterator[int]:
    """Yield a descriptor for `try_to_lock`. The lock ends with the block. Raises TerminalError."""
    try:
        lock = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise TerminalError(f"cannot open {path}: {error.strerror}") from error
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


def run(*command: str | Path, **environment: str) -> str:
    """Run a program and return what it prints. Raises TerminalError: it failed, or is not there."""
    line = list(map(str, command))
    try:
        done = subprocess.run(
            line, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False,
            env={**os.environ, **environment},
        )  # fmt: skip
    except OSError as error:
        raise TerminalError(f"cannot run {line[0]}: {error.strerror}") from error
    if done.returncode:
        lines = (done.stderr.strip() or done.stdout.strip()).splitlines()
        raise TerminalError(f"{' '.join(line)} failed: {lines[-1] if lines else 'no reason given'}")
    if line[:2] in (["systemctl", "enable"], ["systemctl", "disable"]):
        # These only make or remove links, which the next boot needs.
        sync(*_ENABLED_UNITS.glob("*.wants"), _ENABLED_UNITS)
    return done.stdout


def sync(*paths: Path) -> None:
    """Make those of these files and directories that exist durable. Raises TerminalError."""
    for path in filter(Path.exists, paths):
        try:
            durable.sync(path)
        except OSError as error:
            raise TerminalError(f"cannot sync {path}: {error.strerror}") from error


def write(path: Path, text: str, mode: int = 0o644) -> None:
    """Replace a file of our own atomically and durably. Raises TerminalError.

    For a file that the administrator edits too, use `config_files.save`.
    """
    new = path.with_name(f".{path.name}.new")
    try:
        durable.make_directories(path.parent)
        new.write_text(text)
        new.chmod(mode)
        durable.replace(new, path)
    except OSError as error:
        raise TerminalError(f"cannot write {path}: {error.strerror}") from error


def missing_programs(*names: str) -> list[str]:
    """Return those of these programs that are not installed."""
    return [name for name in names if shutil.which(name) is None]
