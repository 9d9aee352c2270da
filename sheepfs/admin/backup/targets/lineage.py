"""Whether a disk is ahead of a point, behind it, or neither.

Always holds: ids, which repeat after a cluster is rolled back, count only while the digests and
the order of the target's points do not contradict them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from sheepfs.admin.backup.targets import catalogue
from sheepfs.admin.backup.targets.points import Point, includes, oldest_first, versions_of
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.transfer import digests
from sheepfs.admin.transfer.access import Access, ImageInfo
from sheepfs.admin.transfer.switching import UPDATED, is_same
from sheepfs.core.names import INTERNAL

COPY_OF = INTERNAL + "copy-of"
"""Attribute of a restored snapshot: the `Point.disk` that its disk stands for. It is empty after a
restore under another name, which makes an independent disk."""


def original_of(access: Access, snapshots: Sequence[ImageInfo]) -> str:
    """Return the other disk that the one with these snapshots stands for; empty: none."""
    for each in sorted(snapshots, key=_id, reverse=True):
        # The standbys of earlier versions left only the snapshot's identity.
        implied = access.identity(each).rpartition("/")[0] if UPDATED in each.attributes else ""
        original = each.attributes.get(COPY_OF, implied)
        if each.is_restored and original != f"{access.cluster}/{each.vdi}":
            return original
    return ""


async def holds(access: Access, snapshot: ImageInfo, point: Point) -> bool:
    """Return whether a snapshot is that of a point, by identity and, if it can, by content."""
    is_alike = (access.identity(snapshot), snapshot.size) == (point.identity, point.size)
    return is_alike and await digests.may_hold(access, snapshot, point.digest)


@dataclass(frozen=True, slots=True)
class Lineage:
    """Compares disks with one point."""

    access: Access
    repository: Repository
    point: Point

    async def has_reached(self, disk: ImageInfo) -> bool:
        """Return whether the disk descends from the point, or from a later state of that disk."""
        parent = (await self.access.find_again(disk)).parent
        # A rollback leaves the snapshots after it behind, and a restore those before it.
        earlier = [each for each in await self.access.snapshots(disk) if each.snapshot <= parent]
        start = max((each.snapshot for each in earlier if each.is_restored), default=0)
        reached = [each for each in earlier if each.snapshot >= start and self._includes(each)]
        return bool(reached) and not await self._has_forked(min(reached, key=_id))

    async def is_behind(self, disk: ImageInfo) -> bool:
        """Return whether the disk is unchanged since the last snapshot that the point follows."""
        local = await self.access.snapshots(disk)
        common = [each for each in local if self.point.follows(self.access.identity(each))]
        if not common or await self._has_forked(last := max(common, key=_id)):
            return False
        return await is_same(self.access, disk, last)

    async def was_left_behind(self, disk: ImageInfo) -> bool:
        """Return whether the disk is an unchanged copy of a state that its source has lost."""
        restored = [each for each in await self.access.snapshots(disk) if each.is_restored]
        if not restored or not await self._has_forked(last := max(restored, key=_id)):
            return False
        return await is_same(self.access, disk, last)

    async def is_as_restored(self, disk: ImageInfo) -> bool:
        """Return whether the disk is unchanged since its last restore, of whichever point."""
        restored = [each for each in await self.access.snapshots(disk) if each.is_restored]
        return bool(restored) and await is_same(self.access, disk, max(restored, key=_id))

    async def was_replaced(self, disk: ImageInfo) -> bool:
        """Return whether the disk is an unchanged copy of one whose name the point's disk has."""
        point, repository = self.point, self.repository
        restored = [each for each in await self.access.snapshots(disk) if each.is_restored]
        if not restored:
            return False
        identity = self.access.identity(last := max(restored, key=_id))
        cluster, vdi, _ = identity.rsplit("/", 2)
        if cluster != point.cluster or int(vdi) == point.vdi:
            return False
        held = await repository.points_of(await repository.recent_listing(), identity)
        if point.name not in (disk.name, *(each.name for each in held)):
            return False
        heir = (await catalogue.read(repository)).current.get(point.name)
        return bool(heir and heir.disk == point.disk) and await is_same(self.access, disk, last)

    def _includes(self, snapshot: ImageInfo) -> bool:
        return includes(versions_of([self.access.identity(snapshot)], {}), self.point.identity)

    async def _has_forked(self, snapshot: ImageInfo) -> bool:
        """Return whether ids put a snapshot into the point's history, but it is from another."""
        point, identity = self.point, self.access.identity(snapshot)
        if identity == point.identity:
            return not await holds(self.access, snapshot, point)
        namesakes = await self.repository.points_of(
            await self.repository.recent_listing(), identity
        )
        if point.follows(identity):
            before = [each for each in namesakes if each.id < point.id]
            return bool(before) and not await holds(self.access, snapshot, before[-1])
        if not (snapshot.is_restored and self._includes(snapshot)):
            return False
        for each in namesakes[::-1]:
            if await holds(self.access, snapshot, each):
                return oldest_first([each, point])[-1] is point
        # Its point is pruned. What was taken after it was restored cannot be an earlier state.
        return point.created > snapshot.created


def _id(snapshot: ImageInfo) -> int:
    return snapshot.snapshot
