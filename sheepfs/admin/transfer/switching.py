"""Applying an increment, from a stream or from a backup target: by clone and switch.

Always holds:
- The disk has its old contents or its new ones, whenever the process dies. The new ones are built
  in a temporary disk, to whose snapshot the disk is rolled in one transaction.
- The temporary disk records all that is left to do after that, so `settle` needs no backup.
- A quota refuses only the switch, and only if the disk grows beyond it.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, asynccontextmanager, suppress
from typing import NamedTuple

import trio

from sheepfs.admin.transfer import partial_disks
from sheepfs.admin.transfer.access import Access, ImageInfo
from sheepfs.admin.transfer.disk_settings import DiskSettings
from sheepfs.admin.transfer.partial_disks import PartialDisk
from sheepfs.cluster.birth import Birth
from sheepfs.core.errors import CorruptError, ObjectNotFoundError, SheepError, VdiNotFoundError
from sheepfs.core.names import INTERNAL, PARTIAL, STAND_IN, TEMPORARY, is_internal
from sheepfs.runtime.feedback import note

UPDATED = INTERNAL + "updated"
"""Attribute of a snapshot that an update from a target left, and that the next one removes."""
_STAYS = INTERNAL + "stays"
"""Attribute of the temporary disk's snapshot: the disk's own is not to be marked `UPDATED`."""


class NewState(NamedTuple):
    """What a disk gets besides its data.

    Attributes:
        tag: of a snapshot of the new contents; a number is added if it is taken.
        identity: of those contents (`Access.identity`).
        settings: None: the disk keeps its own.
        stays: no later update removes that snapshot.
        marks: further internal attributes of that snapshot.
    """

    tag: str
    identity: str
    settings: DiskSettings | None
    stays: bool = False
    marks: Mapping[str, str] = {}


@asynccontextmanager
async def replacement(
    access: Access,
    disk: ImageInfo,
    base: ImageInfo | None,
    new: NewState,
    keep_as: str = "",
    check: Callable[[ImageInfo], Awaitable[None]] | None = None,
    fits: Callable[[str], bool] = lambda checkpoint: False,
) -> AsyncIterator[PartialDisk]:
    """Yield a temporary disk to fill, and switch `disk` to it unless the block raises.

    The caller has called `settle`, and keeps the disk attached so that nobody writes to it.

    Args:
        base: the snapshot that the temporary disk begins as; None: it is empty.
        keep_as: the tag of a snapshot that keeps what the disk held.
        check: gets the temporary disk's snapshot, and raises to prevent the switch. The internal
            attributes that it adds pass to the disk's snapshot.
        fits: see `partial_disks.building`.
    """
    temporary = workspace(disk)
    # The switch would refuse it too, but only after all the work.
    await access.connection.catalog.claims.check_not_open(disk.name, disk.vdi)

    async def make() -> None:
        birth = Birth(attributes={TEMPORARY: temporary, STAND_IN: "1"})
        if base:
            await access.clone(base, temporary, birth)
        else:
            await access.create_relative(disk, temporary, birth)
        await access.assign_writes(temporary, disk)

    try:
        async with partial_disks.building(access, temporary, make, fits) as partial:
            yield partial
            await partial.link()
        await access.apply(temporary, new.settings or await access.settings(disk))
        marks = {**new.marks, _STAYS: "1"} if new.stays else new.marks
        await access.snapshot_restored(temporary, new.tag, new.identity, marks)
        if check:
            await check(await access.find(temporary, new.tag))
        await access.roll_to(disk, temporary, new.tag, keep_as)
        if keep_as:
            note(f"what {disk.name} held is in its snapshot {keep_as}")
        await _settle(access, disk, keep=False)
    except BaseException as error:
        with trio.move_on_after(partial_disks.CLEAN_UP_S, shield=True), suppress(SheepError):
            await _settle(access, disk, keep=not isinstance(error, partial_disks.HOPELESS))
        raise


async def settle(access: Access, disk: ImageInfo) -> bool:
    """Finish an update that got as far as its switch, and delete its temporary disk.

    Returns: whether there was such a disk.
    """
    await partial_disks.wait_until_free(access, workspace(disk))
    return await _settle(access, disk, keep=True)


async def _settle(access: Access, disk: ImageInfo, keep: bool) -> bool:
    try:
        temporary = await access.find(workspace(disk))
    except VdiNotFoundError:
        return False
    try:
        disk = await access.find_again(disk)
    except VdiNotFoundError:
        await access.delete(temporary.name)
        return True
    # Attaching also makes sure that no other process is still at work on it.
    async with access.open(disk.name) as volume:
        await volume.attach()
        disk = await access.find_again(disk)
        for built in await access.snapshots(temporary):
            if built.snapshot == disk.parent and await is_same(access, disk, built):
                keep = False
                await access.apply(disk.name, await access.settings(temporary))
                tag = await free_tag(access, disk, built.tag)
                marks = {key: text for key, text in built.attributes.items() if is_internal(key)}
                if not marks.pop(_STAYS, ""):
                    marks[UPDATED] = "1"
                await access.snapshot_restored(disk.name, tag, access.identity(built), marks)
            await access.skip_ancestor(disk, built)
        if keep and PARTIAL in temporary.attributes:
            await partial_disks.put_aside(access, temporary.name, temporary.vdi)
        else:
            await access.delete(temporary.name)
    return True


def workspace(disk: ImageInfo) -> str:
    """Return the name of the temporary disk for a disk's updates."""
    return f"incoming-update-{disk.vdi}.raw"


async def is_same(access: Access, disk: ImageInfo, snapshot: ImageInfo) -> bool:
    """Return whether sizes and checksums show that a disk equals a snapshot."""
    now, then = await access.image(disk), await access.image(snapshot)
    try:
        async with aclosing(now.changes(then)) as changes:
            return now.size == then.size and await anext(changes, None) is None
    except (CorruptError, ObjectNotFoundError):
        return False  # Nobody can tell.


async def free_tag(access: Access, disk: ImageInfo, wanted: str) -> str:
    """Return a tag that the disk does not have: `wanted`, or that with a number."""
    taken = {each.tag for each in await access.snapshots(disk)}
    tags = (wanted, *(f"{wanted[:40]}-{number}" for number in range(2, len(taken) + 2)))
    return next(tag for tag in tags if tag not in taken)
