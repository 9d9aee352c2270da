"""Restoring all disks of a VM, and its saved definition, from one complete backup.

Always holds:
- Every name is checked before the first disk is written.
- The state disk comes last, and replaced disks are marked until then (`unfinished`). So `vm define`
  never takes a half-restored VM for ready.
- A restore that is repeated resumes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial

import trio

from sheepfs.api import vdis
from sheepfs.api.backups import restoring
from sheepfs.api.backups.fetch_cache import FetchCache
from sheepfs.api.backups.lineage import holds
from sheepfs.api.backups.points import Point
from sheepfs.api.backups.random_access import PointReader
from sheepfs.api.backups.repository import Repository
from sheepfs.api.backups.store import DamagedError
from sheepfs.api.client import Client
from sheepfs.api.hypervisor import vm_archive
from sheepfs.api.hypervisor.vm_archive import Archive, ArchiveError
from sheepfs.api.names import is_temporary
from sheepfs.api.open_vdi import open_vdi
from sheepfs.api.records import VdiInfo
from sheepfs.api.schedules import discovery, state_disks, unfinished
from sheepfs.api.text import command, moment, some_of
from sheepfs.api.transfer.access import Access, ImageInfo, check_new
from sheepfs.api.transfer.switching import is_same
from sheepfs.api.vms import defining, proxmox_host, saved
from sheepfs.api.vms.copies import Copy
from sheepfs.api.vms.proxmox_config import are_different_guests
from sheepfs.api.vms.saved import VmBackup
from sheepfs.core.errors import (
    CorruptError,
    HeldElsewhereError,
    ObjectNotFoundError,
    UsageError,
    VdiExistsError,
    VdiNotFoundError,
)
from sheepfs.feedback import note
from sheepfs.metadata.vm_sets import proxmox_vm
from sheepfs.tasks import plain_errors
from sheepfs.units import format_size

_FETCH_S = 300.0


@dataclass(frozen=True, slots=True)
class RestoredVm:
    """Outcome of a restore."""

    name: str
    backup: VmBackup
    disks: tuple[str, ...]
    """Their names in this cluster."""
    data: int
    """Bytes that were written to them."""
    warnings: tuple[str, ...]
    define_command: str
    """What registers the VM on a host; empty if the backup has no definition."""

    def __str__(self) -> str:
        copy = f" as {self.name}" if self.name != self.backup.name else ""
        return (
            f"Restored {self.backup.name} of {moment(self.backup.created)}{copy}:"
            f" {some_of(self.disks)} ({format_size(self.data)} of data)"
        )


async def restore(
    client: Client,
    repository: Repository,
    vm: str,
    *,
    at: str | None = None,
    name: str | None = None,
    overwrite: bool = False,
) -> RestoredVm:
    """Restore a VM's newest complete backup. `defining.define` then registers it on a host.

    Args:
        vm: its name, its UUID, or the id of one of its backups.
        at: a time as people type it: take the newest backup up to then.
        name: make an independent copy with this name or VMID.
        overwrite: replace existing disks. A snapshot of each keeps its changes.

    Raises:
        VdiExistsError, HeldElsewhereError: a name is taken, or a disk is in use.
        VdiNotFoundError: there is no such backup.
    """
    vdis.check_text(vm=vm, at=at or "", name=name or "")
    if name is not None and overwrite:
        raise UsageError("a copy never replaces disks: give either --name or --overwrite")
    found, backup = await saved.choose(repository, vm, at)
    warnings = list(backup.uncovered)
    if found.incomplete and backup is found.backups[-1]:
        warnings.append(f"{found.incomplete}, so {found.setback}")
    for warning in warnings:
        note(warning)
    try:
        points = [await repository.point(point) for point in backup.disks.values()]
        state = await repository.point(backup.state) if backup.state else None
        archive = await _archive_in(repository, state, backup) if state else None
        async with client.connected() as client, client.connect() as cluster:
            run = _Run(client, Access(cluster, exact_names=True), repository, points, warnings)
            if name is None or name == backup.name:
                await run.check_vmid(backup, archive)
                options = await run.in_place(backup, state, overwrite)
            else:
                await run.as_copy(Copy(backup.name, name, points, archive), state)
                options = ""
    except (DamagedError, ArchiveError) as error:
        raise DamagedError(
            f"{error}. Choose an older backup with --at, or restore single disks with sheepctl"
            " backup restore"
        ) from error
    name = name or backup.name
    # A Proxmox guest has a UUID only if its VMID alone does not identify it.
    needs_uuid = archive and not archive.uuid and backup.uuid and name == backup.name
    which = backup.uuid if needs_uuid else name
    then = command(f"sheepctl vm define{options}", which) if archive else ""
    return RestoredVm(name, backup, tuple(run.done), run.data, tuple(warnings), then)


async def _archive_in(repository: Repository, state: Point, backup: VmBackup) -> Archive:
    archive = Archive.decode(await _read(repository, state, vm_archive.MAX_BYTES))
    if (archive.uuid or archive.name) not in (backup.uuid, backup.name):
        raise ArchiveError(f"the saved definition is that of another VM, {archive.name}")
    return archive


async def _read(repository: Repository, point: Point, length: int) -> bytes:
    """Return a point's first bytes."""
    with plain_errors():
        async with trio.open_nursery() as nursery:
            cache = FetchCache(nursery, vm_archive.MAX_BYTES, _FETCH_S)
            data = await PointReader(repository, cache, point).read(0, length)
            nursery.cancel_scope.cancel()
    return bytes(data)


class _Run:
    """Writes one VM's disks.

    Attributes:
        done: the names of the disks that are restored.
        data: the bytes that were written to them.
    """

    def __init__(
        self,
        client: Client,
        access: Access,
        repository: Repository,
        points: Sequence[Point],
        warnings: list[str],
    ) -> None:
        self.done: list[str] = []
        self.data = 0
        self._client = client
        self._access = access
        self._repository = repository
        self._points = points
        self._warnings = warnings

    async def _state_disk(self, vm_key: str) -> VdiInfo | None:
        with suppress(VdiNotFoundError):
            return await vdis.get(self._client, state_disks.name_of(vm_key))
        return None

    async def _present_archive(self, vm_key: str) -> Archive | None:
        state = await self._state_disk(vm_key)
        with suppress(ArchiveError, CorruptError, ObjectNotFoundError):  # A restore repairs that.
            return await state_disks.read(self._client, state) if state else None
        return None

    async def check_vmid(self, backup: VmBackup, archive: Archive | None) -> None:
        """Refuse to restore over a later Proxmox guest that has taken the VMID."""
        present = await self._present_archive(backup.uuid or backup.name)
        if archive and present and are_different_guests(archive.definition, present.definition):
            names = (disk.name for disk in await vdis.list_all(self._client))
            own = {name for name in names if proxmox_vm(name) == backup.name}
            wanted = {point.name: point for point in self._points}
            if own - wanted.keys() or await self._changed(await self._existing(wanted), wanted, {}):
                raise VdiExistsError(f"{backup.name} is now another VM: restore a copy with --name")

    async def in_place(self, backup: VmBackup, state: Point | None, overwrite: bool) -> str:
        """Restore under the backup's names. Return the options that `vm define` then needs."""
        wanted = {point.name: point for point in self._points}
        existing = await self._existing(wanted)
        if overwrite:
            await self._check_owners(existing, backup)
            for disk in existing.values():
                await self._check_unused(disk)
        elif taken := await self._changed(existing, wanted, {}):
            raise VdiExistsError(
                f"the cluster already has {some_of(taken)}. Give --name to restore a copy beside"
                " the VM, or --overwrite to replace its disks"
            )
        if state:
            await state_disks.prepare_folder(self._client)
        ids = [disk.vdi for disk in existing.values()]
        # If the disks were deleted, only their state disk can show that the restore is unfinished.
        old_state = await self._state_disk(backup.uuid or backup.name)
        states = [old_state.id] if old_state else []
        await unfinished.mark(self._client, ids + states if overwrite else states, is_set=True)
        try:
            for name, point in wanted.items():
                await self._restore(point, name, replaces=overwrite and name in existing)
            options = await self._restore_state(state, backup) if state else ""
            await unfinished.mark(self._client, ids + states, is_set=False)
        except BaseException:
            note(
                "the restore is unfinished: repeat this command before you start the VM. To be sure"
                f" of the same backup, give {backup.id} in place of the VM's name"
            )
            raise
        return options

    async def _restore_state(self, state: Point, backup: VmBackup) -> str:
        name = state_disks.name_of(backup.uuid or backup.name)
        old = (await self._existing({name: state})).get(name)
        if old is None:
            await restoring.restore(self._client, self._repository, state, name)
            return ""
        if not await self._is_as_restored(old, state, b""):
            # Even without `overwrite`: it only mirrors a host's files, and a snapshot keeps it.
            await restoring.update(self._client, self._repository, state, name, overwrite=True)
        # A host may still have the VM. A scheduled run would then save that host's state over the
        # restored one, so `vm define` must read the snapshot.
        tag = (await self._snapshots_of(old, state))[-1].tag
        return command(" --overwrite --snapshot", tag)

    async def as_copy(self, copy: Copy, state: Point | None) -> None:
        """Restore under new names, and give the copy a definition of its own."""
        wanted = {copy.names[point.name]: point for point in self._points}
        headers = await copy.headers(partial(_read, self._repository))
        existing = await self._existing(wanted)
        taken = await self._changed(existing, wanted, headers)
        if taken := taken or await self._namesakes(copy, is_resumed=bool(existing)):
            raise VdiExistsError(f"{copy.name} is taken by {some_of(taken)}: choose another name")
        if state:
            await state_disks.prepare_folder(self._client)
        for name, point in wanted.items():
            if name in existing:
                self.done.append(name)
            else:
                await self._restore(point, name)
            if name in headers:
                async with open_vdi(self._client, name, writable=True) as opened:
                    await opened.write(0, headers[name])
        if state:
            ids = {name: (await self._access.find(name)).vdi for name in wanted}
            archive, left_out = copy.archive(self._access.cluster, ids)
            await state_disks.write(self._client, copy.key, archive.encode(), state.copies)
            for what in left_out:
                self._warnings.append(f"the copy is without {what}, which the original uses")
                note(self._warnings[-1])

    async def _namesakes(self, copy: Copy, is_resumed: bool) -> list[str]:
        """Return the signs of another VM with the copy's name."""
        disks = await vdis.list_all(self._client)
        if not copy.is_proxmox:
            # An earlier copy of this name has the same UUID, even if it was renamed since.
            earlier = await self._present_archive(copy.key)
            ids = {disk.id for disk in earlier.disks.values()} if earlier else set()
            if kept := {d.name for d in disks if d.id in ids}.difference(copy.names.values()):
                return [f"an earlier copy, which has {min(kept)}"]
            states = await defining.states_named(self._client, disks, copy.name)
            return ["another VM" for each in states if each.name != state_disks.name_of(copy.key)]
        names = {disk.name for disk in disks if not is_temporary(disk.name, disk.record)}
        signs = [name for name in names - {*copy.names.values()} if proxmox_vm(name) == copy.name]
        if not is_resumed:
            signs += map(str, await trio.to_thread.run_sync(proxmox_host.configurations, copy.name))
        return signs

    async def _restore(self, point: Point, name: str, replaces: bool = False) -> None:
        work = partial(restoring.update, overwrite=True) if replaces else restoring.restore
        self.data += (await work(self._client, self._repository, point, name)).data
        self.done.append(name)

    async def _existing(self, wanted: Mapping[str, Point]) -> dict[str, ImageInfo]:
        """Return the disks with these names. Raises UsageError if a name cannot be a disk's."""
        existing = {}
        for name in wanted:
            with suppress(VdiNotFoundError):
                existing[name] = await self._access.find(name)
            if name not in existing:
                await check_new(self._access, name, frees_name=True)
        return existing

    async def _check_owners(self, existing: Mapping[str, ImageInfo], backup: VmBackup) -> None:
        """Refuse to replace a disk that is now another VM's own."""
        for vm in await discovery.find_vms(self._client):
            is_same_vm = (
                vm.uuid == backup.uuid if vm.uuid and backup.uuid else vm.name == backup.name
            )
            for disk in () if is_same_vm else vm.disks:
                if disk.name in existing and disk.id not in vm.shared:
                    raise VdiExistsError(
                        f"{disk.name} now belongs to the VM {vm.name} ({vm.key}): rename that disk,"
                        " or restore a copy with --name"
                    )

    async def _check_unused(self, disk: ImageInfo) -> None:
        try:
            await self._access.connection.catalog.claims.check_not_open(disk.name, disk.vdi)
            async with self._access.open(disk.name) as volume:
                await volume.attach()
        except HeldElsewhereError as error:
            error.add_note("nothing was changed. Stop the VM, or restore a copy with --name")
            raise

    async def _changed(
        self,
        existing: Mapping[str, ImageInfo],
        wanted: Mapping[str, Point],
        headers: Mapping[str, bytes],
    ) -> list[str]:
        """Return the names of the disks that are not as an earlier attempt has left them."""
        return [
            name
            for name, disk in existing.items()
            if not await self._is_as_restored(disk, wanted[name], headers.get(name, b""))
        ]

    async def _snapshots_of(self, disk: ImageInfo, point: Point) -> list[ImageInfo]:
        """Return a disk's snapshots that hold a point, oldest first."""
        taken = sorted(await self._access.snapshots(disk), key=lambda each: each.snapshot)
        return [each for each in taken if await holds(self._access, each, point)]

    async def _is_as_restored(self, disk: ImageInfo, point: Point, header: bytes) -> bool:
        """Return whether a disk holds a point, perhaps with `header` as its first bytes."""
        access, taken = self._access, await self._snapshots_of(disk, point)
        # Under another name, a disk that took the snapshot itself is the renamed original.
        if not taken or (disk.name != point.name and not taken[0].is_restored):
            return False
        if await is_same(access, disk, taken[-1]):
            return not await access.unreadable(disk)
        now, then = await access.image(disk), await access.image(taken[-1])
        if not header or now.size != then.size or await now.read(0, len(header)) != header:
            return False
        async with aclosing(now.changes(then)) as changes:
            return not [change async for change in changes if change.end > len(header)]
