"""Backing up the disks and snapshots of a cluster to a target."""

from __future__ import annotations

import re
import secrets
from collections.abc import AsyncIterator, Container, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace

import trio

from sheepfs.admin.backup.targets import history, in_use, sides, targets
from sheepfs.admin.backup.targets.inventory import IDLE_CHECK_S, Inventory
from sheepfs.admin.backup.targets.lineage import original_of
from sheepfs.admin.backup.targets.points import Point, versions_of
from sheepfs.admin.backup.targets.repository import Listing, Repository
from sheepfs.admin.backup.targets.source import Source
from sheepfs.admin.backup.targets.writing import Base, BaseLostError, write_point
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.disks.vdis import Ref
from sheepfs.admin.repair import doubts
from sheepfs.admin.transfer import digests
from sheepfs.admin.transfer.access import OWN_TAG, Access, ImageInfo, image_info
from sheepfs.admin.transfer.disk_settings import DiskSettings
from sheepfs.cluster.birth import Birth
from sheepfs.cluster.group_snapshots import Wanted
from sheepfs.core.doubt import found_name
from sheepfs.core.errors import (
    SheepError,
    SnapshotNotFoundError,
    UsageError,
    VdiNotFoundError,
)
from sheepfs.core.names import LOSS
from sheepfs.core.names import TAKEN_FOR as TAKEN_FOR
from sheepfs.core.records import SnapshotRecord
from sheepfs.metadata.vm_sets import VM_SET, VmSet
from sheepfs.runtime.feedback import note, progress
from sheepfs.runtime.units import format_size

_TAG = re.compile(r"backup-\d{4}-\d\d-\d\d-\d{6}(-[0-9a-f]{4})?")
"""Tells whether `run`'s snapshot of an earlier version, which lacks `OWN_TAG`, was renamed."""
_CLEAN_UP_S = 10.0


@dataclass(frozen=True, slots=True)
class BackedUp:
    """Outcome of a backup."""

    point: Point
    is_new: bool
    """False if the target had this snapshot already."""
    since: str
    """The tag of the snapshot that it builds on; empty for a full backup."""
    data: int
    """Bytes that were read from the disk."""

    @property
    def stored(self) -> int:
        """Bytes that were added to the target."""
        return self.point.stored if self.is_new else 0

    def __str__(self) -> str:
        if not self.is_new:
            return f"{self.point} is backed up already, as point {self.point.id}"
        since = f" since {self.since}" if self.since else ""
        return (
            f"Backed up {self.point}{since} as point {self.point.id}:"
            f" {format_size(self.data)} of data in {format_size(self.stored)}"
        )


async def run(
    client: Client,
    repository: Repository,
    item: Ref,
    *,
    full: bool = False,
    inventory: Inventory | None = None,
    vm_set: VmSet | None = None,
) -> BackedUp:
    """Back up a snapshot, or a disk as it is now.

    Of the snapshots that this takes, the last good one stays, as the base of the next increment.
    That of a failed backup goes: the next one resumes by content.

    Args:
        vm_set: for the disk's snapshot to record. `schedules.manual` backs up whole VMs.
    """
    found = await snapshots.get_either(client, item)
    if isinstance(found, SnapshotInfo):
        return await back_up(client, repository, found.id, full=full, inventory=inventory)
    await doubts.check_may_back_up(client.catalog, found.id)
    async with client.connected() as client:
        async with _noting_failure(client, repository.name, found.id):
            sets = {found.id: vm_set} if vm_set else {}
            (taken,) = await take_own(client, repository.name, [found], sets)
        return await send_own(client, repository, taken, full, inventory)


async def take_own(
    client: Client, target: str, disks: Sequence[VdiInfo], sets: Mapping[int, VmSet]
) -> list[SnapshotInfo]:
    """Snapshot disks at one instant, for `send_own`. `sets` has what each records, by disk."""
    tag = f"backup-{snapshots.default_tag()}-{secrets.token_hex(2)}"
    wanted: dict[Ref, Wanted] = {}
    for disk in disks:
        attributes = {**disk.attributes, TAKEN_FOR: target, OWN_TAG: tag}
        if disk.id in sets:
            attributes[VM_SET] = sets[disk.id].encode()
        wanted[disk.id] = Wanted(tag, Birth(attributes=attributes))
    return await snapshots.take(client, wanted)


async def discard_own(client: Client, target: str, taken: Sequence[SnapshotInfo]) -> None:
    """Try to delete snapshots of `take_own` that were not backed up, even if cancelled."""
    with trio.move_on_after(_CLEAN_UP_S, shield=True), suppress(SheepError):
        async with client.connect() as cluster:
            access = Access(cluster, exact_names=True)
            for each in taken:
                for own in await _taken_for(access, each, target):
                    if own.snapshot == each.id:
                        await access.delete_snapshot(own, keep_s=0)


async def send_own(
    client: Client,
    repository: Repository,
    taken: SnapshotInfo,
    full: bool,
    inventory: Inventory | None,
) -> BackedUp:
    """Back up a snapshot of `take_own`. Then delete the earlier ones, or after a failure itself."""
    try:
        done = await back_up(client, repository, taken.id, full=full, inventory=inventory)
    except BaseException:
        await discard_own(client, repository.name, [taken])
        raise
    async with client.connect() as cluster:
        access = Access(cluster, exact_names=True)
        for old in await _taken_for(access, taken, repository.name):
            if old.snapshot < taken.id and not await in_use.is_marked(client.catalog, old.snapshot):
                await access.delete_snapshot(old)
        client.on_change()
    return done


async def _taken_for(access: Access, sibling: SnapshotInfo, target: str) -> list[ImageInfo]:
    """Return the snapshots of a disk that `run` took for a target, and nobody has renamed."""
    own = [
        each for each in await access.snapshots(image_info(sibling)) if each.is_marked(TAKEN_FOR)
    ]
    return [e for e in own if e.attributes[TAKEN_FOR] == target and _TAG.fullmatch(e.tag)]


async def back_up(
    client: Client,
    repository: Repository,
    snapshot: Ref,
    *,
    schedule: str = "",
    full: bool = False,
    inventory: Inventory | None = None,
    spared: Container[int] = (),
) -> BackedUp:
    """Back up a snapshot, unless the target has it.

    Only what differs from the disk's nearest snapshot that the target has is read and sent,
    and what the target has lost of that one.

    Args:
        schedule: the schedule that the point belongs to, for its retention.
        full: store everything again, so that the point shares no object with older ones.
        inventory: lets the backups of several disks share one listing.
        spared: see `in_use.marked`.
    """
    info = await snapshots.get(client, snapshot)
    await doubts.check_may_back_up(client.catalog, info.vdi_id)
    if info.tag == found_name(info.record.map):
        raise UsageError(
            f"{info.name} has the date of its adoption, so it would pass for the newest backup of"
            f" {info.vdi_name}. Clone it, and back up the clone"
        )
    async with _noting_failure(client, repository.name, info.vdi_id), client.connect() as cluster:
        access = Access(cluster, exact_names=True)
        found = image_info(info)
        inventory = inventory or Inventory(repository)
        backup = _Backup(access, repository, inventory, found, schedule)
        done = await backup.run(client, full, spared)
    if not targets.is_url(repository.name):
        await history.note_success(client, repository.name, done.point)
    return done


@asynccontextmanager
async def opened_for(
    client: Client,
    target: str,
    disks: Sequence[int],
    opening: AbstractAsyncContextManager[Repository],
) -> AsyncIterator[Repository]:
    """Enter `opening`. If the target cannot be opened, the backups of these disks have failed."""
    if not targets.is_url(target):
        await targets.get(client, target)  # A mistyped name leaves no record.
    async with AsyncExitStack() as stack:
        async with _noting_failure(client, target, *disks):
            repository = await stack.enter_async_context(opening)
        yield repository


@asynccontextmanager
async def _noting_failure(client: Client, target: str, *disks: int) -> AsyncIterator[None]:
    try:
        yield
    except SheepError as error:
        if not targets.is_url(target):
            with suppress(SheepError):
                for vdi in disks:
                    await history.note_failure(client, target, vdi, str(error), error.code.value)
        raise


class _Backup:
    """The backup of one snapshot."""

    def __init__(
        self,
        access: Access,
        repository: Repository,
        inventory: Inventory,
        found: ImageInfo,
        schedule: str,
    ) -> None:
        self._access = access
        self._repository = repository
        self._inventory = inventory
        self._found = found
        self._schedule = schedule
        self._data = 0

    async def run(self, client: Client, full: bool, spared: Container[int]) -> BackedUp:
        found = self._found
        last = await history.last_point(client, self._repository.name, found.vdi)
        listing = await self._repository.recent_listing(found.vdi, last)
        listed = await client.catalog.snapshots.of(found.vdi, found.name)
        siblings = [image_info(SnapshotInfo.of(each)) for each in listed]
        # The snapshot itself, those before it, then those after it; the nearest first.
        nearest = sorted(
            siblings, key=lambda s: (s.snapshot > found.snapshot, abs(s.snapshot - found.snapshot))
        )
        for other in () if full else nearest:
            points = await self._repository.points_of(listing, self._access.identity(other))
            points = _fitting(points, other)
            for point in points[::-1]:
                is_there = self._is_of_this(point) and await self._repository.is_listed(point.id)
                if is_there and not await self._inventory.damage(point):
                    return BackedUp(point, False, "", 0)
            if points:
                both = {found.snapshot, other.snapshot}
                try:
                    async with in_use.marked(client.catalog, both, spared):
                        return await self._write(listing, siblings, (other, points[-1]))
                except BaseLostError as error:
                    note(f"{found} cannot build on {other}: {error}")
        async with in_use.marked(client.catalog, {found.snapshot}, spared):
            return await self._write(listing, siblings, None)

    def _is_of_this(self, point: Point) -> bool:
        found = self._found
        mine = (self._access.cluster, found.snapshot, found.created, self._schedule)
        is_same = (point.cluster, point.snapshot, point.created, point.schedule) == mine
        # One without a digest may have been built on a base that only had the right id.
        noted = found.attributes.get(digests.DIGEST, point.digest)
        return is_same and point.digests is not None and point.digest == noted

    async def _check_unchanged(self, base: ImageInfo | None) -> dict[int, SnapshotRecord]:
        """Raise if the snapshot or its base is gone or changed. Return the records, by id."""
        found = self._found
        listed = await self._access.connection.catalog.snapshots.of(found.vdi, found.name)
        now = {each.record.id: each.record for each in listed}
        for each in (found, base) if base else (found,):
            if each.snapshot not in now:
                raise SnapshotNotFoundError(f"{found}, or its base, was deleted during the backup")
            if now[each.snapshot].attributes.get(LOSS) != each.attributes.get(LOSS):
                raise SheepError(f"an accepted loss may have changed {each}: back up again")
        return now

    async def _open(
        self, listing: Listing, on: tuple[ImageInfo, Point] | None
    ) -> tuple[Source, Base | None]:
        records = await self._check_unchanged(on[0] if on else None)
        image, now = self._access.image_of(records[self._found.snapshot]), self._found.created
        base = Base(on[1], self._access.image_of(records[on[0].snapshot])) if on else None
        await self._access.confirm_images()
        source = Source(self._repository, image)
        if not (on and base):
            return source, None
        is_idle = False
        if now // IDLE_CHECK_S == base.point.created // IDLE_CHECK_S:
            with suppress(*digests.UNREADABLE):
                is_idle = await image.is_same_map(base.image)
        if is_idle:
            damage = await self._inventory.evident_damage(base.point, listing)
        else:
            damage = await self._inventory.damage(base.point)
        noted = on[0].attributes.get(digests.DIGEST, "")
        return source, await source.build_on(base, noted, damage, now)

    async def _write(
        self, listing: Listing, siblings: Sequence[ImageInfo], on: tuple[ImageInfo, Point] | None
    ) -> BackedUp:
        access, found = self._access, self._found
        earlier = [access.identity(each) for each in siblings if each.snapshot <= found.snapshot]
        known = on[1].versions if on and on[0].snapshot <= found.snapshot else {}
        disk = None
        with suppress(VdiNotFoundError):
            _, disk = await vdis.get_record(Client.over(access.connection), found.vdi)
        settings = DiskSettings.of(disk) if disk else await access.settings(found)
        recoveries = sides.side_of(access.connection.router.map)
        side = tuple(each for each in recoveries if each.first < found.snapshot)
        draft = Point(
            listing.next_id(), found.name, found.tag, found.created, found.size, found.copies,
            access.cluster, found.vdi, found.snapshot, access.identity(found), self._schedule,
            settings, found.allocated, versions=versions_of(earlier, known),
            vm_set=_own_set(found), side=side,
        )  # fmt: skip
        # The snapshot that the restore left may be deleted by now.
        inherited = on[1].continues if on and on[1].disk == draft.disk else ""
        draft = replace(draft, continues=original_of(access, siblings) or inherited)
        if disk:
            is_latest = found.snapshot == disk.parent and len(earlier) == len(siblings)
            draft = replace(draft, born=disk.created, is_latest=is_latest)
        source, base = await self._open(listing, on)

        async def finish() -> None:
            await self._check_unchanged(on[0] if on else None)
            await digests.remember(access, found, digests.total(source.digests))

        self._data = 0
        with progress(str(found), None if on else found.allocated or None) as show:

            def moved(count: int) -> None:
                self._data += count
                show(count)

            point = await write_point(
                self._repository, draft, source, base, moved, finish, lambda: source.digests,
                sums=source.sums, skipped=show, listing=listing,
            )  # fmt: skip
        return BackedUp(point, True, on[0].tag if on else "", self._data)


def _own_set(snapshot: ImageInfo) -> VmSet | None:
    """Return a snapshot's set, unless the attribute came from another disk or cluster."""
    vm_set = None if snapshot.is_restored else VmSet.of(snapshot.attributes)
    return vm_set if vm_set and snapshot.vdi in vm_set.disks else None


def _fitting(points: Sequence[Point], snapshot: ImageInfo) -> list[Point]:
    """Return the points with a snapshot's contents, or else those that are worth comparing."""
    equal = [point for point in points if point.digest == snapshot.attributes.get(digests.DIGEST)]
    return equal or [p for p in points if snapshot.is_restored or p.created == snapshot.created]
