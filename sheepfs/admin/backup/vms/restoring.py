"""Restoring all disks of a VM, and its saved definition, from one complete backup.

Always holds:
- Every name is checked before the first disk is written.
- A disk that equals its point is left alone, and one that another VM reads is never changed.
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

from sheepfs.admin.backup.schedules import state_disks, unfinished
from sheepfs.admin.backup.targets import restoring
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.random_access import first_bytes
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.backup.vms import (
    census,
    comparing,
    defining,
    overlays,
    proxmox_host,
    saved,
    state_lookup,
)
from sheepfs.admin.backup.vms.bystanders import Bystanders, Changes
from sheepfs.admin.backup.vms.census import Census
from sheepfs.admin.backup.vms.copies import Copy, sources_in
from sheepfs.admin.backup.vms.proxmox_config import are_different_guests
from sheepfs.admin.backup.vms.saved import VmBackup
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import is_temporary
from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.base.text import command, moment, some_of
from sheepfs.admin.disks import vdis
from sheepfs.admin.disks.open_vdi import open_vdi
from sheepfs.admin.hypervisor import vm_archive
from sheepfs.admin.hypervisor.vm_archive import Archive, ArchiveError
from sheepfs.admin.transfer.access import Access, ImageInfo, check_new
from sheepfs.admin.transfer.switching import is_same
from sheepfs.core.errors import (
    CorruptError,
    HeldElsewhereError,
    ObjectNotFoundError,
    UsageError,
    VdiExistsError,
    VdiNotFoundError,
)
from sheepfs.core.names import folder_of
from sheepfs.metadata.vm_sets import proxmox_vm
from sheepfs.runtime.feedback import note
from sheepfs.runtime.units import format_size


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
    unchanged: tuple[str, ...] = ()
    """Those of `disks` that already equalled the backup, and were left alone."""
    excluded: tuple[str, ...] = ()
    """What the administrator has left out of the backup on purpose."""

    def __str__(self) -> str:
        copy = f" as {self.name}" if self.name != self.backup.name else ""
        text = (
            f"Restored {self.backup.name} of {moment(self.backup.created)}{copy}:"
            f" {some_of(self.disks)} ({format_size(self.data)} of data)"
        )
        if self.unchanged:
            text += f". Already as in the backup: {some_of(self.unchanged)}"
        if self.excluded:
            text += f". Excluded on purpose: {'; '.join(self.excluded)}"
        return text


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
        VdiExistsError, HeldElsewhereError: a name is taken, another VM uses a disk that would
            change, or the VM runs.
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
        for warning in _unused_disks(backup, archive, points):
            warnings.append(warning)
            note(warning)
        async with client.connected() as client, client.connect() as cluster:
            run = _Run(client, Access(cluster, exact_names=True), repository, points, warnings)
            if name is None or name == backup.name:
                options = await run.in_place(backup, state, archive, overwrite)
                key = backup.uuid or backup.name
            else:
                copy = Copy(backup.name, name, points, archive)
                await run.as_copy(copy, state, archive)
                options, key = "", copy.key
            name = name or backup.name
            then = await _define_command(client, name, key, options) if archive else ""
    except (DamagedError, ArchiveError) as error:
        raise DamagedError(
            f"{error}. Choose an older backup with --at, or restore single disks with sheepctl"
            " backup restore"
        ) from error
    done, unchanged = tuple(run.done), tuple(run.unchanged)
    return RestoredVm(
        name, backup, done, run.data, tuple(warnings), then, unchanged, backup.excluded
    )


async def _define_command(client: Client, name: str, key: str, options: str) -> str:
    """Name the VM by its UUID if its name could mean another."""
    states = await state_lookup.named(client, await vdis.list_all(client), name)
    is_plain = [state_disks.key_of(state.name) for state in states] == [key]
    return command(f"sheepctl vm define{options}", name if is_plain else key)


async def _archive_in(repository: Repository, state: Point, backup: VmBackup) -> Archive:
    archive = Archive.decode(await first_bytes(repository, state, vm_archive.MAX_BYTES))
    if (archive.uuid or archive.name) not in (backup.uuid, backup.name):
        raise ArchiveError(f"the saved definition is that of another VM, {archive.name}")
    return archive


def _unused_disks(backup: VmBackup, archive: Archive | None, points: Sequence[Point]) -> list[str]:
    """Return a warning for each disk of a backup that its earlier definition does not use."""
    if archive is None or backup.has_current_state:
        return []
    used = sources_in(archive, points).values()
    return [
        f"the definition is older than {name}, and does not use it: edit the VM before you start it"
        for name in state_disks.not_in(archive, backup.disks.keys() - used)
    ]


def _media_of(archive: Archive | None) -> set[str]:
    """Return the names of a saved domain's CD images and kernels."""
    return {disk.name for disk in archive.media.values()} if archive else set()


class _Run:
    """Writes one VM's disks.

    Attributes:
        done: the names of the disks that are restored.
        unchanged: those of them that equalled their points.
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
        self.unchanged: list[str] = []
        self.data = 0
        self._client = client
        self._access = access
        self._repository = repository
        self._points = points
        self._warnings = warnings

    def _warn(self, *warnings: str) -> None:
        for warning in warnings:
            self._warnings.append(warning)
            note(warning)

    async def _state_disk(self, vm_key: str) -> VdiInfo | None:
        with suppress(VdiNotFoundError):
            return await vdis.get(self._client, state_disks.name_of(vm_key))
        return None

    async def _present_archive(self, vm_key: str) -> Archive | None:
        state = await self._state_disk(vm_key)
        with suppress(ArchiveError, CorruptError, ObjectNotFoundError):  # A restore repairs that.
            return await state_disks.read(self._client, state) if state else None
        return None

    async def in_place(
        self, backup: VmBackup, state: Point | None, archive: Archive | None, overwrite: bool
    ) -> str:
        """Restore under the backup's names. Return the options that `vm define` then needs."""
        wanted = {point.name: point for point in self._points}
        existing = await self._existing(wanted)
        for name, disk in existing.items():
            if await comparing.equals(self._access, self._repository, disk, wanted[name]):
                self.unchanged.append(name)
        replaced = {name: disk for name, disk in existing.items() if name not in self.unchanged}
        vms = Census.of(await census.search(self._client), backup.name, backup.uuid, archive)
        # An installer's image that was updated since must not stop the restore of each VM.
        for name in _media_of(archive).intersection(replaced):
            if vms.users_of(replaced[name].vdi):
                self._warn(f"{name} differs from this backup, and stays so: other VMs use it too")
                del replaced[name], existing[name], wanted[name]
        self._points = list(wanted.values())
        await self._check_vmid(backup, archive, vms, bool(replaced))
        changes = Changes(
            wanted,
            replaced=list(replaced),
            created=[name for name in wanted if name not in existing],
            taken_over=self._taken_over(existing, backup, archive, vms),
            shared=backup.shared,
        )
        warnings = await self._check_bystanders(vms, changes, archive)
        if replaced and not overwrite:
            raise VdiExistsError(
                f"the cluster already has {some_of(replaced)}. Give --name to restore a copy beside"
                " the VM, or --overwrite to replace its disks"
            )
        self._check_stopped(vms)
        for disk in replaced.values():
            await self._check_unused(disk)
        self._warn(*warnings, *vms.doubts(), *await self._unflushed(existing))
        self._warn(*await self._lacking_files(backup, archive))
        if state:
            await state_disks.prepare_folder(self._client)
        try:
            return await self._write(backup, state, replaced, vms)
        except BaseException:
            note(
                "the restore is unfinished: repeat this command before you start the VM. To be sure"
                f" of the same backup, give {backup.id} in place of the VM's name"
            )
            raise

    async def _write(
        self, backup: VmBackup, state: Point | None, replaced: Mapping[str, ImageInfo], vms: Census
    ) -> str:
        # If the disks were deleted, only their state disk can show that the restore is unfinished.
        old_state = await self._state_disk(backup.uuid or backup.name)
        marked = [disk.vdi for disk in replaced.values()] + ([old_state.id] if old_state else [])
        await unfinished.mark(self._client, marked, is_set=True)
        kept = []
        for point in self._points:
            if point.name not in self.unchanged:
                await self._restore(point, point.name, replaces=point.name in replaced)
                continue
            self.done.append(point.name)
            kept.append(disk := await vdis.get(self._client, point.name))
            if unfinished.among([disk]) and not vms.users_of(disk.id):
                # An earlier attempt has replaced it, and may have been killed before it cleared up.
                await restoring.settle(self._client, disk.name)
                marked.append(disk.id)
        options = ""
        if state:
            snapshot = await self._restore_state(state, backup)
            await defining.vouch_for(self._access, snapshot, kept)
            # A host may still have the VM. A scheduled run would then save that host's state over
            # the restored one, so `vm define` must read the snapshot.
            if old_state or vms.is_defined():
                options = command(" --overwrite --snapshot", snapshot.tag)
        await unfinished.mark(self._client, marked, is_set=False)
        return options

    async def _restore_state(self, state: Point, backup: VmBackup) -> ImageInfo:
        """Restore the state disk, and return its snapshot that holds the point."""
        name = state_disks.name_of(backup.uuid or backup.name)
        old = (await self._existing({name: state})).get(name)
        if old is None:
            await restoring.restore(self._client, self._repository, state, name)
        elif not await self._is_as_restored(old, state, b""):
            # Even without `overwrite`: it only mirrors a host's files, and a snapshot keeps it.
            await restoring.update(self._client, self._repository, state, name, overwrite=True)
        disk = await self._access.find(name)
        return (await comparing.snapshots_of(self._access, disk, state))[-1]

    async def _check_vmid(
        self, backup: VmBackup, archive: Archive | None, vms: Census, replaces: bool
    ) -> None:
        """Refuse to restore over a later Proxmox guest that has taken the VMID."""
        if archive is None or archive.uuid:
            return
        wanted = {point.name for point in self._points}
        folders = set(map(folder_of, wanted))
        keys = {backup.uuid or backup.name}
        # A guest in other folders is one of another Proxmox cluster.
        keys.update(
            vm.key
            for vm in vms.found.vms
            if vm.name == backup.name and any(folder_of(each.name) in folders for each in vm.disks)
        )
        names = (disk.name for disk in await vdis.list_all(self._client))
        has_more_disks = any(proxmox_vm(name) == backup.name for name in set(names) - wanted)
        for key in sorted(keys) if replaces or has_more_disks else ():
            present = await self._present_archive(key)
            if present and are_different_guests(archive.definition, present.definition):
                raise VdiExistsError(f"{backup.name} is now another VM: restore a copy with --name")

    def _taken_over(
        self,
        existing: Mapping[str, ImageInfo],
        backup: VmBackup,
        archive: Archive | None,
        vms: Census,
    ) -> list[str]:
        """Return `Changes.taken_over`, such as a disk that has become a backing file since."""
        if archive is None:
            return []
        sources = sources_in(archive, self._points)
        written = {sources.get(source) for source in census.written_sources(archive)}
        return [
            name
            for name in self.unchanged
            if name in written and name not in backup.shared
            if not vms.is_written_by_own(existing[name].vdi)
        ]

    async def _check_bystanders(
        self, vms: Census, changes: Changes, archive: Archive | None
    ) -> list[str]:
        disks = await vdis.list_all(self._client)
        return await Bystanders(self._access, self._repository, vms, disks, changes).check(archive)

    def _check_stopped(self, vms: Census) -> None:
        """Refuse even if the VM uses none of the backup's disks: they would make a twin of it."""
        if hosts := vms.running_on():
            raise HeldElsewhereError(
                f"{min(hosts.values())}. Nothing was changed: stop the VM, or restore a copy with"
                " --name"
            )

    async def _unflushed(self, existing: Mapping[str, ImageInfo]) -> list[str]:
        """Return a warning for each disk that was found equal, but may be changing."""
        claims = self._access.connection.catalog.claims
        return [
            f"{name} equalled the backup at its last flush, but is open for writing on"
            f" {opener.owner}"
            for name in self.unchanged
            for opener in await claims.openers(existing[name].vdi)
            if opener.writable
        ]

    async def _lacking_files(self, backup: VmBackup, archive: Archive | None) -> list[str]:
        """Return a warning for each of the cluster's files that the definition needs in vain."""
        if archive is None:
            return []
        disks = await vdis.list_all(self._client)
        present = {disk.name for disk in disks}
        needed = {source: disk.name for source, disk in archive.disks.items()}
        # Release 0.6 did not count CD images among a VM's disks.
        mounts = overlays.known_mounts(disks, archive)
        media = {source: overlays.name_in(mounts, source) for source in census.cd_sources(archive)}
        media |= {source: disk.name for source, disk in archive.media.items()}
        restored = sources_in(archive, self._points)
        told = " ".join((*backup.uncovered, *backup.excluded))
        warnings = []
        for source, name in (media | needed).items():
            if not name or source in restored or name in backup.disks:
                continue
            lacks = f"the definition needs {name}, which this backup lacks"
            if name not in present:
                remedy = command("sheepctl backup restore", self._repository.name, name)
                warnings.append(f"{lacks}. If the target has that disk: {remedy}")
            elif source not in media and name not in told:
                warnings.append(f"{lacks}. The cluster's disk of that name stays as it is")
        return warnings

    async def as_copy(self, copy: Copy, state: Point | None, original: Archive | None) -> None:
        """Restore under new names, and give the copy a definition of its own."""
        wanted = {copy.names[point.name]: point for point in self._points}
        headers = await copy.headers(partial(first_bytes, self._repository))
        existing = await self._existing(wanted)
        # A CD image or a template is restored only if it is missing.
        for name in copy.shared.intersection(existing):
            del existing[name], wanted[name]
        taken = await self._changed(existing, wanted, headers)
        if taken := taken or await self._namesakes(copy, is_resumed=bool(existing)):
            raise VdiExistsError(f"{copy.name} is taken by {some_of(taken)}: choose another name")
        uuid = "" if copy.key == copy.name else copy.key
        vms = Census.of(await census.search(self._client), copy.name, uuid, None)
        changes = Changes(wanted, created=[name for name in wanted if name not in existing])
        self._warn(*await self._check_bystanders(vms, changes, original))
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
                self._warn(f"the copy is without {what}, which the original uses")

    async def _namesakes(self, copy: Copy, is_resumed: bool) -> list[str]:
        """Return the signs of another VM with the copy's name."""
        disks = await vdis.list_all(self._client)
        if not copy.is_proxmox:
            # An earlier copy of this name has the same UUID, even if it was renamed since.
            earlier = await self._present_archive(copy.key)
            ids = {disk.id for disk in earlier.disks.values()} if earlier else set()
            if kept := {d.name for d in disks if d.id in ids}.difference(copy.names.values()):
                return [f"an earlier copy, which has {min(kept)}"]
            states = await state_lookup.named(self._client, disks, copy.name)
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

    async def _is_as_restored(self, disk: ImageInfo, point: Point, header: bytes) -> bool:
        """Return whether a disk holds a point, perhaps with `header` as its first bytes."""
        access, taken = self._access, await comparing.snapshots_of(self._access, disk, point)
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
