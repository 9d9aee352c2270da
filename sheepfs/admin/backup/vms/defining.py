"""Registering a VM on this host, from the definition in its state disk. Nothing is started."""

from __future__ import annotations

import json
import socket
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import trio

from sheepfs.admin.backup.schedules import state_disks, undefined, unfinished
from sheepfs.admin.backup.targets.lineage import original_of
from sheepfs.admin.backup.vms import census, libvirt_host, proxmox_host, state_lookup
from sheepfs.admin.backup.vms.census import Census
from sheepfs.admin.backup.vms.choices import Choices
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.mounts import real_path
from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.base.text import command, some_of
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.hypervisor.vm_archive import LIBVIRT, Archive
from sheepfs.admin.transfer.access import Access, ImageInfo, image_info
from sheepfs.core.ebs_ids import SNAPSHOT, is_id
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.names import INTERNAL
from sheepfs.metadata.vm_sets import proxmox_vm
from sheepfs.mount.mountpoint import is_sheepfs
from sheepfs.mount.worker_paths import number_of
from sheepfs.runtime import mountinfo
from sheepfs.runtime.feedback import note

_START = {LIBVIRT: "virsh start", "qemu-server": "qm start", "lxc": "pct start"}
_MOUNT_S = 10.0
_VOUCHED = INTERNAL + "equal-disks"
"""Attribute of a state disk's snapshot: the disks that a restore found equal, as ids by name."""

states_named = state_lookup.named


@dataclass(frozen=True, slots=True)
class DefinedVm:
    """Outcome of `define`."""

    name: str
    uuid: str
    disks: tuple[str, ...]
    start_command: str


async def define(
    client: Client,
    vm: str,
    *,
    snapshot: str | None = None,
    mount: str | None = None,
    definition: str | None = None,
    overwrite: bool = False,
    keep_state: bool = False,
    force: bool = False,
    accept_disks: bool = False,
) -> DefinedVm:
    """Give this host's libvirt or Proxmox VE a VM, with its UEFI variables and TPM state.

    Args:
        vm: its name, UUID or VMID.
        snapshot: a tag, or a snapshot of any of its disks; None: the state that was saved last.
        mount: where this host has mounted the cluster; None: it is searched for.
        definition: an edited text to use in place of the saved one.
        overwrite: replace this host's definition and state of the same VM.
        keep_state: use the UEFI variables, TPM state and firewall rules that this host has.
        force: go on although the VM cannot start, or seems to run on another host.
        accept_disks: give up an unfinished restore, and take the disks as they are.

    Raises:
        SheepError: it was not defined. The call can be repeated.
    """
    choices = Choices(overwrite, keep_state, force)
    async with client.connected() as client:
        state, archive = await _find_saved(client, vm, snapshot)
        disks, problems = await _find_disks(client, archive, state)
        key = state_disks.key_of(state.name)
        uuid = "" if key == archive.name else key
        vms = Census.of(await census.search(client), archive.name, uuid, archive)
        running = vms.running_on()
    if definition is not None:
        edited = Archive.decode(replace(archive, definition=definition).encode())
        if edited.uuid != archive.uuid:
            raise UsageError(f"the definition must keep the UUID {archive.uuid}")
        archive = edited
    # For this host its platform is asked, and then no option helps.
    running.pop(socket.gethostname(), None)
    problems += [f"{sentence} (stop it there)" for sentence in running.values()]
    problems += [
        f"{twin.name} has the same UUID, and is running on {twin.host} (stop it there)"
        for twin in vms.twins()
        if twin.is_running and twin.host not in running
    ]
    problems += _in_use(archive, disks, vms)
    marked = unfinished.among([*disks.values(), state])
    if marked and not accept_disks:
        raise UsageError(
            f"{archive.name} was not defined, because {unfinished.PROBLEM}. To use the disks as"
            " they are, and let schedules back them up again, give --accept-disks"
        )
    try:
        if archive.kind == LIBVIRT:
            await libvirt_host.define(archive, await _paths(disks, mount), problems, choices)
        else:
            await trio.to_thread.run_sync(proxmox_host.define, archive, problems, choices)
    except OSError as error:
        raise SheepError(f"{archive.name} was not defined: {error}") from error
    await unfinished.mark(client, marked, is_set=False)
    await undefined.mark(client, undefined.among([state]), is_set=False)
    for doubt in vms.doubts():
        note(doubt)
    names = tuple(sorted({disk.name for disk in disks.values()}))
    return DefinedVm(archive.name, archive.uuid, names, command(_START[archive.kind], archive.name))


async def read_archive(client: Client, vm: str, snapshot: str | None = None) -> Archive:
    """Return what is saved of a VM; see `define` for the arguments. Raises SheepError."""
    async with client.connected() as client:
        return (await _find_saved(client, vm, snapshot))[1]


async def vouch_for(access: Access, snapshot: ImageInfo, disks: Sequence[VdiInfo]) -> None:
    """Record in a state disk's snapshot that these disks equal those of its backup.

    A restore leaves no trace in such a disk, so `define` could not tell that it is the right one.
    """
    if disks:
        with suppress(UsageError):  # Without room for the attribute, `define` asks for --force.
            await access.annotate(
                snapshot, {_VOUCHED: json.dumps({disk.name: disk.id for disk in disks})}
            )


async def _find_saved(client: Client, vm: str, snapshot: str | None) -> tuple[VdiInfo, Archive]:
    vdis.check_text(vm=vm, snapshot=snapshot or "")
    tag = snapshot or ""
    if "@" in tag[1:] or is_id(tag, SNAPSHOT):
        tag = (await snapshots.resolve(client, tag)).tag
    tag = tag.removeprefix("@")
    state = await state_lookup.find(client, vm, tag)
    return state, await state_lookup.read(client, state, vm, tag)


def _in_use(archive: Archive, disks: Mapping[str, VdiInfo], vms: Census) -> Iterator[str]:
    """Yield the disks that somebody else writes to, or relies on although this VM would write."""
    written = census.written_sources(archive)
    for source, disk in disks.items():
        users = vms.users_of(disk.id)
        readers = [vm for vm in users if vm.devices and disk.id not in vm.written]
        if source in written and readers and not vms.is_written_by_own(disk.id):
            yield (
                f"it would write to {disk.name}, which must not change under"
                f" {some_of(vms.called(readers))} (restore a copy with --name)"
            )
        is_only_read = source not in written and users and readers == users
        if disk.held_by and not is_only_read and source not in archive.media:
            yield f"{disk.name} is in use by {disk.held_by} (stop the VM there)"


async def _find_disks(
    client: Client, archive: Archive, state: VdiInfo
) -> tuple[dict[str, VdiInfo], list[str]]:
    """Return a VM's disks by their sources in its definition, and the doubts about them.

    A restore changes a disk's id, and a rename its name, so neither is enough by itself.
    """
    disks = {disk.name: disk for disk in await vdis.list_all(client)}
    if archive.kind != LIBVIRT:
        names = {saved.name for saved in archive.disks.values()}
        names.update(name for name in disks if proxmox_vm(name) == archive.name)
        return {name: disk for name, disk in disks.items() if name in names}, []
    taken: dict[int, list[ImageInfo]] = defaultdict(list)
    for each in await snapshots.list_all(client):
        taken[each.vdi_id].append(image_info(each))
    # By `cluster/id`: that disk itself, and those that were restored in its place.
    heirs: dict[str, list[VdiInfo]] = defaultdict(list)
    async with client.connect() as cluster:
        access = Access(cluster)
        for disk in disks.values():
            origins = {original_of(access, [each]) for each in taken[disk.id]}
            for origin in origins | {f"{access.cluster}/{disk.id}"}:
                heirs[origin].append(disk)
    vouched = {
        pair
        for each in taken[state.id]
        for pair in json.loads(each.attributes.get(_VOUCHED, "{}")).items()
    }
    found, problems = {}, []
    for source, saved in {**archive.media, **archive.disks}.items():
        is_needed = source in archive.disks  # Without its CD image, a drive is only left empty.
        fitting, namesake = heirs[f"{archive.cluster}/{saved.id}"], disks.get(saved.name)
        if namesake:
            found[source] = namesake
            if is_needed and namesake not in fitting and (saved.name, namesake.id) not in vouched:
                problems.append(f"{saved.name} may be another disk that has taken this name")
        elif len(fitting) == 1:
            found[source] = fitting[0]
            note(f"{saved.name} is now called {fitting[0].name}")
        elif is_needed:
            problems.append(f"the cluster has no disk {saved.name} (restore it)")
    return found, problems


async def _paths(disks: Mapping[str, VdiInfo], given: str | None) -> dict[str, Path]:
    """Return the file of each disk on this host. Raises UsageError."""
    if not disks:
        return {}
    ours = [each.path for each in mountinfo.read() if is_sheepfs(each) and not each.read_only]
    ours = [path for path in ours if not number_of(str(path))]  # Workers come and go.
    devices = {}
    for path in [real_path(Path(given))] if given else ours:
        with trio.move_on_after(_MOUNT_S), suppress(OSError):
            devices[path] = await trio.to_thread.run_sync(
                _device_with, path, disks, abandon_on_cancel=True
            )
    # Two clusters can have disks with the same names and ids, so two file systems leave a doubt.
    if len(set(devices.values())) > 1:
        raise UsageError(f"choose a mount with --mount: {some_of([*map(str, devices)])}")
    if not devices:
        raise UsageError(
            f"the VM's disks are not in {given or 'any mount of this host'}: mount the cluster, for"
            " example with systemctl start sheepfs-mount@mnt-vdis"
        )
    former = [path for path in devices if any(Path(each).is_relative_to(path) for each in disks)]
    mount = min(former or devices, key=lambda path: len(path.parts))
    return {source: mount / disk.name for source, disk in disks.items()}


def _device_with(mount: Path, disks: Mapping[str, VdiInfo]) -> int:
    """Return the device of a mount that has these disks. Blocks, and raises OSError."""
    for disk in disks.values():
        if (mount / disk.name).stat().st_ino != disk.id:
            raise FileNotFoundError(disk.name)
    return mount.stat().st_dev
