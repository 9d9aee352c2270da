"""What a daemon can run out of besides disk space, for its STATUS."""

from __future__ import annotations

import errno
import os
import resource
from contextlib import suppress

from storaged.store.directory import Directory

_DESCRIPTORS = "/proc/self/fd"


def headroom(directory: Directory) -> dict[str, dict[str, int]]:
    """Return the fields `inodes` and `descriptors`, where known (docs/internals/wire.md)."""
    found = {}
    with suppress(OSError):
        if (inodes := directory.space.inodes()).total:
            found["inodes"] = inodes._asdict()
    if directory.disk.root:  # Or the store does not use this process's descriptors.
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        with suppress(OSError):
            found["descriptors"] = {"open": _open_descriptors(limit), "limit": limit}
    return found


def _open_descriptors(limit: int) -> int:
    try:
        # Since Linux 6.2 the directory's size is their number, which spares listing thousands.
        return os.stat(_DESCRIPTORS).st_size or len(os.listdir(_DESCRIPTORS))
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
        return limit
