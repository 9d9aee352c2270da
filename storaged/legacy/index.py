"""The old index, a cache of all headers, and the logs that say where it is wrong."""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from storaged.legacy.names import CHANGES, CLEAN, MARKS
from storaged.store.disk import Disk, read_if_good
from storaged.store.recordlog import RecordLog

_HEAD = struct.Struct("<8sQQ")
"""Magic, number of records, checksum of the rest."""
_RECORD = struct.Struct("<QQI5xB2x")
_SUSPECT = 1


class Indexed(NamedTuple):
    """What the index says of an object."""

    oid: int
    version: int
    lineage: int
    state: int


class Index:
    """The records of an index by id; none if it is missing or damaged."""

    def __init__(self, disk: Disk, path: str) -> None:
        data = memoryview((read_if_good(disk, path) or b"").ljust(_HEAD.size))
        magic, count, check = _HEAD.unpack_from(data)
        body, size = data[_HEAD.size :], count * _RECORD.size
        is_intact = (magic, check) == (b"SHEEPIDX", xxh3_64_intdigest(body))
        self.is_valid = is_intact and size <= len(body)
        self._records = bytes(body[:size]) if self.is_valid else b""
        if any(a > b for a, b in pairwise(self._all())):  # Early releases did not sort it.
            self._records = b"".join(_RECORD.pack(*record) for record in sorted(self._all()))
        self.oids = array("Q", (record.oid for record in self._all()))

    def get(self, oid: int) -> Indexed | None:
        """Return an object's record, if it has one."""
        at = bisect_left(self.oids, oid)
        if at == len(self.oids) or self.oids[at] != oid:
            return None
        return Indexed(*_RECORD.unpack_from(self._records, at * _RECORD.size))

    def suspects(self) -> Iterator[int]:
        """Return the objects that were still dirty from an earlier crash."""
        return (record.oid for record in self._all() if record.state == _SUSPECT)

    def _all(self) -> Iterator[Indexed]:
        return map(Indexed._make, _RECORD.iter_unpack(self._records))


def stopped_cleanly(disk: Disk) -> bool:
    """Return whether there is an index of a clean stop (OSError)."""
    return Index(disk, CLEAN).is_valid


def dirty_log(disk: Disk) -> RecordLog:
    """Return the log of the objects that may differ from their tables after a crash."""
    return RecordLog(disk, MARKS, b"SHEEPDRT", "<Q")


def change_log(disk: Disk) -> RecordLog:
    """Return the log of the objects that have changed since a running index was written."""
    return RecordLog(disk, CHANGES, b"SHEEPCHG", "<Q")
