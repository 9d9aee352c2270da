"""The dirty log: which objects may differ from their checksum tables after a crash.

Always holds:
- A clean object is marked, durably, before any byte of it changes (I2).
- A mark is removed only when the object is clean: data, table and name are on stable storage.
- Marks outlive flushes, so a hot set costs no log writes (like DRBD's activity log). Those of
  idle objects expire (storaged.replica.mark_expiry).
- `lock` guards the step from clean to dirty against a trim: whoever makes an object dirty
  checks its mark and records it as unclean under the lock, and a trim decides under it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable, Sequence

from sheepfs.core.errors import ShortageError
from storaged.store.disk import Disk, DiskHealth
from storaged.store.recordlog import RecordLog

MAX_MARKS = 4096
MAX_BYTES = 1 << 20


class DirtyLog:
    """The set of marked objects and its file `dirty.log`. Thread-safe."""

    def __init__(self, disk: Disk, health: DiskHealth) -> None:
        self._log = RecordLog(disk, "dirty.log", b"SHEEPDRT", "<Q")
        self._health = health
        self._io_lock = threading.Lock()
        self.lock = threading.Lock()
        self.marked: set[int] = set()
        self._fresh: set[int] = set()
        """Marked, but not written to yet. The next trim keeps these, so that a writer finds the
        mark that it has just set."""
        self._spare: set[int] = set()
        """Marked ahead, and not created yet: they cost no resync, so they do not count."""
        self._used: set[int] = set()
        self._floor = 0

    def load(self) -> tuple[set[int], bool]:
        """Return the objects marked when the store stopped, and whether marks may be missing.

        `reset` must follow. Raises OSError.
        """
        records, damaged = self._log.load()
        return {record[0] for record in records}, damaged

    @property
    def was_torn(self) -> bool:
        """Whether `load` dropped a record that it cannot tell from one that a crash cut short."""
        return self._log.was_torn

    def reset(self, oids: Iterable[int]) -> None:
        """Make the log hold exactly these objects, durably (OSError).

        At a start on a full disk the file keeps its other marks, which are of absent objects.
        """
        with self._io_lock, self.lock:
            self.marked = set(oids)
            self._fresh.clear()
            self._spare.clear()
            write = self._log.rewrite if self._log.is_started else self._log.start
            write([(oid,) for oid in sorted(self.marked)])
            self._floor = self._log.count

    def mark(self, oids: Sequence[int]) -> None:
        """Mark objects durably. Blocks.

        Raises:
            ShortageError: the log cannot grow; nothing is marked.
            DiskError: the disk failed; the store is out of use.
        """
        with self._io_lock:
            new = [oid for oid in dict.fromkeys(oids) if oid not in self.marked]
            self._health.check()
            if new:
                try:
                    self._health.insist(self._log.append, [(oid,) for oid in new])
                    self._health.insist(self._log.confirm)
                except OSError as error:
                    raise self._health.refuse(error, "dirty log") from error
            with self.lock:
                self.marked.update(new)
                self._fresh.update(oids)
                self._used.update(oids)

    def unmarked(self, oids: Iterable[int]) -> set[int]:
        """Return those of some objects that may not be changed yet."""
        return set(oids) - self.marked

    def spare(self, oids: Iterable[int]) -> None:
        """Record that nobody waits for these new marks of absent objects."""
        with self.lock:
            unused = self._fresh.intersection(oids)
            self._fresh -= unused
            self._used -= unused
            self._spare |= unused

    def use(self, oid: int) -> bool:
        """Return whether `oid` is marked as it becomes dirty. The caller holds `lock`."""
        self._fresh.discard(oid)
        self._spare.discard(oid)
        self._used.add(oid)
        return oid in self.marked

    def take_used(self) -> set[int]:
        """Return the objects that were marked, or became dirty, since the last call."""
        with self.lock:
            used, self._used = self._used, set()
        return used

    @property
    def needs_trim(self) -> bool:
        """Whether the log has grown beyond its bound since the last trim."""
        size = self._log.count - len(self._spare)
        is_large = self._log.count > 2 * self._floor and self._log.size_bytes > MAX_BYTES
        return is_large or size > max(2 * self._floor, MAX_MARKS)

    def trim(
        self,
        unclean: Callable[[], set[int]],
        remember: Callable[[Collection[int]], None],
        *,
        is_partial: bool = False,
    ) -> None:
        """Forget the marks of objects that are clean. Blocks.

        Args:
            unclean: returns the objects whose marks must stay; called under `lock`.
            remember: records durably which objects will not be marked any more; if it raises
                ShortageError, all stay marked.
            is_partial: marks stay that could go, so they must not raise the log's bound.

        Raises DiskError: the disk failed; the store is out of use.
        """
        with self._io_lock:
            self._health.check()
            with self.lock:
                going = self.marked - unclean() - self._fresh
            try:
                remember(going)
                with self.lock:
                    # From here on, a writer must mark a forgotten object again, which waits for the
                    # new file. The old file, a superset, is valid until the rename.
                    self.marked -= going - unclean()
                    self._fresh.clear()
                    self._spare &= self.marked
                    keep = sorted(self.marked)
                self._log.rewrite((oid,) for oid in keep)
            except ShortageError:
                pass
            except OSError as error:
                # On a full disk the old file, with its extra marks, stays in use.
                refused = self._health.refuse(error, "dirty log")
                if not isinstance(refused, ShortageError):
                    raise refused from error
            self._floor = min(self._floor, self._log.count) if is_partial else self._log.count

    def close(self) -> None:
        """Close the file."""
        with self._io_lock:
            self._log.close()
