"""The old index, a cache of all headers, and the logs that say where it is wrong."""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice, pairwise
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.stripes import is_pack
from storaged.old_format.names import CHANGES, CLEAN, MARKS
from storaged.store.disk import Disk, read_if_good
from storaged.store.recordlog import RecordLog

_INDEXED = struct.Struct("<QQIH3xBH")
"""Id, version, lineage, own blocks, state, and the number of bases."""


class Indexed(NamedTuple):
    """What the index says of an object."""

    version: int
    lineage: int
    blocks: int
    state: int
    packs: tuple[int, ...]


class Index:
    """The records of an index by id; none if it is missing or damaged."""

    def __init__(self, disk: Disk, path: str) -> None:
        data = memoryview((read_if_good(disk, path) or b"").ljust(24))
        magic, count, check = struct.unpack_from("<8sQQ", data)
        body, size = data[24:], count * _INDEXED.size
        is_intact = (magic, check) == (b"SHEEPIDX", xxh3_64_intdigest(body))
        self.is_valid = is_intact and size <= len(body)
        body = body if self.is_valid else body[:0]
        self.records, self._oids = bytes(body[:size]), array("Q")
        self._packs: dict[int, tuple[int, ...]] = {}
        bases = (base for (base,) in struct.iter_unpack("<Q", body[size:]))
        for oid, _, _, _, _, many in _INDEXED.iter_unpack(self.records):
            self._oids.append(oid)
            if many and (packs := tuple(filter(is_pack, islice(bases, many)))):
                self._packs[oid] = packs
        if any(a > b for a, b in pairwise(self._oids)):
            ordered = sorted(_INDEXED.iter_unpack(self.records))
            self.records = b"".join(_INDEXED.pack(*each) for each in ordered)
            self._oids = array("Q", sorted(self._oids))

    def get(self, oid: int) -> Indexed | None:
        at = bisect_left(self._oids, oid)
        if at == len(self._oids) or self._oids[at] != oid:
            return None
        offset = at * _INDEXED.size
        _, version, lineage, blocks, state, _ = _INDEXED.unpack_from(self.records, offset)
        packs = self._packs.get(oid, ())
        return Indexed(version, lineage, blocks, state, packs) if version else None

    def versions(self) -> Iterator[tuple[int, int]]:
        """Return the id and version of each object."""
        return (fields[:2] for fields in _INDEXED.iter_unpack(self.records))


def stopped_cleanly(disk: Disk) -> bool:
    """Return whether there is an index of a clean stop (OSError)."""
    return Index(disk, CLEAN).is_valid


def dirty_log(disk: Disk) -> RecordLog:
    """Return the log of the objects that may differ from their tables after a crash."""
    return RecordLog(disk, MARKS, b"SHEEPDRT", "<Q")


def change_log(disk: Disk) -> RecordLog:
    """Return the log of the objects that have changed since a running index was written."""
    return RecordLog(disk, CHANGES, b"SHEEPCHG", "<Q")
