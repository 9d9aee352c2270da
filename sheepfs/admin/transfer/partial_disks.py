"""Temporary disks that outlive an interrupted restore, so that the next attempt can resume.

Always holds:
- One is deleted and in use while it is filled. So it ends in the trash, and expires there.
- Only one with a checkpoint, its attribute `PARTIAL`, is kept after a failure.
- A disk that has got another name is never touched.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import trio

from sheepfs.admin.transfer import digests
from sheepfs.admin.transfer.access import Access, VolumeWriter
from sheepfs.cluster.attachments import LEASE_TTL_S
from sheepfs.cluster.holder_requests import delete_vdi
from sheepfs.core.errors import (
    HeldElsewhereError,
    NoSpaceError,
    SheepError,
    StillHeldError,
    VdiNotFoundError,
)
from sheepfs.core.names import PARTIAL
from sheepfs.core.records import VdiRecord
from sheepfs.metadata.store import NO_ANSWER, RETRY_S
from sheepfs.metadata.trash_records import PARTIAL_KEEP_S
from sheepfs.runtime.feedback import note
from sheepfs.runtime.units import format_duration
from sheepfs.volume.volume import Volume

HOPELESS = (NoSpaceError, *digests.UNREADABLE)
"""After these nothing is kept: guests need the room, or the next attempt would fail on it too."""
CLEAN_UP_S = 30.0
LOCK_WAIT_S = LEASE_TTL_S + 5.0
_POLL_S = 0.2


class PartialDisk:
    """An attached temporary disk.

    Attributes:
        checkpoint: the one that an earlier attempt has left; empty for a new disk.
    """

    def __init__(self, access: Access, name: str, volume: Volume) -> None:
        self.volume = volume
        self.place = f"{access.cluster}/{name}"
        self.checkpoint = volume.record.attributes.get(PARTIAL, "")
        self._access = access
        self._name = name
        self._writer = VolumeWriter(volume, name)

    async def resize(self, size: int, kept: int) -> None:
        """Set the size, and have zeros from the offset `kept` on."""
        if size != self.volume.size:
            await self.volume.resize(size)
        await self.punch(kept, size - kept)

    async def write(self, offset: int, data: bytes) -> None:
        """Start a write of up to 4 MiB."""
        await self._writer.write(offset, data)

    async def punch(self, offset: int, length: int) -> None:
        """Make a range zeros."""
        await self.volume.punch(offset, length)

    async def save(self, checkpoint: str) -> None:
        """Make earlier writes durable, then store a checkpoint. This waits for etcd."""
        await self._writer.flush()
        is_told = False
        while True:
            try:
                return await set_checkpoint(self._access, self.volume.record.id, checkpoint)
            except NO_ANSWER as error:
                if not is_told:
                    note(f"the restore waits for etcd: {error}")
                is_told = True
            await trio.sleep(RETRY_S)

    async def scan(self) -> dict[int, int]:
        """Return the digest of each page, from the nodes' checksums."""
        await self._writer.flush()
        return await digests.scan(self._access.flushed(self.volume))

    async def tables(self, page: int) -> dict[int, bytes]:
        """Return the checksums of a page's blocks, by object."""
        await self._writer.flush()
        return await digests.tables_of(self._access.flushed(self.volume), page)

    async def link(self) -> None:
        """Make all writes durable, and give it its temporary name back."""
        await self._writer.flush()
        cluster = self._access.connection
        # Its folder has looked empty all the while.
        await cluster.catalog.entries.make_way(self._name, os.getuid(), os.getgid())
        await cluster.catalog.vdis.bring_back(self.volume.record.id, by_user=False)
        cluster.names_changed()


async def set_checkpoint(access: Access, vdi: int, checkpoint: str) -> None:
    """Store a disk's checkpoint; an empty one is removed."""

    def edit(record: VdiRecord) -> VdiRecord:
        others = {name: text for name, text in record.attributes.items() if name != PARTIAL}
        return replace(record, attributes=others | {PARTIAL: checkpoint} if checkpoint else others)

    await access.connection.catalog.vdis.update(vdi, edit)


@asynccontextmanager
async def building(
    access: Access, name: str, make: Callable[[], Awaitable[None]], fits: Callable[[str], bool]
) -> AsyncIterator[PartialDisk]:
    """Yield the temporary disk of a name, which the block fills and links.

    The caller has called `wait_until_free`.

    Args:
        make: creates it.
        fits: whether one with this checkpoint can be resumed. Others are deleted.
    """
    cluster, vdi = access.connection, await _left_over(access, name, fits)
    if is_new := not vdi:
        await make()
        vdi = (await access.find(name)).vdi
    try:
        async with cluster.opened(vdi, again=True) as volume:
            if not isinstance(volume, Volume) or volume.handles > 1:
                raise HeldElsewhereError(f"another restore is writing {name}")
            await volume.attach()  # This takes it out of the trash.
            if is_new:
                await cluster.catalog.vdis.delete(name, lives_on=True, vdi=vdi)
            elif vdi not in await _unlinked(access, name):
                raise HeldElsewhereError(f"{name} was taken out of the trash meanwhile")
            cluster.names_changed()
            yield PartialDisk(access, name, volume)
    except BaseException as error:
        with trio.move_on_after(CLEAN_UP_S, shield=True), suppress(SheepError):
            if await put_aside(access, name, vdi, keep=not isinstance(error, HOPELESS)):
                error.add_note(
                    f"repeat the restore to resume it: {name} stays in the trash for"
                    f" {format_duration(PARTIAL_KEEP_S)}"
                )
        raise


async def wait_until_free(access: Access, name: str) -> None:
    """Outwait the locks of a killed attempt. Raises HeldElsewhereError if one is alive."""
    cluster = access.connection
    give_up = trio.current_time() + LOCK_WAIT_S
    named = await cluster.catalog.names.id_of(name)
    for vdi in [named] if named else await _unlinked(access, name):
        if not await cluster.attachments.is_kept_in_order(vdi):
            continue
        owner = await cluster.catalog.claims.last_owner(vdi)
        note(f"waiting for the lock of {owner} on {name} to expire")
        while await cluster.attachments.is_kept_in_order(vdi):
            if trio.current_time() >= give_up:
                raise HeldElsewhereError(f"another restore, {owner}, is writing {name}", owner)
            await trio.sleep(_POLL_S)


async def put_aside(access: Access, name: str, vdi: int, *, keep: bool = True) -> bool:
    """Delete a temporary disk; return whether it stays in the trash, for its checkpoint."""
    catalog = access.connection.catalog
    if await catalog.names.id_of(name) == vdi:
        for each in await catalog.snapshots.of(vdi):
            await catalog.snapshots.delete(name, each.tag, keep_s=0)
        await delete_vdi(catalog, name, PARTIAL_KEEP_S, vdi=vdi)
        access.connection.names_changed()
    await catalog.vdis.bury(vdi)
    found = await catalog.trash.find(vdi)
    if found is None or found[0] != name:
        return False
    if keep and PARTIAL in found[2].attributes:
        return True
    with suppress(StillHeldError):  # Somebody reads it. It expires once that has ended.
        await catalog.trash.purge(vdi)
    return False


async def _unlinked(access: Access, name: str) -> list[int]:
    deleted = await access.connection.catalog.vdis.deleted()
    return [record.id for former, record in deleted if former == name]


async def checkpoints(access: Access, name: str) -> dict[int, str]:
    """Return those of the deleted temporary disks of a name, by id."""
    cluster, found = access.connection, {}
    # In this order, since a mount may be moving one to the trash.
    for vdi in (*await _unlinked(access, name), *await cluster.catalog.trash.vdis_named(name)):
        with suppress(VdiNotFoundError):
            _, record = await cluster.attachments.read_record(vdi)
            found[vdi] = record.attributes.get(PARTIAL, "")
    return found


async def _left_over(access: Access, name: str, fits: Callable[[str], bool]) -> int:
    """Return the id of the disk to resume, or 0."""
    if named := await access.connection.catalog.names.id_of(name):
        await put_aside(access, name, named)
    found = await checkpoints(access, name)
    chosen = max((vdi for vdi, text in found.items() if fits(text)), default=0)
    for vdi in sorted(found.keys() - {chosen}):
        with suppress(VdiNotFoundError, HeldElsewhereError):
            await put_aside(access, name, vdi, keep=False)
    return chosen
