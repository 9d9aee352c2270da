"""Taking back a disk's last good backup when its point is gone or damaged.

Always holds: a record only gets older here, and one that a backup has written meanwhile stays.
"""

from __future__ import annotations

from collections.abc import Collection

from sheepfs.admin.backup.targets import history
from sheepfs.admin.backup.targets.inventory import Inventory
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.base.client import Client


async def review(client: Client, repository: Repository, damaged: Collection[str] = ()) -> None:
    """Where a disk's last point is unlisted or in `damaged`, record its last good one, if any."""
    born = {disk.id: disk.created for _, disk, _ in await client.catalog.vdis.all()}
    # Before the listing, which lacks the points that are finished after it.
    noted = [e for e in await history.all_last(client) if e.target == repository.name and e.point]
    listing = await repository.listing()
    usable = listing.finished.keys() - set(damaged)
    if not (lost := [each for each in noted if each.point not in usable]):
        return
    points, _ = await repository.read_points(listing, usable)
    points.sort(key=lambda point: point.snapshot, reverse=True)
    inventory, cluster = Inventory(repository), client.session.config.cluster
    for last in lost:
        good = None
        for point in (p for p in points if (p.vdi, p.cluster) == (last.vdi, cluster)):
            # Ids repeat after a cluster was rolled back.
            is_same_disk = not point.born or point.born == born.get(last.vdi, point.born)
            is_earlier = point.snapshot <= last.snapshot and point.created <= last.created
            if is_same_disk and is_earlier and not await inventory.damage(point):
                good = point
                break
        await history.note_loss(client, last, good)
