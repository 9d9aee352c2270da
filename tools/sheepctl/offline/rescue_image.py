"""Rebuild a VDI from data directories into a sparse file, and report what is missing.

Always holds: written data is either verified by checksum or reported as doubtful. Unknown data
becomes a hole and is reported as missing.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby

from sheepfs.admin.transfer.file_copy import pwrite_all
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object, describe_oid
from sheepfs.core.runs import ranges
from sheepfs.runtime.feedback import Moved
from storaged.offline.salvage import Salvage, Salvaged
from storaged.offline.storedmap import StoredMap

EXACT_RANGES = 100_000
"""Beyond so many, ranges are folded: an absent shard leaves up to 128 in each object."""
_UNFOLDED = 8


@dataclass(frozen=True, slots=True)
class Range:
    """Bytes [start, end) of the image, and what is wrong with them."""

    start: int
    end: int
    why: str

    @property
    def size(self) -> int:
        """Bytes that it is about."""
        return self.end - self.start


@dataclass(frozen=True, slots=True)
class Scattered(Range):
    """Many ranges with one reason, and good data between them; `affected` is their size."""

    affected: int

    @property
    def size(self) -> int:
        return self.affected


@dataclass(slots=True)
class Rescued:
    """Outcome of a rescue; bytes.

    Attributes:
        data: written.
        missing: holes in the file where the VDI is not known to have one.
        doubtful: written, and perhaps not what was flushed last.
        problems: one line per damaged copy; other copies covered whatever is not in `missing`.
    """

    name: str
    map: int
    file: str
    size: int
    data: int = 0
    missing: list[Range] = field(default_factory=list)
    doubtful: list[Range] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    @property
    def whole(self) -> bool:
        """Whether every byte is present and verified."""
        return not self.missing and not self.doubtful


def write_image(
    salvage: Salvage, vdi_map: StoredMap, fd: int, result: Rescued, moved: Moved
) -> None:
    """Write all recoverable data of a map's objects to an empty file (OSError)."""
    os.ftruncate(fd, result.size)
    result.problems += vdi_map.problems
    for start, end in vdi_map.lost:
        _note(result.missing, result.size, start, end, OBJECT_SIZE, "its part of the map is lost")
    for start, end in vdi_map.unverified:
        why = "its part of the map may not be the newest"
        _note(result.doubtful, result.size, start, end, OBJECT_SIZE, why)
    for index, layer in vdi_map.entries():
        found = salvage.object(data_object(layer, index))
        result.problems += found.problems
        _write_object(fd, index, layer, found, result)
        moved(OBJECT_SIZE)
    result.missing = merged(result.missing)
    result.doubtful = merged(result.doubtful)


def _write_object(fd: int, index: int, layer: int, found: Salvaged, result: Rescued) -> None:
    what = describe_oid(data_object(layer, index))
    if not found.version:
        why = f"no copy of {what}" if not found.copies else f"no readable copy of {what}"
        _note(result.missing, result.size, index, index + 1, OBJECT_SIZE, why)
        return
    first = index * (OBJECT_SIZE // BLOCK_SIZE)
    lost: list[Range] = []
    for reason, blocks in groupby(found.lost, found.undecoded.get):
        why = f"{what} is in {reason}" if reason else f"damaged in every copy of {what}"
        for start, end in ranges(list(blocks)):
            _note(lost, result.size, first + start, first + end, BLOCK_SIZE, why)
    result.missing += lost if len(result.missing) < EXACT_RANGES else folded(lost)
    for start, end in ranges(found.unverified):
        why = f"matches no checksum of {what}, marked dirty"
        _note(result.doubtful, result.size, first + start, first + end, BLOCK_SIZE, why)
    if found.outdated:
        why = f"a newer copy of {what} is unreadable"
        _note(result.doubtful, result.size, index, index + 1, OBJECT_SIZE, why)
    for start, end in ranges(sorted(found.blocks)):
        offset = (first + start) * BLOCK_SIZE
        data = b"".join(found.blocks[number] for number in range(start, end))
        pwrite_all(fd, data[: max(result.size - offset, 0)], offset)
        result.data += max(min(len(data), result.size - offset), 0)


def _note(where: list[Range], size: int, start: int, end: int, unit: int, why: str) -> None:
    if start * unit < size:
        where.append(Range(start * unit, min(end * unit, size), why))


def folded(found: Sequence[Range]) -> list[Range]:
    """Make one of each long series of sorted ranges with the same reason."""
    result: list[Range] = []
    for why, group in groupby(found, lambda one: one.why):
        some = list(group)
        if len(some) > _UNFOLDED:
            some = [Scattered(some[0].start, some[-1].end, why, sum(one.size for one in some))]
        result += some
    return result


def merged(found: Sequence[Range]) -> list[Range]:
    """Sort ranges, and merge adjacent ones with the same reason."""
    result: list[Range] = []
    for one in sorted(found, key=lambda r: (r.start, r.end)):
        is_exact = not any(isinstance(each, Scattered) for each in (one, *result[-1:]))
        if is_exact and result and result[-1].end >= one.start and result[-1].why == one.why:
            last = result.pop()
            one = Range(last.start, max(last.end, one.end), one.why)
        result.append(one)
    return result
