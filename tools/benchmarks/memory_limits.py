"""Control groups that limit a program's memory, its page cache included. They need root.

Source: Linux, Documentation/admin-guide/cgroup-v2.rst and cgroup-v1/memory.rst.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.control_groups import ROOT, group_of, remove_group
from sheepctl.quickstart.processes import StartError

_UNLIMITED = 1 << 60


def _parent_and_setting() -> tuple[Path, str]:
    ours = group_of("memory")
    return (ours.path, "memory.limit_in_bytes") if ours.version == 1 else (ROOT, "memory.max")


@contextmanager
def _new_group(limit_bytes: int) -> Iterator[Path]:
    parent, setting = _parent_and_setting()
    needs = "limits on memory need root, and cgroups with the memory controller"
    try:
        group = Path(tempfile.mkdtemp(prefix="sheepfs-bench-", dir=parent))
    except OSError as error:
        raise StartError(f"{needs}: {error}") from error
    try:
        if not (group / setting).exists():
            raise StartError(f"{needs}: {parent} gives its children no {setting}")
        (group / setting).write_text(str(limit_bytes))
        yield group
    finally:
        remove_group(group)


@contextmanager
def limited_memory(limit_bytes: int) -> Iterator[list[str]]:
    """Make a group, and yield the words that go before a command to run it there."""
    with _new_group(limit_bytes) as group:
        yield ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(group / "cgroup.procs")]


@contextmanager
def own_group() -> Iterator[Callable[[int], None]]:
    """Put this process, and the programs that it starts and ends meanwhile, into one group.

    Yields:
        A function that leaves the group so many bytes beyond what its programs have allocated.
    """
    before = group_of("memory")
    _, setting = _parent_and_setting()
    allocated = "rss" if before.version == 1 else "anon"

    def allow(more_bytes: int) -> None:
        figures = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
        (group / setting).write_text(str(int(figures[allocated]) + more_bytes))

    with _new_group(_UNLIMITED) as group:
        (group / "cgroup.procs").write_text(str(os.getpid()))
        try:
            yield allow
        finally:
            (before.path / "cgroup.procs").write_text(str(os.getpid()))
