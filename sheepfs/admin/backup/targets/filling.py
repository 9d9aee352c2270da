"""Writing a point to a partial disk or file, from where an earlier attempt has stopped.

Always holds: what earlier attempts wrote is compared with the point's digests, if it has any, and
each page that differs is fetched again. If it has none and there is no base, checkpoints have one.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Protocol

from sheepfs.admin.backup.targets import checkpoints, pins
from sheepfs.admin.backup.targets.checkpoints import Checkpoint
from sheepfs.admin.backup.targets.index import PAGE_BYTES
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.reading import Reader
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.transfer import digests
from sheepfs.admin.transfer.access import without_zeros
from sheepfs.admin.transfer.partial_disks import PartialDisk
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, split
from sheepfs.runtime.feedback import Moved, note, progress
from sheepfs.runtime.units import format_size

_SHORT_S = 30.0
"""A standby's routine updates end sooner, and pin nothing."""


class Partial(Protocol):
    """A disk or a file that is being restored."""

    place: str
    """Tells it from all others that a target's readers write to."""

    async def resize(self, size: int, kept: int) -> None:
        """Set the size, and have zeros from the offset `kept` on."""

    async def write(self, offset: int, data: bytes) -> None:
        """Write up to 4 MiB."""

    async def punch(self, offset: int, length: int) -> None:
        """Make a range zeros."""

    async def save(self, checkpoint: str) -> None:
        """Make earlier writes durable, then store a checkpoint."""

    async def scan(self) -> dict[int, int]:
        """Return the digest of each page, as it is stored."""


async def fill(
    repository: Repository,
    point: Point,
    partial: Partial,
    start: Checkpoint,
    *,
    base: Point | None = None,
    emptied: Collection[int] = (),
    may_skip: bool = False,
) -> tuple[int, list[tuple[int, int]]]:
    """Write what is missing of a point; return how many bytes, and the ranges that were skipped.

    Args:
        base: what it began as, less the segments `emptied`; None: zeros.

    Raises: see `read_point`.
    """
    done = min(start.end_bytes, point.size)
    kept = point.size if base else done
    if start.stages:
        note(f"resuming {point} at {format_size(done)} of {format_size(point.size)}")
        if (begun := start.advanced(point, 0)) != start:
            await partial.save(begun.encode())  # It will no longer do for the earlier point.
    await partial.resize(point.size, kept)
    hasher = None if base or point.digests is not None else digests.Hasher()
    if hasher and start.stages and digests.total(await partial.scan()) != start.digest:
        note(f"what was restored of {point} has changed since, and is fetched again")
        return await fill(repository, point, partial, Checkpoint(start.job), may_skip=may_skip)

    def digest() -> str:
        return _combined(start.digest, hasher) if hasher else ""

    reader = Reader(repository, point, may_skip)
    read = [point.id, base.id] if base else [point.id]
    after_s = _SHORT_S if base and not start.stages else 0.0
    async with pins.pinned(repository, read, partial.place, after_s):
        with progress(str(point), None if kept else point.allocated or None) as moved:

            async def write(offset: int, data: bytes) -> None:
                for at, part in ((offset, data),) if offset < kept else without_zeros(offset, data):
                    await partial.write(at, part)
                if hasher:
                    hasher.add(offset, data)
                moved(len(data))

            async with checkpoints.keeping(start, point, partial.save, digest) as reached:
                data = await reader.read(write, partial.punch, base, emptied, start, reached)
            if not start.stages or point.digests is None:
                return data, reader.skipped
            wrong = digests.unequal(await partial.scan(), point.digests)
            for number in sorted(wrong):
                note(f"GiB {number} of {point} does not match its digest, and is fetched again")
                await partial.punch(number * PAGE_BYTES, PAGE_BYTES)
            kept = 0
            # This also names the damage that an earlier attempt has skipped.
            reader = Reader(repository, _only(point, wrong), may_skip)
            return data + await reader.read(write), reader.skipped


async def fill_by_content(
    repository: Repository, point: Point, partial: PartialDisk, start: Checkpoint
) -> int:
    """Bring a disk with any contents to a point that has digests; return the bytes fetched.

    A page that differs gets its newest blocks first, until it has its digest. So an earlier state
    of the same disk costs what has changed since, and needs no point of its own. The caller checks
    the result.

    Raises: see `read_point`.
    """
    assert point.digests is not None
    if start.stages:
        await partial.save(start.advanced(point, 0).encode())
    await partial.resize(point.size, point.size)
    reader, total = Reader(repository, point, may_skip=False), 0
    async with (
        pins.pinned(repository, [point.id], partial.place, 0.0 if start.stages else _SHORT_S),
        checkpoints.keeping(start, point, partial.save, str) as reached,
    ):
        with progress(str(point), None) as moved:
            for number in sorted(digests.unequal(await partial.scan(), point.digests)):
                wanted = point.digests.get(number, 0)
                page = _ComparedPage(partial, await partial.tables(number), wanted, moved)
                total += await reader.read_newest(number, page.write, page.punch, page.is_complete)
                await reached(min((number + 1) * PAGE_BYTES, point.size), total)
    return total


class _ComparedPage:
    """Writes to one page of a disk, and keeps its checksums up to date without asking the nodes."""

    def __init__(
        self, partial: Partial, tables: dict[int, bytes], wanted: int, moved: Moved
    ) -> None:
        self._partial = partial
        self._tables = tables
        self._wanted = wanted
        self._moved = moved

    def is_complete(self) -> bool:
        return digests.of_tables(self._tables) == self._wanted

    async def write(self, offset: int, data: bytes) -> None:
        self._set_sums(offset, digests.sums_of(data))
        await self._partial.write(offset, data)
        self._moved(len(data))

    async def punch(self, offset: int, length: int) -> None:
        for number, within, size in split(offset, length):
            at = number * OBJECT_SIZE + within
            if self._set_sums(at, bytes(-(-size // BLOCK_SIZE) * digests.SUM_BYTES)):
                await self._partial.punch(at, size)

    def _set_sums(self, offset: int, sums: bytes) -> bool:
        """Replace some checksums of one object; return whether they were different."""
        number, within = divmod(offset, OBJECT_SIZE)
        old, at = self._tables[number], within // BLOCK_SIZE * digests.SUM_BYTES
        self._tables[number] = old[:at] + sums + old[at + len(sums) :]
        return self._tables[number] != old


def _combined(earlier: str, hasher: digests.Hasher) -> str:
    return f"{int(earlier or '0', 16) ^ int(digests.total(hasher.finish()), 16):016x}"


def _only(point: Point, pages: Collection[int]) -> Point:
    return replace(
        point,
        pages={n: backup for n, backup in point.pages.items() if n in pages},
        digests={n: digest for n, digest in (point.digests or {}).items() if n in pages},
    )
