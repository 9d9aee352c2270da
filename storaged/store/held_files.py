"""Which unclean objects keep their files open: the others may be closed without a sync.

A sync through a later descriptor could miss a failed write-back (I5). `syncfs` does not, so it must
be part of every flush of an object that was let go.

Always holds:
- Objects are let go only where `syncfs` is reliable, and with header and table written.
- An overlay is never let go: its header must wait for a sync of its data (entry.py).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from storaged.store.entry import OpenFile, StoredObject
from storaged.store.open_files import OpenFiles

HELD_SHARE = 0.75
"""Of the open files; the cache must find others to close."""


class HeldFiles:
    """The unclean objects, by whether their files may be closed. The caller holds one lock."""

    def __init__(self, files: OpenFiles, trusts_syncfs: bool) -> None:
        self._files = files
        self._trusts_syncfs = trusts_syncfs
        self._held: OrderedDict[StoredObject, None] = OrderedDict()
        self._stuck: set[StoredObject] = set()
        """Those that cannot be let go."""
        self._let_go: dict[StoredObject, int] = {}
        """Those that need `syncfs` -> `count` when they were let go."""
        self.count = 0
        self._any_file: OpenFile | None = None

    @property
    def stuck_share(self) -> float:
        """The share of the open files that only a sync can close."""
        return len(self._stuck) / self._files.limit

    def hold(self, entry: StoredObject) -> None:
        """Record that an object changes."""
        if entry not in self._stuck:
            self._held[entry] = None

    def forget(self, entry: StoredObject) -> None:
        """Record that an object is clean, or deleted."""
        self._held.pop(entry, None)
        self._stuck.discard(entry)
        self.synced(entry, self.count)

    def synced(self, entry: StoredObject, count: int) -> None:
        """Record the success of an object's flush that began when `count` had this value."""
        if self._let_go.get(entry, count + 1) <= count:
            del self._let_go[entry]
        if not self._let_go:
            self._any_file = None

    def next_to_let_go(self, pinned: set[StoredObject]) -> StoredObject | None:
        """Return the object that was held longest, if too many are; write its header next."""
        while self.is_over:
            entry, _ = self._held.popitem(last=False)
            file = entry.file
            if file is None:
                continue
            if self._trusts_syncfs and not (file.overlay or entry.state or entry in pinned):
                self._let_go[entry] = self.count = self.count + 1
                self._any_file = file
                return entry
            self._stuck.add(entry)
        return None

    @property
    def is_over(self) -> bool:
        """Whether too many are held."""
        held = len(self._held)
        return held > 0 and held + len(self._stuck) > HELD_SHARE * self._files.limit

    def for_syncfs(self, entries: Iterable[StoredObject]) -> OpenFile | None:
        """Return a file whose sync flushes the disk's cache, if these objects need `syncfs`."""
        return None if self._let_go.keys().isdisjoint(entries) else self._any_file
