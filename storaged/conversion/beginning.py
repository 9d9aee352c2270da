"""Making a segment store beside object files. It blocks.

Always holds: a conversion begins only with room to end, and else leaves nothing behind (I14).
"""

from __future__ import annotations

from contextlib import suppress

from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from storaged.conversion.converter import AT_ONCE
from storaged.segments.sizes import Sizes
from storaged.segments.store import create
from storaged.store import startup
from storaged.store.disk import Disk
from storaged.store.reserve import SpaceGuard

_NEW_FILES = "log", "manifest", "manifest.second"
_MOST_GROWTH = 48 << 10
"""Bytes by which an object's metadata may grow."""


class NoRoomToConvertError(NoSpaceError):
    """The directory is as it was, and its files can be served."""


def create_beside(disk: Disk, sizes: Sizes, space: SpaceGuard) -> None:
    """Make an empty store. Raises NoRoomToConvertError, OSError, and as `create`."""
    if "tables" not in disk.listdir("") or not disk.listdir("tables"):
        _remove_store(disk)  # That of an interrupted start would count twice.
    total, free = disk.space()
    # Only an object with about 16 times as much data needs all its pages.
    growth = min(sum(_MOST_GROWTH for _ in startup.object_files(disk)), (total - free) // 16)
    need = (sizes.log + 2 * sizes.pool) * BLOCK_SIZE + AT_ONCE * OBJECT_SIZE + growth
    try:
        space.check(need)
        space.check_inode()
        try:
            create(disk, sizes)
        except NoSpaceError:
            _remove_store(disk)
            raise
    except NoSpaceError as error:
        advice = f"it needs {need >> 20} MiB above the reserve; make room, and restart the daemon"
        raise NoRoomToConvertError(f"{advice} ({error})") from error


def _remove_store(disk: Disk) -> None:
    for name in _NEW_FILES:
        with suppress(FileNotFoundError):
            # XFS frees an unlinked file only in the background.
            disk.close(disk.open(name, truncate=True))
            disk.unlink(name)
