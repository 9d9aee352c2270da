"""Find, add and remove bind mounts.

Source: mount_setattr(2).
"""

from __future__ import annotations

import ctypes
import os
import struct
from contextlib import suppress
from pathlib import Path

from sheepfs.runtime.mountinfo import Mount, at, read

__all__ = ["Mount", "at", "bind", "read", "remove"]

# The same numbers on x86-64 and arm64.
_OPEN_TREE, _MOVE_MOUNT, _MOUNT_SETATTR = 428, 429, 442
_AT_FDCWD, _AT_EMPTY_PATH = -100, 0x1000
_OPEN_TREE_CLONE, _MOVE_MOUNT_F_EMPTY_PATH, _UMOUNT_NOFOLLOW = 1, 4, 8
_READ_ONLY = struct.pack("=4Q", 1, 0, 0, 0)
"""struct mount_attr that sets MOUNT_ATTR_RDONLY."""
_libc = ctypes.CDLL(None, use_errno=True)


def _checked(result: int, path: Path) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), str(path))
    return result


def _syscall(path: Path, *arguments: int | bytes) -> int:
    words = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    return _checked(_libc.syscall(*words), path)


def bind(source: Path, target: Path, *, read_only: bool = False) -> None:
    """Show a directory or a device at `target`, which is created.

    It appears in one step. mount(8) needs two for `read_only`, and a kill may come in between.
    """
    if source.is_dir():
        target.mkdir(exist_ok=True)
    else:
        target.touch()
    tree = _syscall(source, _OPEN_TREE, _AT_FDCWD, bytes(source), _OPEN_TREE_CLONE | os.O_CLOEXEC)
    try:
        if read_only:
            _syscall(source, _MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, _READ_ONLY, len(_READ_ONLY))
        _syscall(target, _MOVE_MOUNT, tree, b"", _AT_FDCWD, bytes(target), _MOVE_MOUNT_F_EMPTY_PATH)
    finally:
        os.close(tree)


def remove(path: Path) -> None:
    """Unmount a path and delete it, if it is there and empty.

    Deleting it also removes the copies of the mount in other namespaces, which keep its device.
    """
    while at(path):
        _checked(_libc.umount2(bytes(path), _UMOUNT_NOFOLLOW), path)
    with suppress(FileNotFoundError):
        if path.is_dir():
            path.rmdir()
        elif not path.stat().st_size:
            path.unlink()
