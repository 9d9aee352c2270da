"""Whether a disk has the very contents of a point.

Always holds: a disk is only read, as of its last flush. So other programs may have it open.
"""

from __future__ import annotations

from sheepfs.admin.backup.targets.index import PAGE_BYTES
from sheepfs.admin.backup.targets.lineage import holds
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.random_access import opened
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.transfer import digests
from sheepfs.admin.transfer.access import Access, ImageInfo, chunks
from sheepfs.admin.transfer.switching import is_same
from sheepfs.volume.stored_image import Image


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
    async with opened(repository, point) as reader:
        for page in pages_with_data:
            for start, end in chunks(page * PAGE_BYTES, min((page + 1) * PAGE_BYTES, point.size)):
                ours = await image.read(start, end - start)
                if ours != bytes(await reader.read(start, end - start)):
                    return False
    return True
