"""Files and directories of this host that must survive a power cut.

A rename is atomic, but only a sync of the file makes its content durable, and only a sync of the
directory its name. All functions block, and raise OSError.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path


def sync(path: Path) -> None:
    """Make a file's content or a directory's entries durable, with its owner and mode."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def sync_name(path: Path) -> None:
    """Make it durable that a name was created, replaced or removed."""
    try:
        sync(path.parent)
    except OSError as error:
        # A directory may be writable but not readable, or on a share that cannot sync one.
        if error.errno not in (errno.EACCES, errno.EINVAL):
            raise


def replace(new: Path, path: Path) -> None:
    """Rename a finished file within its directory: `path` is then the old or the new one, whole."""
    sync(new)
    new.replace(path)
    sync_name(path)


def make_directories(path: Path, mode: int = 0o777) -> None:
    """Make a directory and its missing parents; `mode` is that of the last one."""
    missing = [parent for parent in path.parents if not parent.exists()]
    path.mkdir(mode, parents=True, exist_ok=True)
    # Even if it was there: whoever made it may not have synced it.
    for made in (path, *missing):
        sync_name(made)
