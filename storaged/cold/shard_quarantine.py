"""Dropped shards, in `quarantine.packs/<pool>/<pg>/<id>.<slot>` (I4). All methods block.

Always holds:
- A move is one rename, so it needs no room and copies nothing (I18).
- They use only spare room: on a drive that is `CROWDED`, or for a write that would fail, they go
  before their time (I14). While the metadata is in doubt, none goes.
- Nothing is kept in memory for a shard: there may be millions. A file's modification time says
  when it was first seen here, by the quarantine's own clock (I13).
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf

from sheepfs.core.room import NEARLY_FULL, Room
from storaged.store.disk import Disk, DiskHealth, fits
from storaged.store.reserve import SpaceGuard

PREFIX = "quarantine."
"""Turns a path below `packs` into its place in quarantine."""
ROOT = f"{PREFIX}packs"
CROWDED = NEARLY_FULL - 0.05
"""Below the usage at which health warns and groups move."""
_UNSEEN_S = 2e9
"""Like any real modification time, it is far ahead of the quarantine's clock."""
_NAME = re.compile(r"[0-9a-f]{16}\.\d+")
_FREED_FOR_A_WRITE = 16


@dataclass(slots=True)
class _Stripe:
    """`oldest_s`: the least time of its files; minus infinity if one has none yet."""

    shards: int = 0
    oldest_s: float = -inf


class ShardQuarantine:
    """Of one data directory, for any number of threads.

    Attributes:
        keep_s: returns how long shards stay; infinity: whatever happens.
    """

    def __init__(self, disk: Disk, health: DiskHealth, space: SpaceGuard) -> None:
        self.keep_s: Callable[[], float] = lambda: inf
        self._disk = disk
        self._health = health
        self._space = space
        self._lock = threading.Lock()
        self._stripes: dict[str, _Stripe] = {}
        """By directory, in the order in which they were first used."""

    def __len__(self) -> int:
        return max(0, sum(stripe.shards for stripe in list(self._stripes.values())))

    def find(self) -> None:
        """Count what earlier runs have left. Raises SheepError."""
        with self._changing():
            for pool in filter(str.isdecimal, self._list(ROOT)):
                for pg in self._list(f"{ROOT}/{pool}"):
                    with self._lock:
                        if paths := self._paths(directory := f"{ROOT}/{pool}/{pg}"):
                            self._stripes[directory] = _Stripe(len(paths))

    def take(self, path: str, make_directory: Callable[[str], None]) -> None:
        """Move a shard here, or unlink it if it could not stay (OSError)."""
        directory = PREFIX + path.rpartition("/")[0]
        if self.keep_s() and not self.is_crowded() and fits(make_directory, directory):
            with self._lock:
                if fits(self._disk.rename, path, PREFIX + path):
                    stripe = self._stripes.setdefault(directory, _Stripe())
                    stripe.shards, stripe.oldest_s = stripe.shards + 1, -inf
                    return
        if self.keep_s() < inf:
            self._disk.unlink(path)

    def give_back(self, path: str, fd: int) -> None:
        """Move an open shard back to `path` (OSError)."""
        with self._lock:
            self._disk.set_changed(fd, _UNSEEN_S)
            self._disk.rename(PREFIX + path, path)
            self._count_out(PREFIX + path)

    def is_crowded(self) -> bool:
        """Return whether shards must go for lack of room (OSError)."""
        return self.keep_s() < inf and Room(*self._space.look()).used > CROWDED

    def due(self, now_s: float) -> list[str]:
        """Return the directories that `expire` has work in. Does not block."""
        until_s = now_s - self.keep_s()
        return [name for name, each in list(self._stripes.items()) if each.oldest_s <= until_s]

    def expire(self, directory: str, now_s: float) -> None:
        """Give new shards of a stripe their time, and remove the old ones. Raises SheepError."""
        with self._changing():
            with self._lock:
                paths = self._paths(directory)
                self._stripes[directory] = stripe = _Stripe(len(paths), inf)
                if not paths:
                    del self._stripes[directory]
            oldest_s = -inf
            try:
                oldest_s = min((self._expire(path, now_s) for path in paths), default=inf)
            finally:
                with self._lock:
                    stripe.oldest_s = min(stripe.oldest_s, oldest_s)

    def _expire(self, path: str, now_s: float) -> float:
        """Return a shard's time; infinity if it is gone."""
        with suppress(FileNotFoundError):
            fd = self._disk.open(path)
            try:
                if (seen_s := self._disk.changed(fd)) > now_s:
                    self._disk.set_changed(fd, seen_s := now_s)
            finally:
                self._disk.close(fd)
            if seen_s + self.keep_s() > now_s:
                return seen_s
            self._remove(path)
        return inf

    def make_room(self, most: int = _FREED_FOR_A_WRITE) -> bool:
        """Remove some shards if the drive is crowded; return whether any. Raises SheepError."""
        removed = 0
        with self._changing():
            for directory in [name for name, each in list(self._stripes.items()) if each.shards]:
                if not self.is_crowded():
                    break
                for path in self._paths(directory):
                    self._remove(path)
                    removed += 1
                    if removed == most or not self.is_crowded():
                        return True
        return bool(removed)

    def _remove(self, path: str) -> None:
        with suppress(FileNotFoundError):
            self._disk.unlink(path)
            with self._lock:
                self._count_out(path)

    def _count_out(self, path: str) -> None:
        if stripe := self._stripes.get(path.rpartition("/")[0]):
            stripe.shards -= 1

    def _paths(self, directory: str) -> list[str]:
        return [f"{directory}/{name}" for name in self._list(directory) if _NAME.fullmatch(name)]

    def _list(self, directory: str) -> list[str]:
        try:
            return self._disk.listdir(directory)
        except (FileNotFoundError, NotADirectoryError):
            return []

    @contextmanager
    def _changing(self) -> Iterator[None]:
        self._health.check()
        try:
            yield
        except OSError as error:
            raise self._health.refuse(error, ROOT) from error
