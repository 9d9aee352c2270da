"""Whether a disk has the very contents of a point, and reading a point without restoring it.

Always holds: a disk is only read, as of its last flush. So other programs may have it open.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from sheepfs.api.backups.fetch_cache import FetchCache
from sheepfs.api.backups.index import PAGE_BYTES
from sheepfs.api.backups.lineage import holds
from sheepfs.api.backups.points import Point
from sheepfs.api.backups.random_access import PointReader
from sheepfs.api.backups.repository import Repository
from sheepfs.api.transfer import digests
from sheepfs.api.transfer.access import Access, ImageInfo, chunks
from sheepfs.api.transfer.switching import is_same
from sheepfs.tasks import plain_errors
from sheepfs.volume.stored_image import Image

_CACHE_BYTES = 16 << 20
_FETCH_S = 300.0


@asynccontextmanager
async def _opened(repository: Repository, point: Point) -> AsyncIterator[PointReader]:
    with plain_errors():
        async with trio.open_nursery() as nursery:
            yield PointReader(repository, FetchCache(nursery, _CACHE_BYTES, _FETCH_S), point)
            nursery.cancel_scope.cancel()


async def first_bytes(repository: Repository, point: Point, length: int) -> bytes:
    """Return the beginning of a point. Raises SheepError."""
    async with _opened(repository, point) as reader:
        return bytes(await reader.read(0, length))


async def snapshots_of(access: Access, disk: ImageInfo, point: Point) -> list[ImageInfo]:
    """Return a disk's snapshots that hold a point, oldest first."""
    taken = sorted(await access.snapshots(disk), key=lambda each: each.snapshot)
    return [each for each in taken if await holds(access, each, point)]


async def equals(access: Access, repository: Repository, disk: ImageInfo, point: Point) -> bool:
    """Return whether a disk has a point's contents, and can be read whole. Raises SheepError."""
    if disk.size != point.size:
        return False
    try:
        if taken := await snapshots_of(access, disk, point):
            is_equal = await is_same(access, disk, taken[-1])
        elif point.digests is not None:
            found = await digests.scan(await access.image(disk))
            is_equal = not digests.unequal(found, point.digests)
        else:
            is_equal = await _has_same_bytes(await access.image(disk), repository, point)
    except digests.UNREADABLE:
        return False
    return is_equal and not await access.unreadable(disk)


async def _has_same_bytes(image: Image, repository: Repository, point: Point) -> bool:
    """Compare with a point of an early release, which has no digests."""
    pages_with_data = sorted({*point.pages, *await digests.touched(image)})
    async with _opened(repository, point) as reader:
        for page in pages_with_data:
            for start, end in chunks(page * PAGE_BYTES, min((page + 1) * PAGE_BYTES, point.size)):
                ours = await image.read(start, end - start)
                if ours != bytes(await reader.read(start, end - start)):
                    return False
    return True
