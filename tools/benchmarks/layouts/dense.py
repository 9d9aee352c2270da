"""Large fallocated files with our own allocation, and tables as records appended to one file.

A record is a header of 64 bytes and 14 bytes for each block; without blocks it is a deletion.
Superseded records are not compacted.
"""

from __future__ import annotations

import os
import struct
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from pathlib import Path

from xxhash import xxh3_64_intdigest

from benchmarks.layouts.model import LARGE, Model
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT

_TABLES = "tables"
_HEADER = struct.Struct("<QQI?43x")
"""The entries' checksum, oid, the entries' length, and whether they are a delta."""
_ENTRY = struct.Struct(">HIQ")
"""Index, address and checksum. Big-endian, so that entries sort as bytes."""


def _position(table: bytearray, index: int) -> int:
    """Return the offset of the first entry with at least this index."""
    size = _ENTRY.size
    if index * size >= len(table) and table[-size:] < index.to_bytes(2):
        return len(table)
    if table.startswith(index.to_bytes(2), index * size):
        return index * size
    offsets = range(0, len(table), size)
    return size * bisect_left(offsets, index, key=lambda at: table[at] << 8 | table[at + 1])


def _enter(table: bytearray, at: int, entry: bytes) -> None:
    table[at : at + len(entry) * table.startswith(entry[:2], at)] = entry


class Dense(Model[bytearray]):
    """Its cached tables are an object's sorted entries, by oid.

    Args:
        unit: how many blocks are allocated together, for an aligned range of an object.

    Attributes:
        appends_deltas: a checkpoint appends only the changed entries. Set it after a flush.
        seeks_runs: a large write skips gaps that are too small for it.
    """

    file_blocks = (1 << 30) // BLOCK_SIZE

    def __init__(self, root: Path, unit: int = 1) -> None:
        super().__init__(root)
        self.appends_deltas, self.seeks_runs = False, True
        self.unit = unit
        self._used = bytearray(len(list(root.glob("[0-9]*"))) * self.file_blocks // unit)
        self._next = 0
        self._freed: list[int] = []
        self._records: dict[int, tuple[tuple[int, int], ...]] = {}
        """Offset and length of each object's last whole record, and of the deltas after it."""
        self._deltas: dict[int, bytes] = {}
        self._end = os.fstat(self._fd(_TABLES)).st_size

    @property
    def allocated_bytes(self) -> int:
        """Used units and all records, without the unused rest of the data files."""
        return self._used.count(1) * self.unit * BLOCK_SIZE + self._end

    def scan(self) -> Iterator[int]:
        content, at = (self.root / _TABLES).read_bytes(), 0
        os.posix_fadvise(self._fd(_TABLES), 0, 0, os.POSIX_FADV_DONTNEED)
        while at < len(content):
            _, oid, length, is_delta = _HEADER.unpack_from(content, at)
            self._index(oid, at, length, is_delta)
            at += _HEADER.size + length
        for oid, records in self._records.items():
            for at, length in records:
                for _, address, _ in _ENTRY.iter_unpack(_entries(oid, content[at : at + length])):
                    self._used[address // self.unit] = 1
        yield len(self._records)

    def delete(self, oids: range) -> None:
        for oid in oids:
            table = self._table(oid, changing=True)
            self._freed += (address for _, address, _ in _ENTRY.iter_unpack(table))
            table.clear()

    def defragment(self, oid: int) -> None:
        """Rewrite an object in one large write."""
        entries = _ENTRY.iter_unpack(self._table(oid))
        blocks = [oid * BLOCKS_PER_OBJECT + index for index, _, _ in entries]
        data = self.read(blocks)
        self.delete(range(oid, oid + 1))
        self.write(blocks, data)

    def flush(self) -> None:
        super().flush()
        # Only now does no durable table name them.
        while self._freed:
            self._used[self._freed.pop() // self.unit] = 0
        self._next = 0

    def _place(self, blocks: Sequence[int], checksums: list[int]) -> list[int]:
        addresses = []
        wanted = len(blocks) // self.unit if len(blocks) >= LARGE and self.seeks_runs else 1
        for block, checksum in zip(blocks, checksums, strict=True):
            oid, index = divmod(block, BLOCKS_PER_OBJECT)
            table = self._table(oid, changing=True)
            at = _position(table, index)
            if (address := self._in_known_unit(table, at, index)) is None:
                address, wanted = self._allocate(wanted) + index % self.unit, 1
            entry = _ENTRY.pack(index, address, checksum)
            _enter(table, at, entry)
            if self.appends_deltas:
                self._deltas[oid] = self._deltas.get(oid, b"") + entry
            addresses.append(address)
        return addresses

    def _in_known_unit(self, table: bytearray, at: int, index: int) -> int | None:
        for offset in (at, at - _ENTRY.size):
            if 0 <= offset < len(table):
                neighbour, address, _ = _ENTRY.unpack_from(table, offset)
                if neighbour // self.unit == index // self.unit:
                    return int(address + index - neighbour)
        return None

    def _allocate(self, wanted: int) -> int:
        """Take the first unit of the next gap of `wanted` units, and return its address."""
        while (found := self._used.find(bytes(wanted), self._next)) < 0:
            file = len(self._used) * self.unit // self.file_blocks
            os.posix_fallocate(self._fd(file), 0, self.file_blocks * BLOCK_SIZE)
            self._used += bytes(self.file_blocks // self.unit)
            self._unsynced.add(".")
        self._used[found], self._next = 1, found + 1
        return found * self.unit

    def _locate(self, block: int) -> tuple[int, int]:
        oid, index = divmod(block, BLOCKS_PER_OBJECT)
        table = self._table(oid)
        _, address, checksum = _ENTRY.unpack_from(table, _position(table, index))
        return address, checksum

    def _load(self, key: int) -> bytearray:
        if key not in self._records:
            return bytearray()
        fd = self._fd(_TABLES)
        whole, *deltas = (_entries(key, os.pread(fd, size, at)) for at, size in self._records[key])
        table = bytearray(whole)
        for entry in _ENTRY.iter_unpack(b"".join(deltas)):
            _enter(table, _position(table, entry[0]), _ENTRY.pack(*entry))
        return table

    def _save(self) -> None:
        if not self._dirty:
            return
        records = bytearray()
        for oid, table in self._dirty.items():
            is_delta = oid in self._deltas and oid in self._records
            entries = self._deltas[oid] if is_delta else table
            self._index(oid, self._end + len(records), len(entries), is_delta)
            records += _HEADER.pack(xxh3_64_intdigest(entries, oid), oid, len(entries), is_delta)
            records += entries
        self._deltas.clear()
        self._pwrite(_TABLES, memoryview(records), self._end)
        self._end += len(records)
        self.table_bytes += len(records)

    def _index(self, oid: int, at: int, length: int, is_delta: bool) -> None:
        earlier = self._records.pop(oid, ())
        if length:
            self._records[oid] = (*(earlier if is_delta else ()), (at, _HEADER.size + length))


def _entries(oid: int, record: bytes) -> bytes:
    entries = record[_HEADER.size :]
    if xxh3_64_intdigest(entries, oid) != _HEADER.unpack_from(record)[0]:
        raise CorruptError("a table differs from its checksum")
    return entries
