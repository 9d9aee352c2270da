"""The index on disk: a copy-on-write B+ tree of byte strings, which a checkpoint rewrites.

A node is a page with keys and as many values. An inner node's values are the addresses and
checksums of its children. A child has the keys from its own on; the first also has all lower ones.

Always holds:
- All keys of a tree have one length, so a leaf is searched without decoding it.
- No page of the former tree is overwritten (S5).
- A rewrite takes at most `Root.pages_for` pages (S7).
- A node that shrinks joins a neighbour if they fit in a page, so the tree needs no cleaning.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping
from itertools import accumulate
from typing import NamedTuple, TypeAlias

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import CorruptError, NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.segments import strings
from storaged.store.segments.files import Files

CHILD = struct.Struct("<QQ")
WritePages: TypeAlias = Callable[[Mapping[int, bytes]], set[int]]
"""Does the job of `Files.write`."""
Items: TypeAlias = list[tuple[bytes, bytes]]
_ROOM = BLOCK_SIZE - strings.LENGTH_SIZE
_WRITE_PAGES = 256
_FEW_CHANGES = 8
_MANY_ITEMS = 64
_LENGTH = struct.Struct("<I")


class LostNodeError(CorruptError):
    """A page of the index is lost, which no peer can repair."""

    def __init__(self, message: str = "both copies of a page of the index are damaged") -> None:
        super().__init__(message)


class Root(NamedTuple):
    """A tree: its top page (0 if it is empty), its levels above the leaves, and their nodes."""

    address: int = 0
    checksum: int = 0
    height: int = 0
    inner: int = 0

    def pages_for(self, keys: int) -> int:
        """Return the most pages that a change of so many keys takes.

        A key can split its leaf in three, and each node above in two. The rest is for new parents.
        """
        return 3 * keys + 2 * min(self.inner, keys * self.height) + keys // 8 + 4


def check_all(files: Files, page: tuple[int, int], height: int) -> None:
    """Read all nodes from one down. Blocks. Raises CorruptError, OSError."""
    node = unless_lost(files.load(*page))
    for child in decode_node(node)[1] if height else ():
        check_all(files, CHILD.unpack(child), height - 1)


def unless_lost(page: bytes | None) -> bytes:
    """Return a node. Raises CorruptError for a page that is lost."""
    if page is None:
        raise LostNodeError
    return page


def find(leaf: bytes, key: bytes) -> tuple[int, int, int]:
    """Return the offsets of a value's length, start and end; zeros if the key is absent."""
    count, size = _LENGTH.unpack_from(leaf)[0] // 2, len(key)
    lengths = strings.LENGTH_SIZE * (1 + count)
    keys = lengths + strings.LENGTH_SIZE * count
    values = keys + size * count
    at = leaf.find(key, keys, values)
    while at >= 0 and (at - keys) % size:
        at = leaf.find(key, at + 1, values)
    if at < 0:
        return 0, 0, 0
    index = (at - keys) // size
    sizes = struct.unpack_from(f"<{index + 1}I", leaf, lengths)
    end = values + sum(sizes)
    return lengths + strings.LENGTH_SIZE * index, end - sizes[-1], end


def has_key_in(leaf: bytes, start: bytes, end: bytes) -> bool:
    """Return whether a leaf has a key in [start, end). `end` must be as long as the keys."""
    count, size = _LENGTH.unpack_from(leaf)[0] // 2, len(end)
    keys = strings.LENGTH_SIZE * (1 + 2 * count)

    def key_at(index: int) -> bytes:
        return leaf[keys + index * size : keys + (index + 1) * size]

    first = bisect_left(range(count), start, key=key_at)
    return first < count and key_at(first) < end


def decode_node(page: bytes | None) -> tuple[list[bytes], list[bytes]]:
    """Return keys and values. Raises CorruptError for a page that is lost."""
    parts = strings.split(unless_lost(page))
    return parts[: len(parts) // 2], parts[len(parts) // 2 :]


def _ends(items: Items) -> list[int]:
    """Return the bytes that the first 0, 1, 2, ... items take in a node."""
    sizes = [len(key) + len(value) + 2 * strings.LENGTH_SIZE for key, value in items]
    return list(accumulate(sizes, initial=0))


class Rewrite:
    """One change of a tree, into pages from the end of `pool`. Blocks."""

    def __init__(self, files: Files, pool: list[int], write: WritePages | None = None) -> None:
        self.taken: list[int] = []
        self.freed: list[int] = []
        self.unsynced: set[int] = set()
        self._files = files
        self._write = write or files.write
        self._pool = pool
        self._unwritten: dict[int, bytes] = {}
        self._inner = 0

    def apply(self, root: Root, changes: Items) -> Root:
        """Return the tree with sorted changes; an empty value removes its key."""
        if not changes:
            return root
        height, self._inner = root.height, root.inner
        items = self._take(CHILD.pack(*root[:2]), height) if root.address else []
        items = self._merge(items, height, changes)
        if not items:
            return Root()
        # From here on, `items` are those of a node at `height` that is not stored yet.
        while not height or len(items) > 1:
            items = self._store(items, height)
            height += 1
        self.unsynced |= self._write(self._unwritten)
        address, checksum = CHILD.unpack(items[0][1])
        return Root(address, checksum, height - 1, self._inner)

    def _merge(self, items: Items, height: int, changes: Items) -> Items:
        """Return a node's items after changes; they may be more than fit in it."""
        if not height:
            return sorted([item for item in dict(items + changes).items() if item[1]])
        merged: Items = []
        loose: Items = []  # Of consecutive changed children, which are stored together.
        cuts = [0, *[bisect_left(changes, (key,)) for key, _ in items[1:]], len(changes)]
        for (key, child), start, end in zip(items, cuts, cuts[1:], strict=False):
            is_little = height == 1 and 0 < end - start <= _FEW_CHANGES
            if is_little and loose:
                # Fewer items than fill a third of a page need this neighbour.
                is_little = len(loose) > _MANY_ITEMS or _ends(loose)[-1] >= _ROOM // 3
            if is_little and (replaced := self._replace(child, changes[start:end])):
                if loose:
                    merged += self._store(loose, 0)
                    loose = []
                merged.append((key, replaced))
            elif start < end:
                loose += self._merge(self._take(child, height - 1), height - 1, changes[start:end])
            elif loose and self._can_join(loose, child):
                loose += self._take(child, height - 1)
            else:
                if loose:
                    merged += self._store(loose, height - 1)
                    loose = []
                merged.append((key, child))
        if loose and merged and self._can_join(loose, merged[-1][1]):
            loose = self._take(merged.pop()[1], height - 1) + loose
        return merged + self._store(loose, height - 1)

    def _replace(self, child: bytes, changes: Items) -> bytes | None:
        """Return a leaf's successor, if only values change, none shrinks, and they fit.

        That is what spread writes do to most leaves.
        """
        leaf = self._page(child)
        for key, value in changes:
            length, start, end = find(leaf, key)
            if not length or len(value) < end - start:
                return None
            between = leaf[length + _LENGTH.size : start]
            leaf = b"".join((leaf[:length], _LENGTH.pack(len(value)), between, value, leaf[end:]))
        if len(leaf) > BLOCK_SIZE:
            (count,) = _LENGTH.unpack_from(leaf)
            if (
                sum(struct.unpack_from(f"<{count}I", leaf, _LENGTH.size), count * _LENGTH.size)
                > _ROOM
            ):
                return None
        self.freed.append(CHILD.unpack(child)[0])
        return self._put(leaf[:BLOCK_SIZE])

    def _page(self, child: bytes) -> bytes:
        address, checksum = CHILD.unpack(child)
        return self._unwritten.get(address) or unless_lost(self._files.load(address, checksum))

    def _can_join(self, loose: Items, child: bytes) -> bool:
        size = _ends(loose)[-1]
        return size < _ROOM // 3 and size + _ends(self._load(child))[-1] <= _ROOM

    def _load(self, child: bytes) -> Items:
        return list(zip(*decode_node(self._page(child)), strict=True))

    def _take(self, child: bytes, height: int) -> Items:
        self.freed.append(CHILD.unpack(child)[0])
        self._inner -= bool(height)
        return self._load(child)

    def _store(self, items: Items, height: int) -> Items:
        """Put items in as few nodes as possible; return the items for their parent."""
        ends, start, stored = _ends(items), 0, []
        while start < len(items):
            end = bisect_right(ends, ends[start] + _ROOM) - 1
            if end < len(items):
                # The last two share evenly: a full node would split again at its next key.
                end = min(end, bisect_left(ends, (ends[start] + ends[-1]) / 2))
            keys, values = zip(*items[start:end], strict=True)
            page = strings.join(keys + values).ljust(BLOCK_SIZE, b"\0")
            stored.append((keys[0], self._put(page)))
            self._inner += bool(height)
            start = end
        return stored

    def _put(self, page: bytes) -> bytes:
        """Give a node an address; return its value in the parent."""
        if not self._pool:
            raise NoSpaceError("the file system has taken back the room for a checkpoint")
        self.taken.append(address := self._pool.pop())
        self._unwritten[address] = page
        if len(self._unwritten) >= _WRITE_PAGES:
            self.unsynced |= self._write(self._unwritten)
            self._unwritten.clear()
        return CHILD.pack(address, xxh3_64_intdigest(page) or 1)
