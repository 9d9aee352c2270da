"""Restoring a missing manifest, or a missing or short table file, from its twin before a start.

Always holds: a missing file appears whole or not at all, and only with what its twin has durably.
"""

from __future__ import annotations

import logging
from bisect import bisect_left

from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.disk import (
    Disk,
    fits,
    make_directory,
    must_succeed,
    opened,
    read_around,
    replacing,
    write_all,
)
from storaged.store.segments.files import Files

log = logging.getLogger(__name__)
_SECOND = ".second"
_STEP = 1 << 20


def restore_pairs(disk: Disk) -> None:
    """Complete each pair of which one file is left. Blocks. Raises OSError."""
    paths = set(disk.listdir(""))
    if "tables" in paths:
        paths.update(f"tables/{name}" for name in disk.listdir("tables"))
    for path in sorted(paths):
        first = path.removesuffix(_SECOND)
        twin = first + _SECOND if path == first else first
        folder, _, name = first.rpartition("/")
        if twin not in paths and (name.isdecimal() if folder else name == "manifest"):
            log.warning("%s is missing: it is restored from %s", twin, path)
            # A full drive may have left half of a new pair, which no start needs (I14).
            fits(_copy, disk, path, twin)


def even_out(files: Files) -> None:
    """Give each open table file the end that only its twin has. Blocks. Raises OSError."""
    step = _STEP // BLOCK_SIZE

    def length(fd: int) -> int:
        return bisect_left(range(files.span), True, key=lambda at: not files.reaches(fd, at))

    for fds in files.segments.values():
        if len(fds) > 1:
            (start, short), (end, long) = sorted((length(fd), fd) for fd in fds)
            for at in range(start, end, step):
                data = files.read_file(long, at, min(step, end - at))
                if not fits(write_all, files.disk, short, data, at * BLOCK_SIZE):
                    break


def _copy(disk: Disk, path: str, twin: str) -> None:
    make_directory(disk, "tmp")
    with opened(disk, path) as source, replacing(disk, twin) as target:
        must_succeed(disk.fdatasync, source)
        disk.drop_cache(source)  # It may hide a failed sync (I5).
        offset = 0
        while data := read_around(disk, source, _STEP, offset)[0]:
            write_all(disk, target, data, offset)
            offset += len(data)
