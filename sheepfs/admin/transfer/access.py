"""Cluster access and data movement for import, export, backup and restore.

Always holds: a change that vdis.py or snapshots.py can make is made by them.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeAlias

import trio

from sheepfs.admin.base import audit
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.base.text import note_lookalike
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.repair.map_survey import MapSurvey
from sheepfs.admin.transfer.disk_settings import DiskSettings
from sheepfs.admin.transfer.file_copy import CHUNK
from sheepfs.admin.transfer.verification import Unreadable, Verifier
from sheepfs.cluster.abandoned import resync
from sheepfs.cluster.birth import AS_USUAL, Birth
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.restored_maps import stored_objects
from sheepfs.core.backend import OpenVolume
from sheepfs.core.errors import (
    HeldElsewhereError,
    NoSpaceError,
    QuotaExceededError,
    SheepError,
    SnapshotNotFoundError,
    SnapshotProtectedError,
    UsageError,
    VdiExistsError,
    VdiNotFoundError,
)
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.names import (
    LOSS,
    MAX_NAME_BYTES,
    TEMPORARY,
    check_vdi_name,
    full_name,
    size_of,
    split_name,
    user_attributes,
)
from sheepfs.core.names import OWN_TAG as OWN_TAG
from sheepfs.core.names import with_suffix as with_suffix
from sheepfs.core.pools import copies_in
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.core.restore import is_restored
from sheepfs.metadata.trash_records import TRASH_KEEP_S
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime.callbacks import completion, read_bytes
from sheepfs.runtime.feedback import note
from sheepfs.volume.stored_image import Image
from sheepfs.volume.volume import Volume

IN_FLIGHT = 8
"""Chunks read ahead, and chunks being written."""
ORIGIN = "sheepfs.origin"
"""Attribute of a restored snapshot: identifies the original snapshot and its cluster.

On a VDI the same key is `sheepfs.cluster.birth.ORIGIN`, which its snapshots do not inherit.
"""
_RESTORED = "sheepfs.restored"
"""The id of that snapshot's VDI. In 0.1.0, clones and their snapshots inherit all attributes."""
_MIN_HOLE = 64 << 10
"""Shorter runs of zeros between data are written, to save a request."""
_ZEROS = bytes(CHUNK)


@dataclass(frozen=True, slots=True)
class ImageInfo:
    """A VDI (`tag` empty, `snapshot` 0) or one of its snapshots. Sizes in bytes."""

    name: str
    """The VDI's full name, `vm1.raw`."""
    tag: str
    vdi: int
    snapshot: int
    size: int
    copies: int
    allocated: int
    created: float
    attributes: Mapping[str, str] = field(default_factory=dict)
    family: int = 0
    parent: int = 0
    """The snapshot that a VDI last took, or was rolled to; for a snapshot, at its time."""
    pool: int = 0

    @property
    def is_restored(self) -> bool:
        """Whether it is a snapshot with the contents that its attribute `ORIGIN` names."""
        return self.attributes.get(_RESTORED) == str(self.vdi)

    def is_marked(self, attribute: str) -> bool:
        """Return whether a snapshot has a mark for deletion. Renaming it cancels the mark."""
        return attribute in self.attributes and self.attributes.get(OWN_TAG, self.tag) == self.tag

    def __str__(self) -> str:
        return f"{self.name}@{self.tag}" if self.tag else self.name


class Access:
    """The operations by names and tags, and the steps that only transfers need; for one command.

    Args:
        exact_names: `vm1` never means `vm1.raw`.
        deep: see `Verifier`.
    """

    exact_names = False

    def __init__(self, cluster: Cluster, *, exact_names: bool = False, deep: bool = True) -> None:
        self._verifier = Verifier(cluster.router, deep)
        self.exact_names = exact_names
        self._cluster = cluster
        self._client = Client.over(cluster)
        self._catalog = cluster.catalog
        self.cluster: str = cluster.router.map.cluster
        """Its unique id."""

    @property
    def connection(self) -> Cluster:
        """What it works through."""
        return self._cluster

    async def find(self, name: str, tag: str = "") -> ImageInfo:
        """Find by the name as given (`vm1` or `vm1.raw`). Raises VdiNotFoundError."""
        if tag and self.exact_names:
            return image_info(SnapshotInfo.of(await self._catalog.snapshots.get(name, tag)))
        if tag:
            return image_info(await snapshots.resolve(self._client, f"{name}@{tag}"))
        if not self.exact_names:
            return image_info(await vdis.resolve(self._client, name))
        try:
            return image_info(await vdis.get(self._client, name))
        except UsageError as error:  # Callers rely on this class, and on its exit status.
            raise VdiNotFoundError(str(error)) from error

    async def resolve(self, text: str) -> ImageInfo:
        """Find a VDI or a snapshot by any of its names. Raises VdiNotFoundError."""
        if self.exact_names or "@" in text:
            return await self.find(*split_name(text))
        return image_info(await snapshots.resolve_either(self._client, text))

    async def find_again(self, found: ImageInfo) -> ImageInfo:
        """Return a VDI as it is now, under whatever name. Raises VdiNotFoundError."""
        return image_info(await vdis.get(self._client, found.vdi))

    async def snapshots(self, found: ImageInfo) -> Sequence[ImageInfo]:
        """All snapshots of a VDI."""
        # `snapshots.list_all` goes through all VDIs, and a standby asks this for each of them.
        taken = await self._catalog.snapshots.of(found.vdi)
        return [image_info(SnapshotInfo.of(each)) for each in taken]

    async def _frozen(self, name: str, tag: str) -> SnapshotRecord:
        return (await self._catalog.snapshots.get(name, tag)).record

    async def image(self, found: ImageInfo) -> Image:
        """Open a snapshot, or a VDI's map as it was last flushed.

        If the VDI's last holder did not detach, its replicas are resynced first (I2).
        """
        router = self._cluster.router
        if found.tag:
            frozen = (await self._catalog.snapshots.get(found.name, found.tag, found.vdi)).record
            return self.image_of(frozen)
        _, record, _ = await self._catalog.vdis.find(found.vdi)
        compares = False
        if not record.clean and not await self._cluster.attachments.is_kept_in_order(record.id):
            try:
                await resync(self._cluster, record.id)
                _, record, _ = await self._catalog.vdis.find(found.vdi)
            except HeldElsewhereError:
                compares = True
        if is_restored(router.map.restore, record.layer):
            record, compares = await self._with_later_data(record), True
        reader = ObjectReader(router, record.id)
        reader.compares = compares
        return Image(reader, record.size, record.map, record.maps)

    def image_of(self, snapshot: SnapshotRecord) -> Image:
        """Open a snapshot whose record was just read."""
        reader = ObjectReader(self._cluster.router, snapshot.vdi)
        return Image(reader, snapshot.size, snapshot.map, snapshot.maps)

    async def _with_later_data(self, record: VdiRecord) -> VdiRecord:
        """Return a restored record with the map objects and the size that an attach would find."""
        router = self._cluster.router
        maps = record.maps | await stored_objects(router, record.map)
        survey = MapSurvey(router)
        size = await survey.size_for(await survey.read(record.map, maps), record.size)
        return replace(record, maps=maps, size=size)

    def flushed(self, volume: Volume) -> Image:
        """Open what the nodes have of a VDI that is attached here, and was just flushed."""
        record = volume.record
        reader = ObjectReader(self._cluster.router, record.id)
        return Image(reader, record.size, record.map, record.maps)

    async def unreadable(self, found: ImageInfo) -> Unreadable:
        """Return what cannot be read of a snapshot, or of a VDI as it was last flushed."""
        if found.tag:
            frozen = await self._frozen(found.name, found.tag)
            return await self._verifier.unreadable(str(found), frozen)
        _, record, _ = await self._catalog.vdis.find(found.vdi)
        return await self._verifier.unreadable(str(found), record)

    async def confirm_images(self) -> None:
        """Ask etcd once, so that the images opened so far need not ask each group for its epoch."""
        await self._cluster.router.refresh()

    def identity(self, found: ImageInfo) -> str:
        """Name a snapshot's contents across clusters: `cluster/vdi/snapshot` of the original."""
        if found.is_restored:
            return found.attributes[ORIGIN]
        return f"{self.cluster}/{found.vdi}/{found.snapshot}"

    async def snapshot_restored(
        self, name: str, tag: str, identity: str, more: Mapping[str, str] | None = None
    ) -> None:
        """Snapshot a VDI whose contents are those of another snapshot, and record which."""
        vdi = str((await self.find(name)).vdi)
        await self.snapshot(
            name, tag, {**(more or {}), ORIGIN: identity, _RESTORED: vdi, OWN_TAG: tag}
        )

    async def annotate(self, found: ImageInfo, attributes: Mapping[str, str]) -> None:
        """Add internal attributes to a snapshot, unless it is another by now, or has changed."""

        def edit(record: SnapshotRecord) -> SnapshotRecord:
            is_same = record.attributes.get(LOSS) == found.attributes.get(LOSS)
            if record.id != found.snapshot or not is_same:
                return record
            return replace(record, attributes={**record.attributes, **attributes})

        await self._catalog.snapshots.update(found.vdi, found.tag, edit)

    async def settings(self, found: ImageInfo) -> DiskSettings:
        """Return the current settings of a VDI, or of a snapshot's VDI."""
        try:
            return DiskSettings.of((await self._catalog.vdis.find(found.vdi))[1])
        except VdiNotFoundError:
            if not found.tag:
                raise
        return DiskSettings.of(await self._frozen(found.name, found.tag))

    async def apply(self, name: str, settings: DiskSettings) -> None:
        """Replace the settings of a VDI that no mount holds."""
        _, old, _ = await self._catalog.vdis.find((await self.find(name)).vdi)
        # Snapshots first: after a crash, only the VDI's old settings show that work is left.
        if (old.mode, old.uid, old.gid) != (settings.mode, settings.uid, settings.gid):
            by_root = settings.uid != old.uid  # Nobody else can have changed the owner.
            uid = settings.uid if by_root else None
            gid = settings.gid if settings.gid != old.gid else None
            await self._catalog.snapshots.restrict(old.id, settings.mode, uid, gid, by_root=by_root)
        await self._catalog.vdis.update(old.id, settings.applied_to)

    async def clone(self, source: ImageInfo, name: str, birth: Birth = AS_USUAL) -> None:
        """Make a VDI that begins as a VDI or a snapshot. Raises VdiExistsError."""
        origin = source.snapshot or source.vdi
        await snapshots.clone(self._client, origin, name, birth=birth, checks_image=False)

    async def create_relative(self, found: ImageInfo, name: str, birth: Birth = AS_USUAL) -> None:
        """Make an empty VDI in another's family, without reading that. Raises VdiExistsError."""
        await self._cluster.create_relative(found.vdi, name, birth)

    async def assign_writes(self, name: str, owner: ImageInfo) -> None:
        """Count what a new VDI will write as another's, whose cold policy it then follows."""
        layer = (await vdis.get(self._client, name)).record.layer
        await self._catalog.layers.assign(layer, owner.vdi)

    async def skip_ancestor(self, found: ImageInfo, ancestor: ImageInfo) -> None:
        """Keep a VDI's snapshots in their tree when the parent of some is about to be deleted."""
        for each in await self.snapshots(found):
            if each.parent == ancestor.snapshot:
                await self._catalog.snapshots.update(
                    each.vdi, each.tag, lambda record: replace(record, parent=ancestor.parent)
                )

    async def roll_to(self, found: ImageInfo, name: str, tag: str, keep_as: str = "") -> None:
        """Roll a VDI to a snapshot of another VDI of its family (`Cluster.rollback`)."""
        record = await self._frozen(name, tag)
        # Reclaim would not see that a VDI of another family uses its objects.
        if record.family != (await self.find_again(found)).family:
            raise UsageError(f"{name}@{tag} is not related to {found.name}")
        await self._cluster.rollback(found.vdi, record, keep_as)

    async def create(
        self,
        name: str,
        size: int,
        copies: int | None,
        birth: Birth = AS_USUAL,
        device_class: str | None = None,
    ) -> None:
        """Make an empty VDI. Raises VdiExistsError, UsageError."""
        await vdis.create(
            self._client, name, size, copies=copies, device_class=device_class, birth=birth
        )

    async def rename(self, old: str, new: str) -> None:
        """Rename. Raises VdiExistsError."""
        renamed = await vdis.rename(self._client, old, new, checks_image=False)

        def unmarked(record: VdiRecord) -> VdiRecord:
            kept = {key: text for key, text in record.attributes.items() if key != TEMPORARY}
            return replace(record, attributes=kept)

        with suppress(SheepError):  # The mark has no effect under another name.
            await self._catalog.vdis.update(renamed.id, unmarked)

    async def delete_snapshot(self, found: ImageInfo, keep_s: float = TRASH_KEEP_S) -> None:
        """Put a snapshot into the trash, unless it is protected or was renamed meanwhile."""
        with suppress(SnapshotNotFoundError, SnapshotProtectedError):
            await self._catalog.snapshots.delete(found.name, found.tag, keep_s, item=found.snapshot)
            self._cluster.snapshot_deleted(found.snapshot)

    async def delete(self, name: str) -> None:
        """Delete a VDI and all its snapshots at once: nothing goes to the trash."""
        found = await self.find(name)
        taken = await self.snapshots(found)
        with audit.unrecorded():
            await vdis.delete(self._client, found.vdi, keep_s=0, with_snapshots=True)
        for each in taken:
            self._cluster.snapshot_deleted(each.snapshot)

    @asynccontextmanager
    async def unlinked(self, name: str, volume: OpenVolume) -> AsyncIterator[None]:
        """Keep an open VDI deleted for the block, like an unlinked open file.

        If this process dies meanwhile, the VDI goes to the trash and expires there.
        """
        await volume.attach()
        with trio.CancelScope(shield=True):
            record = await self._catalog.vdis.delete(name, lives_on=True)
        self._cluster.names_changed()
        try:
            yield
        except BaseException:
            # With its name back, the caller can delete it without the trash.
            with trio.CancelScope(shield=True), suppress(SheepError):
                await self._catalog.vdis.bring_back(record.id)
            raise
        else:
            with trio.CancelScope(shield=True):
                await self._catalog.vdis.bring_back(record.id)
        finally:
            self._cluster.names_changed()

    async def names_in_use(self) -> list[str]:
        """Return the names of all VDIs."""
        return [each.name for each in await vdis.list_all(self._client)]

    async def snapshot(self, name: str, tag: str, attributes: Mapping[str, str]) -> None:
        """Make a snapshot, even of a VDI that this access has open and attached."""
        found = await self.find(name)
        wanted = {**user_attributes(found.attributes), **attributes}
        await snapshots.create(self._client, found.vdi, tag, birth=Birth(attributes=wanted))

    async def rollback(self, name: str, tag: str) -> None:
        """Roll a VDI that is not open back to a snapshot; nothing goes to the trash."""
        found = await self.find(name)
        await snapshots.rollback(self._client, found.vdi, tag, keep_s=0)

    @asynccontextmanager
    async def open(self, name: str) -> AsyncIterator[OpenVolume]:
        """Open a VDI; on exit close it (flush and detach), even when cancelled.

        The close is shielded because the caller may go on to delete the VDI or roll it back.
        """
        found = await self.find(name)
        self._cluster.names_changed()
        async with self._cluster.opened(found.vdi) as volume:
            if not isinstance(volume, Volume):
                raise UsageError(f"{name} is a snapshot")
            yield volume


def image_info(info: VdiInfo | SnapshotInfo) -> ImageInfo:
    """Describe a VDI or a snapshot as transfers do."""
    if isinstance(info, SnapshotInfo):
        which = info.vdi_name, info.tag, info.vdi_id, info.id
    else:
        which = info.name, "", info.id, 0
    record = info.record
    # A backup that is made during a move restores with the copies that were asked for.
    copies = copies_in(record.target_pool or record.pool)
    return ImageInfo(
        *which, record.size, copies, record.allocated, record.created, record.attributes,
        record.family, record.parent, record.pool,
    )  # fmt: skip


async def check_new(
    access: Access, name: str, *, frees_name: bool = False, is_full: bool = False
) -> str:
    """Return the full name for a VDI to be made.

    Args:
        frees_name: the caller will call `free_name`.
        is_full: the name needs no `.raw`.

    Raises:
        VdiExistsError: the name is taken.
        UsageError: the name is invalid.
    """
    name = name if access.exact_names or is_full else full_name(name)
    check_vdi_name(name)
    with suppress(VdiNotFoundError):
        found = await access.find(name)
        raise VdiExistsError(f"there is a disk {found.name!r} already")
    names = access.connection.catalog.names
    if not (frees_name and await names.id_of(name)):
        with suppress(VdiNotFoundError):  # Missing folders are made.
            await names.check_free(name)
    note_lookalike(name, await access.names_in_use())
    return name


async def free_name(access: Access, name: str) -> None:
    """Move the snapshots of a deleted VDI out of the way, if they keep a name."""
    if new := await access.connection.catalog.names.move_aside(name):
        note(f"the snapshots of the deleted {name} are now those of {new}")


def as_temporary(name: str) -> Birth:
    """Return the mark that keeps a new VDI out of backups and schedules until it is renamed."""
    return Birth(attributes={TEMPORARY: name.rpartition("/")[2]})


def incoming_name(name: str, token: str = "") -> str:
    """Return a temporary name for an incomplete VDI, recognizable if a crash leaves it behind."""
    token = token or secrets.token_hex(4)
    folder, slash, last = name.rpartition("/")
    marked = f"incoming-{token}-{last}"
    fits = size_of(marked) <= MAX_NAME_BYTES
    return folder + slash + (marked if fits else f"incoming-{token}.raw")


# -- data -----------------------------------------------------------------------------------


def chunks(start: int, end: int) -> Iterator[tuple[int, int]]:
    """Split the range [start, end) at object borders."""
    while start < end:
        stop = min(end, start - start % CHUNK + CHUNK)
        yield start, stop
        start = stop


def without_zeros(offset: int, data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the parts of a chunk, with their offsets, that are not zeros at 4 KiB granularity."""
    if data == _ZEROS[: len(data)]:
        return
    with memoryview(data) as view:
        for first, last in _data_runs(view):
            yield offset + first, data if last - first == len(data) else bytes(view[first:last])


def _data_runs(data: memoryview) -> Iterator[tuple[int, int]]:
    run_start = run_end = -1
    for start in range(0, len(data), BLOCK_SIZE):
        # Looking at one byte first settles nearly every block that holds data.
        if not data[start]:
            block = data[start : start + BLOCK_SIZE]
            if block == _ZEROS[: len(block)]:
                continue
        if run_start < 0:
            run_start = start
        elif start - run_end >= _MIN_HOLE:
            yield run_start, run_end
            run_start = start
        run_end = min(start + BLOCK_SIZE, len(data))
    if run_start >= 0:
        yield run_start, run_end


class VolumeWriter:
    """Writes to a volume, several chunks in flight; errors are raised by a later call.

    Args:
        most_bytes: in flight; at least one chunk.
    """

    def __init__(self, volume: OpenVolume, name: str, most_bytes: int = IN_FLIGHT * CHUNK) -> None:
        self._slot_bytes = most_bytes // IN_FLIGHT
        self._volume = volume
        self._name = name
        self._slots = trio.Semaphore(IN_FLIGHT)
        self._code = 0

    async def write(self, offset: int, data: bytes) -> None:
        """Start a write of up to 4 MiB. Raises SheepError if an earlier one failed."""
        slots = min(-(-len(data) // self._slot_bytes) or 1, IN_FLIGHT)
        await self._take(slots)
        self._volume.write(offset, data, partial(self._done, slots))

    async def _take(self, slots: int) -> None:
        """Take slots; none if this raises, so that a flush can follow."""
        taken = 0
        try:
            while taken < slots:
                await self._slots.acquire()
                taken += 1
            self._check()
        except BaseException:
            self._done(taken, 0)
            raise

    def _done(self, slots: int, code: int) -> None:
        self._code = self._code or code
        for _ in range(slots):
            self._slots.release()

    async def settle(self) -> None:
        """Wait until all writes are accepted. Raises SheepError if one failed."""
        await self._take(IN_FLIGHT)
        self._done(IN_FLIGHT, 0)

    async def flush(self) -> None:
        """Wait for all writes and make them durable. Raises SheepError."""
        await self.settle()
        await completion(self._volume.flush)

    def _check(self) -> None:
        if self._code == QuotaExceededError.errno:
            raise QuotaExceededError.of_write(self._name)
        if self._code:
            error = NoSpaceError if self._code == NoSpaceError.errno else SheepError
            raise error(f"{self._name} cannot be written: {os.strerror(self._code)}")


class OpenImage:
    """An attached volume as an export source: nobody else can change it meanwhile."""

    def __init__(self, volume: OpenVolume) -> None:
        self._volume = volume
        self.size = volume.size

    async def read(self, offset: int, length: int) -> bytes:
        """Read. Raises SheepError."""
        return await read_bytes(self._volume, offset, length)

    async def extents(self) -> AsyncGenerator[tuple[int, int]]:
        """Yield the ranges [start, end) that may hold data, in order."""
        end = 0
        # Check the size too: a volume that reports data at or past its end would loop forever.
        while end < self.size and (start := await self._volume.seek_data(end)) is not None:
            end = await self._volume.seek_hole(start)
            yield start, end


Readable: TypeAlias = Image | OpenImage
"""What can be exported."""
