"""Restoring a point: as a new disk, over an existing one, or to a file.

Always holds:
- A disk is never seen half restored. Data goes to a temporary disk, which then gets its name, or
  to which the existing disk is rolled in one transaction.
- Nothing that was written to an existing disk is lost: it is refused, or kept in a snapshot.
- Data that is left in place has been read, so a restore repairs what is damaged.
- The result has the digest of the point's source, unless damage was to be skipped and is named.
- A restore that is repeated resumes, also with a later point of the same disk.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import trio

from sheepfs.admin.backup.targets.checkpoints import Checkpoint
from sheepfs.admin.backup.targets.filling import fill, fill_by_content
from sheepfs.admin.backup.targets.index import SEGMENT_BYTES
from sheepfs.admin.backup.targets.lineage import COPY_OF, Lineage, holds, original_of
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.points import newest as newest
from sheepfs.admin.backup.targets.received_sets import RECEIVED
from sheepfs.admin.backup.targets.repository import Listing, Repository
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.base import audit
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.text import command
from sheepfs.admin.disks import snapshots
from sheepfs.admin.transfer import digests, partial_disks, partial_files, switching
from sheepfs.admin.transfer.access import (
    OWN_TAG,
    Access,
    ImageInfo,
    as_temporary,
    check_new,
    free_name,
    incoming_name,
)
from sheepfs.admin.transfer.switching import free_tag, is_same
from sheepfs.core.errors import (
    ConflictError,
    VdiNotFoundError,
)
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.names import INTERNAL, check_tag, check_vdi_name
from sheepfs.metadata import audit_events
from sheepfs.runtime.feedback import note
from sheepfs.runtime.units import format_size

UPDATED = switching.UPDATED
_BY_UPDATE = {UPDATED: "1"}
_REPLACED = INTERNAL + "replaced"
"""Attribute of the snapshot that keeps a replaced disk, until it is replaced again."""


@dataclass(frozen=True, slots=True)
class Restored:
    """Outcome of a restore."""

    point: Point
    name: str
    """Of the disk or the file."""
    data: int
    """Bytes that were written."""
    is_current: bool = False
    """The disk had this point, or a later state, and was left alone."""
    damaged: tuple[tuple[int, int], ...] = ()
    """The ranges [start, end), in bytes, that could not be restored."""

    def __str__(self) -> str:
        if self.is_current:
            return f"{self.name} has {self.point}, or a later state, already"
        lost = sum(end - start for start, end in self.damaged)
        rest = f"; {format_size(lost)} could not be restored" if lost else ""
        return f"Restored {self.point} as {self.name}: {format_size(self.data)} of data{rest}"


class _Base(NamedTuple):
    """A snapshot that a restore builds on, its point, and its segments that are damaged."""

    snapshot: ImageInfo
    point: Point | None
    """None if it is pruned: the snapshot is then compared by content."""
    damaged: Collection[int]


async def to_file(
    repository: Repository,
    point: Point,
    file: str,
    force: bool = False,
    *,
    skip_damaged: bool = False,
) -> Restored:
    """Write a point to a sparse raw file, which appears when it is complete. Needs no cluster."""
    async with partial_files.building(file, force) as built:
        start = Checkpoint.find(built.checkpoint, point)
        data, skipped = await fill(repository, point, built, start, may_skip=skip_damaged)
    return Restored(point, file, data, damaged=tuple(skipped))


async def restore(
    client: Client,
    repository: Repository,
    point: Point,
    name: str | None = None,
    *,
    copies: int | None = None,
    device_class: str | None = None,
    skip_damaged: bool = False,
) -> Restored:
    """Create a disk with a point's data and settings, and a snapshot of it.

    Args:
        name: exact; None: the name that it had.
        device_class: `ssd`, `hdd` or `any`; None: the default of its folder.
        skip_damaged: go on past damage. If there is any, the disk gets no snapshot.

    Raises:
        VdiExistsError: the name is taken, and not by this point, restored and unchanged.
        DamagedError, SheepError: no disk has appeared.
    """
    name = name or point.name
    async with client.connect() as cluster:
        access = Access(cluster, exact_names=True)
        with suppress(VdiNotFoundError):
            disk = await access.find(name)
            for each in await access.snapshots(disk):
                if not await holds(access, each, point):
                    continue
                if await access.unreadable(disk):
                    raise _conflict(f"{name} exists, and is damaged", repository, disk, point)
                if await is_same(access, disk, each):
                    return Restored(point, name, 0, is_current=True)
        return await _create(
            access, repository, point, name, copies, {}, skip_damaged, device_class
        )


async def update(
    client: Client,
    repository: Repository,
    point: Point,
    name: str | None = None,
    *,
    overwrite: bool = False,
    deep: bool = True,
    of_set: str = "",
) -> Restored:
    """Bring a disk up to a point, fetching what differs or is damaged; create it if missing.

    Args:
        overwrite: even if the disk has changes that the point lacks. A snapshot keeps them.
        deep: read all data that stays; else only what nodes have on record as damaged.
        of_set: from `received_sets.mark_of`. The snapshots of earlier updates then stay, unless
            the disk was written to since, and the caller deletes them.

    Raises:
        ConflictError: the disk has such changes.
        HeldElsewhereError: it is in use.
    """
    name = name or point.name
    marks = {RECEIVED: of_set} if of_set else {}
    async with client.connected() as client, client.connect() as cluster:
        access = Access(cluster, exact_names=True, deep=deep)
        try:
            disk = await access.find(name)
        except VdiNotFoundError:
            return await _create(access, repository, point, name, None, _BY_UPDATE | marks)
        await switching.settle(access, disk)
        lineage = Lineage(access, repository, point)
        has_reached = not overwrite and await lineage.has_reached(disk)
        if has_reached and not await access.unreadable(disk):
            return Restored(point, name, 0, is_current=True)
        # Attached throughout, so that nobody writes between the check and the switch.
        async with access.open(name) as volume:
            await volume.attach()
            disk, local = await access.find_again(disk), await access.snapshots(disk)
            keep_as, is_replaced = "", False
            if not await lineage.is_behind(disk):
                is_replaced = not overwrite and await lineage.was_replaced(disk)
                if not (overwrite or is_replaced or await lineage.was_left_behind(disk)):
                    raise await _refusal(access, repository, disk, point)
                keep_as = await free_tag(access, disk, f"before-restore-{snapshots.default_tag()}")
            is_fallback = bool(of_set) and await lineage.is_as_restored(disk)
            data = await _switch(access, repository, disk, point, keep_as, deep, marks)
        if overwrite:
            change = audit_events.rolled_back(disk.name, disk.vdi, f"the backup of {point}")
            await audit.record(client, change)
        if is_replaced:
            kept = await access.find(disk.name, keep_as)
            await access.annotate(kept, {_REPLACED: "1", OWN_TAG: keep_as})
        for old in () if overwrite else local:
            is_outdated = old.is_marked(UPDATED) and not is_fallback
            if is_outdated or (is_replaced and old.is_marked(_REPLACED)):
                await access.delete_snapshot(old)
        client.on_change()
    return Restored(point, name, data)


async def settle(client: Client, name: str) -> None:
    """Clear up after an update that was killed. The disk is consistent either way."""
    async with client.connect() as cluster:
        access = Access(cluster, exact_names=True)
        with suppress(VdiNotFoundError):
            await switching.settle(access, await access.find(name))


async def _create(
    access: Access,
    repository: Repository,
    point: Point,
    name: str,
    copies: int | None,
    marks: dict[str, str],
    skip_damaged: bool = False,
    device_class: str | None = None,
) -> Restored:
    check_vdi_name(name)
    check_tag(point.tag)
    copies = point.copies if copies is None else copies
    temporary = incoming_name(name, hashlib.sha256(name.encode()).hexdigest()[:8])
    await partial_disks.wait_until_free(access, temporary)
    await check_new(access, name, frees_name=True)
    find = partial(Checkpoint.find, point=point, terms=f"{copies}{device_class or ''}")
    make = partial(
        access.create, temporary, point.size, copies, as_temporary(temporary), device_class
    )
    marks = marks | {COPY_OF: point.disk if name == point.name else ""}
    # Attached until it has its name, so that no other restore takes it for abandoned.
    async with partial_disks.building(access, temporary, make, _fits(find)) as built:
        start = find(built.checkpoint)
        data, skipped = await fill(repository, point, built, start, may_skip=skip_damaged)
        if point.digest and not skipped:
            digests.compare(digests.total(await built.scan()), point.digest)
            marks = marks | {digests.DIGEST: point.digest}
        await built.link()
        await access.apply(temporary, point.settings)
        if not skipped:  # Else it is not that point, and nothing may take it for that.
            await access.snapshot_restored(temporary, point.tag, point.identity, marks)
        with trio.CancelScope(shield=True):
            await free_name(access, name)
            await access.rename(temporary, name)
            await partial_disks.set_checkpoint(access, built.volume.record.id, "")
    return Restored(point, name, data, damaged=tuple(skipped))


def _fits(find: Callable[[str], Checkpoint]) -> Callable[[str], bool]:
    return lambda text: bool(find(text).stages)


async def _refusal(
    access: Access, repository: Repository, disk: ImageInfo, point: Point
) -> ConflictError:
    why = f"has changes that point {point.id} lacks: it was changed at both sites"
    if await access.unreadable(disk):
        why = f"is damaged, and may have changes that point {point.id} lacks"
    return _conflict(f"{disk.name} {why}", repository, disk, point)


def _conflict(why: str, repository: Repository, disk: ImageInfo, point: Point) -> ConflictError:
    remedy = command("sheepctl backup restore", repository.name, point.name)
    if disk.name != point.name:
        remedy += " " + command("--name", disk.name)
    return ConflictError(
        f"{why}. To take the backup, and keep any changes in a snapshot: {remedy} --overwrite"
    )


async def _switch(
    access: Access,
    repository: Repository,
    disk: ImageInfo,
    point: Point,
    keep_as: str,
    deep: bool,
    marks: dict[str, str],
) -> int:
    """Build the point in a clone of a snapshot or in an empty disk, and roll the disk to it."""
    check_tag(point.tag)
    known_as = {f"{access.cluster}/{disk.vdi}", original_of(access, await access.snapshots(disk))}
    is_copy = disk.name == point.name or (known_as - {""}) & {point.disk, point.continues}
    marks = marks | {COPY_OF: point.disk if is_copy else ""}
    new = switching.NewState(point.tag, point.identity, point.settings, marks=marks)

    async def build_on(base: _Base | None) -> int:
        start = base.snapshot if base else None
        check = partial(digests.check, access, point.digest, None if deep else start)
        since, damaged = (base.point, base.damaged) if base else (None, ())
        find = partial(Checkpoint.find, point=point, terms=_terms(disk, base))
        fits = _fits(find)
        async with switching.replacement(access, disk, start, new, keep_as, check, fits) as built:
            # Whole objects are dropped from the map; a write would need what is lost of them.
            for segment in () if built.checkpoint else sorted(damaged):
                await built.punch(segment * SEGMENT_BYTES, SEGMENT_BYTES)
            done = find(built.checkpoint)
            if base and not since:
                return await fill_by_content(repository, point, built, done)
            return (await fill(repository, point, built, done, base=since, emptied=damaged))[0]

    # Trying a base again that has proved wrong would throw away what was fetched since.
    left = await partial_disks.checkpoints(access, switching.workspace(disk))
    is_begun = any(
        Checkpoint.find(each, point, _terms(disk, None)).stages for each in left.values()
    )
    if not is_begun and (base := await _find_base(access, repository, disk, point)):
        with suppress(digests.MismatchError):
            return await build_on(base)
        note(f"{base.snapshot} differs from its backup, so all its data is fetched")
    return await build_on(None)


def _terms(disk: ImageInfo, base: _Base | None) -> str:
    """Return what must be the same for an update to resume."""
    start = (base.snapshot.snapshot, sorted(base.damaged)) if base else None
    return f"{disk.pool}/{disk.family}/{hashlib.sha256(repr(start).encode()).hexdigest()[:16]}"


async def _find_base(
    access: Access, repository: Repository, disk: ImageInfo, point: Point
) -> _Base | None:
    """Return the best snapshot to build on, of those whose maps can be read.

    That is the last one that the target has or that the point follows, or else any restored one.
    """
    listing = await repository.recent_listing()
    local = sorted(await access.snapshots(disk), key=lambda each: -each.snapshot)
    # The disk gets the copies and the class of what it is rolled to.
    local = [each for each in local if (each.family, each.pool) == (disk.family, disk.pool)]
    for snapshot in local:
        since = await _point_of(access, repository, listing, snapshot, point)
        is_comparable = point.digests is not None and point.follows(access.identity(snapshot))
        if (since or is_comparable) and (base := await _as_base(access, snapshot, since)):
            return base
    for snapshot in local if point.digests is not None else ():
        if snapshot.is_restored and (base := await _as_base(access, snapshot, None)):
            return base
    return None


async def _point_of(
    access: Access, repository: Repository, listing: Listing, snapshot: ImageInfo, wanted: Point
) -> Point | None:
    """Return a snapshot's point, if its index can be read where it differs from `wanted`."""
    for point in await repository.points_of(listing, access.identity(snapshot)):
        if await holds(access, snapshot, point):
            with suppress(DamagedError):
                for number, _ in point.pages.items() - wanted.pages.items():
                    await repository.page(point, number)
                return point
    return None


async def _as_base(access: Access, snapshot: ImageInfo, point: Point | None) -> _Base | None:
    if lost := await access.unreadable(snapshot):
        note(
            f"{snapshot} is damaged, so more is fetched. Snapshots are not repaired:"
            " sheepctl cluster damage lists those to delete"
        )
    segments = {index * OBJECT_SIZE // SEGMENT_BYTES for index in lost.indexes}
    return None if lost.is_map_hit else _Base(snapshot, point, segments)
