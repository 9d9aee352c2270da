"""A file with a summary of each leaf of records, so that a start need not read them all.

Always holds:
- A summary counts only for the leaf with its address and checksum. So the file may be old, damaged
  or absent: that costs the reads of the leaves that it lacks.
- One *twig*, the leaves below one inner node, is in memory at a time.
- A walk only reads the index, and follows its latest checkpoint, so the store may run meanwhile.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import CorruptError
from storaged.store.disk import write_all
from storaged.store.segments import strings
from storaged.store.segments.keys import KEY, RECORD
from storaged.store.segments.state import State
from storaged.store.segments.tree import CHILD, Root, decode_node

NAME, _NEW = "summaries", "tmp/summaries"
_END = KEY.pack(RECORD + 1, 0, 0, 0)
_FRAME = struct.Struct("<IQ")
"""Length and checksum of a twig: the key behind it, its leaves, and their summaries."""
_MOST_BYTES = 1 << 20


class Walk:
    """One pass over the leaves of records, in order. All of it blocks, and ends with `close`.

    Args:
        summarize: takes a leaf's keys and values.
        seed: stands for that function: a file with another one is ignored.
        renew: replace the file, if the drive takes that.
    """

    def __init__(
        self,
        state: State,
        summarize: Callable[[list[bytes], list[bytes]], bytes],
        seed: int,
        *,
        renew: bool = False,
    ) -> None:
        self._files, self._disk, self._index = state.files, state.files.disk, state.index
        self._summarize, self._seed = summarize, seed
        self._key = self._known_until = b""
        self._latest: dict[bytes, bytes] = {}
        """The twig that was read last from the file."""
        self._old = self._new = -1
        self._read_at = self._write_at = 0
        self.leaves_read = 0
        with suppress(OSError):
            self._old = self._disk.open(NAME)
        if renew:
            with suppress(OSError):
                self._new = self._disk.open(_NEW, create=True, truncate=True)

    def step(self) -> list[bytes] | None:
        """Return the next twig's summaries; None at the end. Raises CorruptError, OSError."""
        known = dict(self._latest)
        while self._key < _END and (root := self._index.root).address:
            try:
                leaves, end = self._twig(root)
                while self._known_until < end:
                    known |= self._read_twig()
                self._learn([leaf for leaf in leaves if leaf not in known], known)
            except CorruptError:
                if root == self._index.root:
                    raise
            else:
                self._key, found = end, [known[leaf] for leaf in leaves]
                self._write_twig([end, *leaves, *found])
                return found
        return None

    def close(self) -> None:
        """Keep the new file, if the walk has reached its end."""
        if self._old >= 0:
            self._disk.close(self._old)
        if self._new >= 0:
            self._disk.close(self._new)
            with suppress(OSError):
                if self._key == _END and self._write_at > 0:
                    self._disk.rename(_NEW, NAME)
            with suppress(OSError):
                self._disk.unlink(_NEW)

    def _twig(self, root: Root) -> tuple[list[bytes], bytes]:
        """Return the leaves of the twig with the next key, and the key behind them."""
        keys, children, end = [b""], [CHILD.pack(*root[:2])], _END
        for _ in range(root.height):
            at = bisect_right(keys, self._key, 1)
            end = min([end, *keys[at : at + 1]])
            keys, children = self._node(children[at - 1])
        return children[: bisect_right(keys, _END, 1)], end

    def _learn(self, leaves: list[bytes], known: dict[bytes, bytes]) -> None:
        self._files.prefetch_at_once(sorted([at, at + 1] for at, _ in map(CHILD.unpack, leaves)))
        for leaf in leaves:
            known[leaf] = self._summarize(*self._node(leaf))
            self.leaves_read += 1

    def _node(self, child: bytes) -> tuple[list[bytes], list[bytes]]:
        # Not `Files.load`, which would mend a page that is just being reused.
        files, (address, checksum) = self._files, CHILD.unpack(child)
        number, block = divmod(address, files.span)
        copies = (files.read_file(fd, block, 1) for fd in files.segments[number])
        return decode_node(
            next((c for c in copies if (xxh3_64_intdigest(c) or 1) == checksum), None)
        )

    def _read_twig(self) -> dict[bytes, bytes]:
        self._known_until, self._latest = _END, {}
        if self._old >= 0:
            with suppress(OSError, struct.error):
                start = self._read_at + _FRAME.size
                size, check = _FRAME.unpack(self._disk.pread(self._old, _FRAME.size, self._read_at))
                body = self._disk.pread(self._old, min(size, _MOST_BYTES), start)
                if xxh3_64_intdigest(body, self._seed) == check:
                    self._read_at = start + size
                    self._known_until, *rest = strings.split(body)
                    self._latest = dict(zip(rest, rest[len(rest) // 2 :], strict=False))
        return self._latest

    def _write_twig(self, parts: list[bytes]) -> None:
        if self._new >= 0 and self._write_at >= 0:
            body = strings.join(parts)
            frame = _FRAME.pack(len(body), xxh3_64_intdigest(body, self._seed)) + body
            try:
                write_all(self._disk, self._new, frame, self._write_at)
                self._write_at += len(frame)
                if self._key == _END:
                    self._disk.fdatasync(self._new)
            except OSError:
                self._write_at = -1
