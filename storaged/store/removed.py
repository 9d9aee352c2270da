"""Deferred deletion: a file is renamed at once, and its space is freed a little later.

Freeing one file can take a second (on a hard disk, or ext4 with discard). So the event loop only
renames it, and a thread unlinks it.

Always holds:
- A removed file's name is free: an object with the same id may be created at once.
- Files left at a stop or crash are freed after the next startup, not during it. Only on a full disk
  does startup free as much as it needs (reserve.py).
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from storaged.store.disk import Disk, DiskHealth, fits

_PREFIX = "removed."
_AT_ONCE = 8
"""Files that one call frees at most: a daemon that stops waits for it."""


def is_removed(name: str) -> bool:
    """Whether a file in `tmp/` is waiting to be freed."""
    return name.startswith(_PREFIX) and name.removeprefix(_PREFIX).isdecimal()


class RemovedFiles:
    """The files in `tmp/` that are to be freed.

    `on_removal` is called for each new one; by default it frees the file at once.
    """

    def __init__(self, disk: Disk, health: DiskHealth) -> None:
        self._disk = disk
        self._health = health
        self._lock = threading.Lock()
        self._files: deque[str] = deque()
        self._count = 0
        self.on_removal: Callable[[], None] = self.free

    def find(self) -> None:
        """Queue the files left at the last stop (OSError)."""
        for name in self._disk.listdir("tmp"):
            if is_removed(name):
                self._files.append(f"tmp/{name}")
                self._count = max(self._count, int(name.removeprefix(_PREFIX)))

    def take(self, path: str) -> None:
        """Move a file to `tmp/` and queue it to be freed (OSError). Loop only.

        Durability: when the directory that it was in is synced.
        """
        self._count += 1
        name = f"tmp/{_PREFIX}{self._count}"
        if fits(self._disk.rename, path, name):
            self._files.append(name)
        else:
            self._health.insist(self._disk.unlink, path)  # A new name may need a block.
        self.on_removal()

    @property
    def left(self) -> bool:
        """Whether there is anything to free."""
        return bool(self._files)

    def free(self, count: int = _AT_ONCE) -> None:
        """Free some of the files, oldest first. Blocks; any thread.

        Raises DiskError; NoSpaceError if even that needs room: the file stays queued.
        """
        self._health.check()
        for _ in range(count):
            # Lock per file: a writer that needs space waits only for the thread's current file.
            with self._lock:
                if not self._files:
                    return
                try:
                    with suppress(FileNotFoundError):
                        self._disk.unlink(self._files[0])
                except OSError as error:
                    raise self._health.refuse(error, f"removal of {self._files[0]}") from error
                self._files.popleft()
