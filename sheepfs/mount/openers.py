"""Which programs have files of a mount open, for messages."""

from __future__ import annotations

import os
from collections import defaultdict
from contextlib import suppress

from sheepfs.mount import worker_paths


def find(mountpoint: str) -> dict[str, list[str]]:
    """Return file name -> programs that have it open, as `qemu-system-x86 (4711)`.

    Files in the mount's workers count too.
    Processes that this one may not inspect are skipped. The mount itself is not touched.
    """
    found: dict[str, list[str]] = defaultdict(list)
    for process in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            names = _open_files(process, mountpoint)
            for name in sorted(names):
                found[name].append(f"{_program(process)} ({process})")
    return found


def describe(mountpoint: str) -> str:
    """Return the result of `find` as one sentence; empty if nothing is known."""
    return "; ".join(
        f"{name} by {', '.join(programs)}" for name, programs in sorted(find(mountpoint).items())
    )


def _open_files(process: str, mountpoint: str) -> set[str]:
    directory = f"/proc/{process}/fd"
    workers = f"{worker_paths.folder(mountpoint)}/"
    names = set()
    for descriptor in os.listdir(directory):
        with suppress(OSError):
            path = os.readlink(f"{directory}/{descriptor}")
            if path.startswith(f"{mountpoint}/"):
                names.add(path.removeprefix(f"{mountpoint}/"))
            elif path.startswith(workers):
                names.add(path.removeprefix(workers).partition("/")[2])
    return names


def _program(process: str) -> str:
    with open(f"/proc/{process}/comm", errors="replace") as file:
        return file.read().strip()
