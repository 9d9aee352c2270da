"""The index as the loop sees it: the last checkpoint's tree, under the changes since.

Always holds: lookups never block. They raise ColdError. A lost page fails the disk (DiskError),
or is a CorruptError if the store is read-only.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import islice

from storaged.store.segments.cache import Cache, Reference
from storaged.store.segments.tree import (
    CHILD,
    Items,
    Root,
    decode_node,
    find,
    has_key_in,
    unless_lost,
)

_SCAN_CHANGES = 128


class Index:
    """An ordered map of byte strings, in which an empty value means that the key is absent."""

    def __init__(self, cache: Cache, root: Root) -> None:
        self.root = root
        self.changes: dict[bytes, bytes] = {}
        """Since the last `freeze`. No key ever leaves it."""
        self.frozen: dict[bytes, bytes] = {}
        self._cache = cache
        self._sorted: list[bytes] = []
        """The keys of `frozen` and the first of `changes`; only scans pay for their order."""

    def get(self, key: bytes) -> bytes:
        """Return a key's value."""
        value = self.changes.get(key, self.frozen.get(key))
        if value is not None or not self.root.address:
            return value or b""
        cache, reference = self._cache, self.root[:2]
        for _ in range(self.root.height):
            keys, values = cache.pages.get(reference) or cache.get(reference, decode_node)
            reference = CHILD.unpack(values[bisect_right(keys, key, 1) - 1])
        # Leaves stay encoded: under spread writes, most serve one lookup until they are replaced.
        leaf: bytes = cache.pages.get(reference) or cache.get(reference, unless_lost)
        _, start, end = find(leaf, key)
        return leaf[start:end]

    def scan(self, start: bytes, end: bytes) -> tuple[Items, bytes]:
        """Return the items of [start, stop), and `stop`: at most `end`, and about a leaf away."""
        found: dict[bytes, bytes] = {}
        if self.root.address:
            path, end = self.path(start, end)
            found.update(zip(*decode_node(self._cache.get(path[-1], unless_lost)), strict=True))
        changed = self._changed_keys()
        first = bisect_left(changed, start)
        if first + _SCAN_CHANGES < len(changed):
            end = min(end, changed[first + _SCAN_CHANGES])
        for key in changed[first : bisect_left(changed, end)]:
            found[key] = self.changes[key] if key in self.changes else self.frozen[key]
        return sorted([item for item in found.items() if item[1] and start <= item[0] < end]), end

    def may_have_keys(self, start: bytes, end: bytes) -> bool:
        """Return False only if [start, end) is empty. Unlike `scan`, this decodes no leaf."""
        changed = self._changed_keys()
        if bisect_left(changed, start) < bisect_left(changed, end):
            return True
        if not self.root.address:
            return False
        path, stop = self.path(start, end)
        return stop < end or has_key_in(self._cache.get(path[-1], unless_lost), start, end)

    def path(self, key: bytes, end: bytes = b"") -> tuple[list[Reference], bytes]:
        """Return the pages down to a key's leaf, and where the next begins, if before `end`."""
        path = [self.root[:2]] if self.root.address else []
        for _ in range(self.root.height):
            keys, values = self._cache.get(path[-1], decode_node)
            at = bisect_right(keys, key, 1)
            path.append(CHILD.unpack(values[at - 1]))
            if at < len(keys):
                end = min(end, keys[at])
        return path, end

    def freeze(self) -> dict[bytes, bytes]:
        """Return the changes for a checkpoint; they stay visible until `advance`."""
        self.frozen, self.changes, self._sorted = self.changes, {}, []
        return self.frozen

    def advance(self, root: Root) -> None:
        """Take the tree that has the frozen changes."""
        self.root, self.frozen, self._sorted = root, {}, []

    def _changed_keys(self) -> list[bytes]:
        if not self._sorted:
            self._sorted = sorted([*self.frozen, *self.changes])
        new = len(self.frozen) + len(self.changes) - len(self._sorted)
        for key in islice(reversed(self.changes), new):
            self._sorted.insert(bisect_left(self._sorted, key), key)
        return self._sorted
