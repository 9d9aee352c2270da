"""Starting, watching and ending the workers of a mount, which is then called their front.

A worker is an ordinary mount in the background, so its own keeper restarts it after a crash.

Always holds:
- The front never touches a worker's files. A thread that waits for a dead worker cannot be killed,
  and would keep the front's next process from starting.
- Only a stop of the front ends a worker that has open files. A worker that is no longer wanted
  ends by itself after its last file is closed, even if the front is gone.
"""

from __future__ import annotations

import fcntl
import logging
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

import trio

from sheepfs.core.errors import UsageError
from sheepfs.mount import keeper, worker_paths
from sheepfs.mount import mountpoint as mountpoints
from sheepfs.runtime.hold_table import FILES
from sheepfs.runtime.host_settings import UNIT_VARIABLE
from sheepfs.runtime.journal import CLUSTER, TIMELINE, Document, Journal, peek, position
from sheepfs.runtime.tasks import gather, tick_after

log = logging.getLogger(__name__)

MAX_WORKERS = 32
CHECK_S = 2.0
START_S = 30.0
"""How long a mount waits for its workers before it reports that it is ready."""
END_S = 100.0
"""How long workers may flush at a stop. systemd waits for two minutes."""
END_POLL_S = 0.05
_FRONTS_VARIABLES = ("NOTIFY_SOCKET", UNIT_VARIABLE)
"""Only the unit's main process reports to systemd, and reads the unit's settings."""


class Worker(NamedTuple):
    """A worker as its journal shows it.

    Attributes:
        connection: see `mountpoint.connection_at`.
        process: serves it; 0 while it waits for its next process.
    """

    number: int
    path: str
    connection: str
    process: int
    document: Document


class Workers:
    """The workers of the mount at `front`.

    Args:
        count: how many are wanted. More may be left from an earlier process.
        command: starts or replaces a worker when its mount point is added.
        journal: the front's.
    """

    def __init__(self, front: str, count: int, command: Sequence[str], journal: Journal) -> None:
        self.front = front
        self.count = count
        self._command = command
        self._journal = journal
        self._documents: dict[int, tuple[object, Document]] = {}
        """By number, a position in the worker's journal and the document up to there."""

    def mounted(self) -> dict[int, str]:
        """Return the connection of each worker that is mounted, by its number."""
        return {
            worker_paths.number_of(path): connection
            for path, connection in mountpoints.connections().items()
            if path != self.front and worker_paths.front_of(path) == self.front
        }

    def survey(self) -> list[Worker]:
        """Return the workers whose keepers answer. Blocks."""
        found = []
        for number, connection in sorted(self.mounted().items()):
            with keeper.journal_of(connection) as file:
                if file is None:
                    continue
                # Replaying a long journal for each open would keep the GIL from the loop.
                now, known = position(file), self._documents.get(number)
                if known is None or known[0] != now:
                    known = self._documents[number] = now, peek(file)
                path = worker_paths.path(self.front, number)
                found.append(Worker(number, path, connection, keeper.server(file), known[1]))
        return found

    def is_ours(self, worker: Worker) -> bool:
        """Return whether ids mean the same disks to a worker as to the front (I19)."""
        own = self._journal.document
        return all(worker.document.get(key) == own.get(key) for key in (CLUSTER, TIMELINE))

    def refuse_others(self) -> None:
        """Raise UsageError if a former mount has left a worker of another cluster. Blocks."""
        for worker in self.survey():
            if worker.document.get(FILES) and not self.is_ours(worker):
                raise UsageError(
                    f"{worker.path} still has open files of the cluster that was mounted here"
                    " before. Stop their programs first"
                )

    def are_in_use(self) -> bool:
        """Return whether programs have files open in a worker. Blocks."""
        return any(worker.document.get(FILES) for worker in self.survey())

    async def run(self, ready: Callable[[], None]) -> None:
        """Start or replace all workers, call `ready`, and start again any that vanishes."""
        async with trio.open_nursery() as nursery:
            numbers = {*range(1, self.count + 1), *self.mounted()}
            tried = {number: trio.Event() for number in numbers}
            for number in numbers:
                nursery.start_soon(self._keep_mounted, number, tried[number])
            # VMs that start with the host would otherwise all stay in the front.
            with trio.move_on_after(START_S):
                await gather(trio.Event.wait, list(tried.values()))
            ready()

    async def _keep_mounted(self, number: int, tried: trio.Event) -> None:
        is_started, last_error = False, ""
        while number <= self.count or (not is_started and number in self.mounted()):
            if not (is_started and await trio.to_thread.run_sync(self._has_keeper, number)):
                error = await self._start(number)
                if error and error != last_error:
                    log.error("worker %d does not start, and is tried again: %s", number, error)
                is_started, last_error = not error, error
                tried.set()
            await trio.sleep_until(tick_after(CHECK_S))
        tried.set()

    def _has_keeper(self, number: int) -> bool:
        with keeper.journal_of(self.mounted().get(number, "")) as file:
            return file is not None

    async def _start(self, number: int) -> str:
        """Start a worker's next process; return why that has failed, or an empty string."""
        path = worker_paths.path(self.front, number)
        variables = {k: v for k, v in os.environ.items() if k not in _FRONTS_VARIABLES}
        try:
            if number not in self.mounted():
                await trio.to_thread.run_sync(_make_mount_point, path)
            done = await trio.run_process(
                [*self._command, path], env=variables, cwd="/", check=False,
                stdout=subprocess.DEVNULL, capture_stderr=True,
            )  # fmt: skip
        except (UsageError, OSError) as error:
            return str(error)
        said = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        return (said or f"status {done.returncode}") if done.returncode else ""

    async def end(self) -> None:
        """Have all workers flush and unmount, even if programs have files open."""
        signalled: set[int] = set()
        with trio.move_on_after(END_S):
            while workers := await trio.to_thread.run_sync(self.survey):
                for process in {worker.process for worker in workers} - signalled - {0}:
                    signalled.add(process)
                    with suppress(ProcessLookupError):
                        os.kill(process, signal.SIGQUIT)
                await trio.sleep(END_POLL_S)
        await trio.to_thread.run_sync(self._unmount_the_rest)

    def _unmount_the_rest(self) -> None:
        for worker in self.survey():
            log.error("%s does not end; what was not flushed there may be lost", worker.path)
            keeper.end(worker.connection)
            if worker.process:
                with suppress(ProcessLookupError):
                    os.kill(worker.process, signal.SIGKILL)
        for number in self.mounted():
            mountpoints.unmount(path := worker_paths.path(self.front, number))
            remove_mount_point(path)


def _make_mount_point(path: str) -> None:
    """Raises UsageError or OSError."""
    folder = os.path.dirname(path)
    with suppress(FileExistsError):
        os.mkdir(folder, 0o700)
    status = os.lstat(folder)
    # Whoever can change the folder could lead VMs to other files.
    if status.st_uid != os.geteuid() or status.st_mode & 0o022 or not os.path.isdir(folder):
        raise UsageError(f"{folder} must be a folder that only root can change")
    os.chmod(folder, 0o711)
    with suppress(FileExistsError):
        os.mkdir(path)


def remove_mount_point(path: str) -> None:
    """Remove the mount point of a worker that has ended; the last one takes their folder along."""
    with suppress(OSError):
        os.rmdir(path)
        os.rmdir(os.path.dirname(path))


@contextmanager
def mounting_once(path: str) -> Iterator[None]:
    """Let the block mount a worker, unless a process that a killed front started has done so.

    Raises: MountError, OSError.
    """
    folder = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        if mountpoints.connection_at(path):
            raise mountpoints.MountError(f"another process has just mounted {path}")
        yield
    finally:
        os.close(folder)


async def wait_until_unneeded(path: str, count: int, is_in_use: Callable[[], bool]) -> None:
    """Return when the worker at `path` has no open files, and will be sent no more."""
    front, is_surplus = worker_paths.front_of(path), worker_paths.number_of(path) > count
    while is_in_use() or (not is_surplus and mountpoints.connection_at(front)):  # noqa: ASYNC110
        await trio.sleep_until(tick_after(CHECK_S))
