"""Making a segment store beside object files. It blocks.

Always holds: a conversion begins only with room to end, and else leaves nothing behind (I14).
"""

from __future__ import annotations

from contextlib import suppress

from sheepfs.core.errors import NoSpaceError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from storaged.conversion.converter import AT_ONCE
from storaged.old_format import names
from storaged.segments.sizes import Sizes
from storaged.segments.store import create
from storaged.store.disk import Disk
from storaged.store.reserve import SpaceGuard

_NEW_FILES = "log", "manifest", "manifest.second"
_MOST_GROWTH = 48 << 10
"""Bytes by which an object's metadata may grow."""


class NoRoomToConvertError(UsageError):
    """The directory is as the older version left it. Only an operator can help."""


def room_to_convert(sizes: Sizes, objects: int, used_bytes: int) -> int:
    """Return the bytes above the reserve that a conversion needs."""
    # Only an object with about 16 times as much data needs all its pages.
    growth = min(objects * _MOST_GROWTH, used_bytes // 16)
    return (sizes.log + 2 * sizes.pool) * BLOCK_SIZE + AT_ONCE * OBJECT_SIZE + growth


def create_beside(disk: Disk, sizes: Sizes, space: SpaceGuard) -> None:
    """Make an empty store. Raises NoRoomToConvertError, OSError, and as `create`."""
    if "tables" not in disk.listdir("") or not disk.listdir("tables"):
        _free(disk, *_NEW_FILES)  # Those of an interrupted start would count twice.
    total, free = disk.space()
    objects = sum(1 for _ in names.object_files(disk))
    need = room_to_convert(sizes, objects, total - free) + space.reserve_bytes
    removed = [f"tmp/{name}" for name in disk.listdir("tmp") if names.is_removed(name)]
    while (lack := need - disk.space().free) > 0 and removed:
        _free(disk, removed.pop())
    try:
        if lack > 0:
            raise NoSpaceError(f"{-(-lack >> 20)} MiB more must be free")
        space.check_inode()
        try:
            create(disk, sizes)
        except NoSpaceError:
            _free(disk, *_NEW_FILES)
            raise
    except NoSpaceError as error:
        raise NoRoomToConvertError(
            f"no room to convert the data directory: {error}. Its data is unchanged. Make room on"
            " its file system and start again; or run the older version, and first delete disks"
            " or lower this node's weight (docs/upgrade.md)"
        ) from error


def _free(disk: Disk, *paths: str) -> None:
    for path in paths:
        with suppress(FileNotFoundError):
            # XFS frees an unlinked file only in the background.
            disk.close(disk.open(path, truncate=True))
            disk.unlink(path)
