"""What a backup must send: what changed since its base, and what the target has not as it should.

Always holds:
- A page of the base's point is built on only if its digest is that of the base snapshot.
- The new point needs no object that is missing, or marked as damaged.
- Its digests come from the nodes' checksums, not from what is sent.
"""

from __future__ import annotations

from array import array
from collections.abc import AsyncGenerator, Container, Iterable, Mapping
from contextlib import aclosing, suppress
from dataclasses import replace

from sheepfs.admin.backup.targets import index, verifying
from sheepfs.admin.backup.targets.repository import Repository, pack_name, page_name
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.backup.targets.writing import Base, BaseLostError
from sheepfs.admin.transfer import digests
from sheepfs.admin.transfer.digests import (
    EMPTY_TABLE,
    PAGE_OBJECTS,
    SUM_BYTES,
    UNREADABLE,
    WHOLE_PAGE,
)
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.runtime.feedback import note
from sheepfs.volume.stored_image import Change, Image

AUDIT_CYCLE_S = 30 * 86400
"""In this time, a disk's increments ask for all checksums of their bases once."""


class Source:
    """An image as `write_point` reads it, which computes its digests on the way.

    Attributes:
        digests: by page; complete once all changes or extents were taken.
    """

    def __init__(self, repository: Repository, image: Image) -> None:
        self.size = image.size
        self.digests: dict[int, int] = {}
        self._repository = repository
        self._image = image
        self._base: Base | None = None
        self._touched: dict[int, int] = {}
        self._anew: set[int] = set()
        self._damage: Mapping[int, Container[str]] = {}
        self._tables: dict[int, bytes] = {}
        self._audited: dict[int, dict[int, bytes]] = {}

    async def build_on(
        self, base: Base, noted: str, damage: Mapping[int, Container[str]], now: float
    ) -> Base:
        """Return a base without the pages that must be sent whole. Raises BaseLostError.

        Args:
            noted: the digest of the base's snapshot, if it is known.
            damage: see `Inventory.damage`.
        """
        point = base.point
        try:
            self._touched = await digests.touched(self._image, base.image)
            if point.digests is not None and noted == point.digest:
                self.digests = {**point.digests, **await self._audit(base, now)}
            else:
                self.digests = await digests.scan(base.image)
        except UNREADABLE as error:
            raise BaseLostError(str(error)) from error
        stored = point.digests
        if stored is None:
            note(f"point {point.id} has no digest, so it is read back once")
            stored = await verifying.digests_of(self._repository, point)
            self._anew = point.pages.keys() - stored.keys()
        self._anew |= digests.unequal(self.digests, stored)
        self._anew |= {n for n, bad in damage.items() if page_name(point.pages[n], n) in bad}
        if self._anew or damage:
            note(
                f"parts of point {point.id} are damaged or differ from {point}: sending them again"
            )
        pages = {n: backup for n, backup in point.pages.items() if n not in self._anew}
        self._base, self._damage = Base(replace(point, pages=pages), base.image), damage
        return self._base

    async def _audit(self, base: Base, now: float) -> dict[int, int]:
        """Return the digests of the pages whose turn it is: accepted losses change a snapshot."""
        pages, found = sorted(base.point.pages), {}
        first, last = sorted(
            int(at / AUDIT_CYCLE_S * len(pages)) for at in (base.point.created, now)
        )
        for turn in range(first, last + 1)[: len(pages)]:
            page = pages[turn % len(pages)]
            with suppress(*UNREADABLE):  # Then the target has the last good copy.
                self._audited = {page: await digests.tables_of(base.image, page)}
                found[page] = digests.of_tables(self._audited[page])
        return found

    async def read(self, offset: int, length: int) -> bytes:
        """Read from the image."""
        return await self._image.read(offset, length)

    async def try_blocks(self, offsets: Iterable[int]) -> dict[int, bytes]:
        """See `Image.try_blocks`."""
        return await self._image.try_blocks(offsets)

    def known_sums(self, block: int, count: int) -> bytes:
        """Return the checksums of some blocks; fewer if they are not at hand."""
        number, first = divmod(block, BLOCKS_PER_OBJECT)
        return self._tables.get(number, b"")[first * SUM_BYTES : (first + count) * SUM_BYTES]

    async def sums(self, segment: int) -> bytes:
        """Return the checksums of a segment's blocks."""
        page, within = divmod(segment, index.PAGE_SEGMENTS)
        count = PAGE_OBJECTS // index.PAGE_SEGMENTS
        mask = (1 << count) - 1 << within * count
        return b"".join((await digests.tables_of(self._image, page, mask)).values())

    async def extents(self) -> AsyncGenerator[tuple[int, int]]:
        """Yield the ranges that hold data, for a full backup."""
        self._anew = set(await digests.touched(self._image))
        async with aclosing(self.changes(self._image)) as changes:
            async for change in changes:
                yield change.start, change.end

    async def changes(self, older: Image) -> AsyncGenerator[Change]:
        """Yield the ranges that the base's point lacks, in order."""
        for page in sorted({*self._touched, *self._anew, *self._damage}):
            self._tables.clear()  # Before the next ones come: those of a page take 2 MiB.
            lost: dict[int, bytes] = {}
            if page in self._anew:
                old: dict[int, bytes] = {}
                mask, before = WHOLE_PAGE, 0
            else:
                lost = await self._lost(page)
                mask = self._touched.get(page, 0) | sum(1 << n % PAGE_OBJECTS for n in lost)
                old, mask, before = await self._old_tables(older, page, mask)
            self._tables = new = await digests.tables_of(self._image, page, mask)
            self.digests[page] = before ^ digests.of_tables(new)
            for number, table in new.items():
                old_table = old.pop(number, EMPTY_TABLE)
                if table == old_table and number not in lost:
                    continue  # Most of a small or sparse disk's page is holes.
                now, then = array("Q", table), array("Q", old_table)
                for first, stop in index.runs_of(lost.get(number, b"")):
                    then[first:stop] = array("Q", (each ^ 1 for each in now[first:stop]))
                for change in self._image.changes_in(number, now, then):
                    yield change
        self.digests = {page: digest for page, digest in self.digests.items() if digest}

    async def _old_tables(
        self, older: Image, page: int, mask: int
    ) -> tuple[dict[int, bytes], int, int]:
        """Return the base's tables, the objects to compare, and the digest of the page's others."""
        if audited := self._audited.pop(page, None):
            old = {n: table for n, table in audited.items() if mask >> n % PAGE_OBJECTS & 1}
        else:
            try:
                old = await digests.tables_of(older, page, mask)
            except UNREADABLE:
                numbers = range(page * PAGE_OBJECTS, (page + 1) * PAGE_OBJECTS)
                return dict.fromkeys(numbers, digests.UNKNOWN * BLOCKS_PER_OBJECT), WHOLE_PAGE, 0
        return old, mask, self.digests.get(page, 0) ^ digests.of_tables(old)

    async def _lost(self, page: int) -> dict[int, bytes]:
        """Return by object a byte for each block, which is set if its pack is bad."""
        if self._base is None or page not in self._damage:
            return {}
        point = self._base.point
        try:
            segments = await self._repository.page(point, page)
        except DamagedError as error:
            raise BaseLostError(f"point {point.id}: {error}") from error
        lost: dict[int, bytes] = {}
        for number, segment in segments.items():
            packs = (pack_name(piece.backup, piece.pack) for piece in segment.pieces)
            is_bad = bytes((0, *(pack in self._damage[page] for pack in packs)))
            marks = bytes(segment.owners.translate(is_bad.ljust(256, b"\0")))
            lost |= {n: part for n, part in index.by_object(number, marks).items() if any(part)}
        return lost
