"""Control groups that limit a program's memory, its page cache included. They need root.

Source: Linux, Documentation/admin-guide/cgroup-v2.rst and cgroup-v1/memory.rst.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sheepctl.quickstart.processes import StartError, wait_for

ROOT = Path("/sys/fs/cgroup")


def _parent_and_setting() -> tuple[Path, str]:
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if "memory" in controllers.split(","):
            return ROOT / "memory" / path.lstrip("/"), "memory.limit_in_bytes"
    # In version 2, only the root may have both processes and children with limits.
    return ROOT, "memory.max"


@contextmanager
def limited_memory(limit_bytes: int) -> Iterator[list[str]]:
    """Make a group, and yield the words that go before a command to run it there."""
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
        yield ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(group / "cgroup.procs")]
    finally:
        wait_for(lambda: _remove(group), 30, f"the programs in {group} to end")


def _remove(group: Path) -> bool:
    try:
        group.rmdir()
    except OSError:
        return False
    return True
