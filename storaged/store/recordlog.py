"""A small append-only log of fixed-size records, each with its checksum.

Always holds:
- Records are durable when `append` returns. Those of an append cut short by a crash may or may not
  be there, and never count as damage.
- A record that was durable and now fails its checksum *does* count as damage. Each record names the
  first record of its append, which proves that all before that one were durable.
- `rewrite` replaces the file as a whole: after a crash it is the old or the new one.
- An unreadable block fails no write: it is written anew from memory.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

from xxhash import xxh3_64_intdigest

from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.disk import (
    Disk,
    fits,
    must_succeed,
    read_around,
    read_file,
    read_if_good,
    replace_file,
    write_all,
)

_HEADER = struct.Struct("<8sQQ")
"""magic, nonce, number of records known to be durable; then the xxh3 of these."""
_SUM = struct.Struct("<Q")
_HEADER_SIZE = _HEADER.size + _SUM.size
_TAIL = struct.Struct("<II")
"""Behind each record's fields: number of the record at which its append began, checksum."""


class RecordLog:
    """One log file. Not thread-safe: its owner holds a lock around each call."""

    def __init__(self, disk: Disk, path: str, magic: bytes, fields: str) -> None:
        """Name the file; `fields` is the struct format of a record. Nothing is read yet."""
        self._disk = disk
        self._path = path
        self._magic = magic
        self._fields = struct.Struct(fields)
        self._size = self._fields.size + _TAIL.size
        self._fd = -1
        self._nonce = 0
        self._content = bytearray()
        """What the file holds, once it is started."""
        self._whole = 0
        """Records before the first bad one, as `load` found them."""
        self.is_started = False
        """Whether records may be appended."""
        self.count = 0
        """Records in the file."""
        self.was_torn = False
        """`load` found a bad record: a crash cut it short, or it was durable and is damaged."""

    def load(self) -> tuple[list[tuple[int, ...]], bool]:
        """Return the good records in order, and whether any durable one is damaged or missing.

        `start` must follow before anything is appended. A file that is missing, or that the disk
        cannot read, counts as damaged. Raises OSError.
        """
        data = read_if_good(self._disk, self._path)
        if data is None or len(data) < _HEADER_SIZE:
            return [], True
        magic, nonce, durable = _HEADER.unpack_from(data)
        (own,) = _SUM.unpack_from(data, _HEADER.size)
        if magic != self._magic or xxh3_64_intdigest(data[: _HEADER.size]) != own:
            return [], True
        good: list[tuple[int, ...]] = []
        first_bad: int | None = None
        total = (len(data) - _HEADER_SIZE) // self._size
        for number in range(total):
            start = _HEADER_SIZE + number * self._size
            began, check = _TAIL.unpack_from(data, start + self._fields.size)
            if self._check(nonce, data[start : start + self._size - 4]) != check:
                first_bad = number if first_bad is None else first_bad
                continue
            durable = max(durable, began)
            good.append(self._fields.unpack_from(data, start))
        self.was_torn = first_bad is not None
        if first_bad is None:
            first_bad = total
        self._whole = first_bad
        return good, first_bad < durable

    def is_intact(self) -> bool:
        """Return whether the disk has all records of the open file (OSError)."""
        if not self.is_started:
            return False
        self._disk.drop_cache(self._opened())
        records, is_damaged = self.load()
        return len(records) == self.count and not is_damaged

    def append(self, records: Sequence[tuple[int, ...]]) -> None:
        """Add records durably (OSError; after a shortage nothing was added)."""
        data = self._encode(self._nonce, records, self.count)
        self._write(data, self.size_bytes)
        must_succeed(self._disk.fdatasync, self._fd)
        self.count += len(records)

    def _write(self, data: bytes, offset: int) -> None:
        disk, fd = self._disk, self._opened()
        try:
            write_all(disk, fd, data, offset)
        except OSError:
            # To change part of a block that is not cached, the kernel has to read it.
            start = offset - offset % BLOCK_SIZE
            if not read_around(disk, fd, BLOCK_SIZE, start)[1]:
                raise
            content = self._content[:offset] + data + self._content[offset + len(data) :]
            end = offset + len(data) + -(offset + len(data)) % BLOCK_SIZE
            write_all(disk, fd, content.ljust(end, b"\0")[start:end], start)
            disk.truncate(fd, len(content))
        self._content[offset : offset + len(data)] = data

    def rewrite(self, records: Iterable[tuple[int, ...]]) -> None:
        """Replace the file durably by one with just these records.

        Raises OSError: after ENOSPC the old file is in use; after any other, either may be.
        """
        nonce = int.from_bytes(os.urandom(8), "little")
        kept = list(records)
        content = self._header(nonce, len(kept)) + self._encode(nonce, kept, 0)
        replace_file(self._disk, self._path, content)
        self.close()
        self._content = bytearray(content)
        self._nonce = nonce
        self.count = len(kept)
        self.is_started = True
        with suppress(OSError):  # The next append tries again.
            self._opened()

    def start(self, records: Collection[tuple[int, ...]]) -> None:
        """Like `rewrite`; but on a full disk an undamaged file stays, with its other records."""
        if not fits(self.rewrite, records) and not self._resume(records):
            self.rewrite(records)

    def _resume(self, records: Collection[tuple[int, ...]]) -> bool:
        """Go on with the file as the disk has it; False if it is damaged (OSError)."""
        try:
            fd = self._opened()
        except FileNotFoundError:
            return False
        must_succeed(self._disk.fdatasync, fd)
        # After a failed sync the kernel calls pages clean that it never wrote (I5).
        self._disk.drop_cache(fd)
        found, is_damaged = self.load()
        if is_damaged:
            return False
        self.count = self._whole
        self._content = bytearray(read_file(self._disk, self._path)[: self.size_bytes])
        _, self._nonce, _ = _HEADER.unpack_from(self._content)
        kept = set(found[: self.count])
        # This overwrites a torn append, and the rest of that is cut off.
        self.append([record for record in records if record not in kept])
        if self.was_torn:
            self._disk.truncate(fd, self.size_bytes)
            must_succeed(self._disk.fdatasync, fd)
        self.is_started = True
        return True

    def _opened(self) -> int:
        if self._fd < 0:
            self._fd = self._disk.open(self._path)
        return self._fd

    def close(self) -> None:
        """Close the file."""
        if self._fd >= 0:
            self._disk.close(self._fd)
            self._fd = -1

    @property
    def size_bytes(self) -> int:
        """Size of the file."""
        return _HEADER_SIZE + self.count * self._size

    def _header(self, nonce: int, durable: int) -> bytes:
        header = _HEADER.pack(self._magic, nonce, durable)
        return header + _SUM.pack(xxh3_64_intdigest(header))

    def _encode(self, nonce: int, records: Sequence[tuple[int, ...]], began: int) -> bytes:
        pieces = []
        for record in records:
            body = self._fields.pack(*record) + began.to_bytes(4, "little")
            pieces.append(body + self._check(nonce, body).to_bytes(4, "little"))
        return b"".join(pieces)

    @staticmethod
    def _check(nonce: int, body: bytes) -> int:
        return xxh3_64_intdigest(body, nonce) & 0xFFFFFFFF
