"""Control groups that give each thread a tenth of a core. They need root.

Two cores then behave like twenty slow ones: a program gets faster only by using more threads.

Source: Linux, Documentation/scheduler/sched-bwc.rst and admin-guide/cgroup-v2.rst ("Threads").
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from benchmarks.control_groups import ROOT, group_of, remove_group
from benchmarks.machine_counters import thread_ids
from benchmarks.repeating import repeating
from sheepctl.quickstart.processes import StartError

QUOTA_US, PERIOD_US = 1_000, 10_000
"""Linux allows no smaller quota."""
SHARE = QUOTA_US / PERIOD_US
NEW_THREADS_EVERY_S = 0.2
"""Until a new thread is found, it shares the cap of the thread that started it."""


@contextmanager
def capped_threads(pids: Sequence[int]) -> Iterator[None]:
    """Cap all threads of these processes, later ones too. The processes run freely afterwards."""
    with ExitStack() as cleanup:
        try:
            caps = _Caps(pids)
            cleanup.callback(caps.remove)
            caps.set_up()
        except OSError as error:
            needs = "caps on threads need root, and cgroups with the cpu controller"
            raise StartError(f"{needs}: {error}") from error
        with repeating(caps.cap_new_threads, NEW_THREADS_EVERY_S):
            yield


class _Caps:
    """A group for the processes, and below it one for each thread."""

    def __init__(self, pids: Sequence[int]) -> None:
        self._homes = {pid: group_of("cpu", pid) for pid in pids}
        self._capped: set[int] = set()
        ours = group_of("cpu")
        self._is_version_1 = ours.version == 1
        parent = ours.path if self._is_version_1 else ROOT
        self._top = Path(tempfile.mkdtemp(prefix="sheepfs-bench-", dir=parent))

    def set_up(self) -> None:
        # Together, the processes keep the weight that they had one by one.
        if self._is_version_1:
            (self._top / "cpu.shares").write_text(str(1024 * len(self._homes)))
        else:
            (self._top / "cpu.weight").write_text(str(100 * len(self._homes)))
            (self._top / "cgroup.subtree_control").write_text("+cpu")
        for pid in self._homes:
            (self._top / "cgroup.procs").write_text(str(pid))
        self.cap_new_threads()

    def cap_new_threads(self) -> None:
        threads = {thread for pid in self._homes for thread in thread_ids(pid)}
        for thread in threads - self._capped:
            group = self._top / str(thread)
            group.mkdir()
            with suppress(ProcessLookupError):  # The thread has just ended.
                for name, value in self._settings(thread).items():
                    (group / name).write_text(str(value))
        self._capped |= threads

    def _settings(self, thread: int) -> dict[str, int | str]:
        if self._is_version_1:
            return {"cpu.cfs_period_us": PERIOD_US, "cpu.cfs_quota_us": QUOTA_US, "tasks": thread}
        cap = f"{QUOTA_US} {PERIOD_US}"
        return {"cgroup.type": "threaded", "cpu.max": cap, "cgroup.threads": thread}

    def remove(self) -> None:
        try:
            self._remove_groups()
        except KeyboardInterrupt:
            # The groups would stay until the next boot.
            self._remove_groups()
            raise

    def _remove_groups(self) -> None:
        for pid, home in self._homes.items():
            with suppress(ProcessLookupError):
                (home.path / "cgroup.procs").write_text(str(pid))
        for group in [*self._top.glob("[0-9]*"), self._top]:
            remove_group(group)
