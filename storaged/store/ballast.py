"""The ballast: a file whose room is given up when the disk has no free byte (I14).

The reserve only binds this daemon. If another program fills the disk, or a quota ends it early,
a discard still needs a few blocks before it frees any.

It is in `tmp/`, so every start frees it, also that of an older version.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress

from storaged.store.disk import Disk, write_all

PATH = "tmp/ballast"
SIZE = 1 << 20


class Ballast:
    """The ballast of one open store. Thread-safe; its methods block."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._lock = threading.Lock()
        self.is_there = False

    def make(self) -> None:
        """Write the file, if the disk takes it. Nothing depends on its content."""
        with self._lock:
            try:
                fd = self._disk.open(PATH, create=True, truncate=True)
                try:
                    # Neither zeros nor `fallocate` take room on every file system.
                    write_all(self._disk, fd, os.urandom(SIZE), 0)
                finally:
                    self._disk.close(fd)
                self.is_there = True
            except OSError:
                self._free()

    def release(self) -> bool:
        """Free its room; return whether there was any."""
        with self._lock:
            was_there, self.is_there = self.is_there, False
            if was_there:
                self._free()
            return was_there

    def _free(self) -> None:
        with suppress(OSError):
            # XFS frees an unlinked file only in the background.
            self._disk.close(self._disk.open(PATH, truncate=True))
        with suppress(OSError):
            self._disk.unlink(PATH)
