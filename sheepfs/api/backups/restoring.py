"""Restoring a point: as a new disk, over an existing one, or to a file.

Always holds:
- A disk is never seen half restored. Data goes to a temporary disk, which then gets its name, or
  to which the existing disk is rolled in one transaction.
- Nothing that was written to an existing disk is lost: it is refused, or kept in a snapshot.
- Data that is left in place has been read, so a restore repairs what is damaged.
- The result has the digest of the point's source, unless damage was to be skipped and is named.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from sheepfs.api import snapshots
from sheepfs.api.backups.index import SEGMENT_BYTES
from sheepfs.api.backups.lineage import Lineage, holds
from sheepfs.api.backups.points import Point
from sheepfs.api.backups.points import newest as newest
from sheepfs.api.backups.reading import read_point
from sheepfs.api.backups.repository import Repository
from sheepfs.api.backups.store import DamagedError
from sheepfs.api.client import Client
from sheepfs.api.text import command
from sheepfs.api.transfer import digests, switching
from sheepfs.api.transfer.access import (
    Access,
    ImageInfo,
    VolumeWriter,
    check_new,
    without_zeros,
)
from sheepfs.api.transfer.files import check_target, new_file, write_at
from sheepfs.api.transfer.images import incoming
from sheepfs.api.transfer.switching import free_tag, is_same
from sheepfs.core.backend import OpenVolume
from sheepfs.core.errors import (
    ConflictError,
    SnapshotProtectedError,
    VdiNotFoundError,
)
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.feedback import note, progress
from sheepfs.units import format_size

UPDATED = switching.UPDATED
_BY_UPDATE = {UPDATED: "1"}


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
    point: Point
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
    check_target(file, force)
    async with new_file(file) as (fd, _):
        os.ftruncate(fd, point.size)
        with progress(str(point), point.allocated or None) as moved:

            async def write(offset: int, data: bytes) -> None:
                for start, part in without_zeros(offset, data):
                    await write_at(fd, start, part)
                moved(len(data))

            skipped: list[tuple[int, int]] | None = [] if skip_damaged else None
            data = await read_point(repository, point, write, skipped=skipped)
            return Restored(point, file, data, damaged=tuple(skipped or ()))


async def restore(
    client: Client,
    repository: Repository,
    point: Point,
    name: str | None = None,
    *,
    copies: int | None = None,
    skip_damaged: bool = False,
) -> Restored:
    """Create a disk with a point's data and settings, and a snapshot of it.

    Args:
        name: exact; None: the name that it had.
        skip_damaged: go on past damage. If there is any, the disk gets no snapshot.

    Raises:
        VdiExistsError: the name is taken, and not by this point, restored and unchanged.
        DamagedError, SheepError: nothing was made.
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
        return await _create(access, repository, point, name, copies, {}, skip_damaged)


async def update(
    client: Client,
    repository: Repository,
    point: Point,
    name: str | None = None,
    *,
    overwrite: bool = False,
    deep: bool = True,
) -> Restored:
    """Bring a disk up to a point, fetching what differs or is damaged; create it if missing.

    Args:
        overwrite: even if the disk has changes that the point lacks. A snapshot keeps them.
        deep: read all data that stays; else only what nodes have on record as damaged.

    Raises:
        ConflictError: the disk has such changes.
        HeldElsewhereError: it is in use.
    """
    name = name or point.name
    async with client.connected() as client, client.connect() as cluster:
        access = Access(cluster, exact_names=True, deep=deep)
        try:
            disk = await access.find(name)
        except VdiNotFoundError:
            return await _create(access, repository, point, name, None, _BY_UPDATE)
        await switching.settle(access, disk)
        lineage = Lineage(access, repository, point)
        has_reached = not overwrite and await lineage.has_reached(disk)
        if has_reached and not await access.unreadable(disk):
            return Restored(point, name, 0, is_current=True)
        # Attached throughout, so that nobody writes between the check and the switch.
        async with access.open(name) as volume:
            await volume.attach()
            disk, local = await access.find_again(disk), await access.snapshots(disk)
            keep_as = ""
            if not await lineage.is_behind(disk):
                if not (overwrite or await lineage.was_left_behind(disk)):
                    raise await _refusal(access, repository, disk, point)
                keep_as = await free_tag(access, disk, f"before-restore-{snapshots.default_tag()}")
            data = await _switch(access, repository, disk, point, keep_as, deep)
        for old in local:
            if UPDATED in old.attributes and not overwrite:
                with suppress(SnapshotProtectedError):
                    await snapshots.delete(client, old.snapshot, missing_ok=True)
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
) -> Restored:
    name = await check_new(access, name)
    copies = point.copies if copies is None else copies
    skipped: list[tuple[int, int]] | None = [] if skip_damaged else None
    async with incoming(access, name, point.size, copies) as temporary:
        async with access.open(temporary) as volume, access.unlinked(temporary, volume):
            data = await _fill(repository, point, volume, None, skipped)
        await access.apply(temporary, point.settings)
        if not skipped:  # Else it is not that point, and nothing may take it for that.
            await access.snapshot_restored(temporary, point.tag, point.identity, marks)
            await digests.check(access, point.digest, None, await access.find(temporary, point.tag))
    return Restored(point, name, data, damaged=tuple(skipped or ()))


async def _fill(
    repository: Repository,
    point: Point,
    volume: OpenVolume,
    base: _Base | None,
    skipped: list[tuple[int, int]] | None = None,
) -> int:
    """Write a point to a disk that is empty, or that holds `base`; durably."""
    writer = VolumeWriter(volume, point.name)
    with progress(str(point), None if base else point.allocated or None) as moved:

        async def write(offset: int, data: bytes) -> None:
            for start, part in ((offset, data),) if base else without_zeros(offset, data):
                await writer.write(start, part)
            moved(len(data))

        since = (base.point, volume.punch) if base else None
        emptied = base.damaged if base else ()
        data = await read_point(repository, point, write, since, emptied, skipped)
        await writer.flush()
    return data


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
    access: Access, repository: Repository, disk: ImageInfo, point: Point, keep_as: str, deep: bool
) -> int:
    """Build the point in a clone of a snapshot or in an empty disk, and roll the disk to it."""
    new = switching.NewState(point.tag, point.identity, point.settings)

    async def build_on(base: _Base | None) -> int:
        start = base.snapshot if base else None
        check = partial(digests.check, access, point.digest, None if deep else start)
        async with switching.replacement(access, disk, start, new, keep_as, check) as volume:
            # Whole objects are dropped from the map; a write would need what is lost of them.
            for segment in sorted(base.damaged) if base else ():
                await volume.punch(segment * SEGMENT_BYTES, SEGMENT_BYTES)
            await volume.resize(point.size)
            return await _fill(repository, point, volume, base)

    if base := await _find_base(access, repository, disk, point):
        with suppress(digests.MismatchError):
            return await build_on(base)
        note(f"{base.snapshot} is not what point {base.point.id} holds, so all is fetched")
    return await build_on(None)


async def _find_base(
    access: Access, repository: Repository, disk: ImageInfo, point: Point
) -> _Base | None:
    """Return the disk's last snapshot that the target has, and whose map can be read."""
    listing = await repository.listing()
    for snapshot in sorted(await access.snapshots(disk), key=lambda each: -each.snapshot):
        # The disk gets the copies of what it is rolled to.
        if (snapshot.family, snapshot.copies) != (disk.family, disk.copies):
            continue
        for base in await repository.points_of(listing, access.identity(snapshot)):
            if not await holds(access, snapshot, base):
                continue
            with suppress(DamagedError):
                for number, _ in base.pages.items() - point.pages.items():
                    await repository.page(base, number)
                if lost := await access.unreadable(snapshot):
                    note(
                        f"{snapshot} is damaged, so more is fetched. Snapshots are not repaired:"
                        " sheepctl cluster damage lists those to delete"
                    )
                if lost.is_map_hit:
                    break
                segments = {index * OBJECT_SIZE // SEGMENT_BYTES for index in lost.indexes}
                return _Base(snapshot, base, segments)
    return None
