"""The generations of one cluster's metadata exports, as files in a directory.

Always holds:
- No export is overwritten, and none is removed before a newer one is durable.
- Files are ordered by their numbers, so a wrong clock removes none (I13).
- At most `RECENT + DAILY + PINNED` stay. Only a later pinned one displaces a pinned one.
- A generation is an export and its increments. Their file keeps its name when the export is pinned.

All functions block, and raise OSError.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sheepfs.core import export_increments
from sheepfs.core.errors import ProtocolError
from sheepfs.core.metadata_export import Export
from sheepfs.runtime import durable
from sheepfs.runtime.feedback import note

log = logging.getLogger(__name__)

RECENT, DAILY, PINNED = 6, 7, 3
RUNS_A_DAY = 24
RESERVE_BYTES = 1 << 30
"""Left free, or 5 % of a small drive: etcd usually shares it."""
_PIN = ".pinned.json"
_NAME = re.compile(r"[0-9]+-[0-9]{8}T[0-9]{6}Z(\.pinned)?\.json")
_INCREMENTS = re.compile(r"[0-9]+-[0-9]{8}T[0-9]{6}Z\.increments")


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Make the directory, and keep other runs out of it. Raises BlockingIOError: one is there."""
    durable.make_directories(directory, 0o700)
    fd = os.open(directory / ".lock", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(fd)


def generations(directory: Path) -> list[Path]:
    """Return the exports, oldest first; other files are not ours."""
    return sorted((path for path in directory.iterdir() if _NAME.fullmatch(path.name)), key=_number)


def increments_of(path: Path) -> Path:
    """Return the name of the file with an export's increments."""
    return path.with_name(path.name.partition(".")[0] + ".increments")


def read(path: Path) -> Export:
    """Return an export with its increments applied. Raises ProtocolError: it is damaged."""
    return with_increments(path, Export.decode(path.read_bytes()))


def with_increments(path: Path, export: Export) -> Export:
    """Apply the increments beside `path`, if there are any, to the export that was read from it.

    Increments that cannot be used are only a note, because the export is still good without them.
    """
    file = increments_of(path.resolve())
    try:
        newer = export_increments.apply(export, file.read_bytes())
        newer.check()
    except FileNotFoundError:
        return export
    except (ProtocolError, OSError) as error:
        note(f"the later changes in {file} are left out: {error}")
        return export
    return newer


def last_good(directory: Path) -> tuple[Path, Export] | None:
    """Return the newest export that is intact, with its increments applied."""
    if found := last_full(directory):
        return found[0], with_increments(*found)
    return None


def last_full(directory: Path) -> tuple[Path, Export] | None:
    """Return the newest export that is intact, without its increments."""
    for path in reversed(generations(directory)):
        try:
            return path, Export.decode(path.read_bytes())
        except (ProtocolError, OSError) as error:
            log.warning("%s is damaged: %s", path, error)
    return None


def pin(path: Path) -> Path:
    """Take an export out of the rotation; return its new name."""
    pinned = path.with_name(path.name.partition(".")[0] + _PIN)
    durable.replace(path, pinned)
    return pinned


def add(directory: Path, export: Export) -> Path:
    """Store the next generation, then remove those that it displaces."""
    data, new = export.encode(), directory / ".new"
    new.unlink(missing_ok=True)
    check_room(directory, len(data))
    number = max(map(_number, generations(directory)), default=0) + 1
    moment = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(export.created))
    path = directory / f"{number:06}-{moment}.json"
    try:
        with new.open("xb") as file:
            file.write(data)
        durable.replace(new, path)
    finally:
        new.unlink(missing_ok=True)
    _prune(generations(directory))
    _prune_increments(directory)
    return path


def check_room(directory: Path, size_bytes: int) -> None:
    """Raise OSError unless so much can be added, and the reserve still stays free."""
    usage = shutil.disk_usage(directory)
    if usage.free - size_bytes < min(RESERVE_BYTES, usage.total // 20):
        raise OSError(errno.ENOSPC, "its drive is nearly full")


def _prune_increments(directory: Path) -> None:
    """Remove the increments whose export is gone, also if an older release has removed it."""
    needed = set(map(increments_of, generations(directory)))
    for path in set(directory.iterdir()) - needed:
        if _INCREMENTS.fullmatch(path.name):
            path.unlink()


def _prune(paths: list[Path]) -> None:
    daily = [path for path in paths if _number(path) % RUNS_A_DAY == 1]
    pinned = [path for path in paths if path.name.endswith(_PIN)]
    for path in set(paths).difference(paths[-RECENT:], daily[-DAILY:], pinned[-PINNED:]):
        path.unlink()


def _number(path: Path) -> int:
    return int(path.name.partition("-")[0])
