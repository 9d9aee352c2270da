"""The generations of one cluster's metadata exports, as files in a directory.

Always holds:
- No file is overwritten, and none is removed before a newer one is durable.
- Files are ordered by their numbers, so a wrong clock removes none (I13).
- At most `RECENT + DAILY + PINNED` stay. Only a later pinned one displaces a pinned one.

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

from sheepfs import durable
from sheepfs.core.errors import ProtocolError
from sheepfs.core.metadata_export import Export

log = logging.getLogger(__name__)

RECENT, DAILY, PINNED = 6, 7, 3
RUNS_A_DAY = 24
RESERVE_BYTES = 1 << 30
"""Left free, or 5 % of a small drive: etcd usually shares it."""
_PIN = ".pinned.json"
_NAME = re.compile(r"[0-9]+-[0-9]{8}T[0-9]{6}Z(\.pinned)?\.json")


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


def last_good(directory: Path) -> tuple[Path, Export] | None:
    """Return the newest export that is intact."""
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
    usage = shutil.disk_usage(directory)
    if usage.free - len(data) < min(RESERVE_BYTES, usage.total // 20):
        raise OSError(errno.ENOSPC, "its drive is nearly full")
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
    return path


def _prune(paths: list[Path]) -> None:
    daily = [path for path in paths if _number(path) % RUNS_A_DAY == 1]
    pinned = [path for path in paths if path.name.endswith(_PIN)]
    for path in set(paths).difference(paths[-RECENT:], daily[-DAILY:], pinned[-PINNED:]):
        path.unlink()


def _number(path: Path) -> int:
    return int(path.name.partition("-")[0])
