"""Registering a VM on this host, from the definition in its state disk. Nothing is started."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import trio

from sheepfs import mountinfo
from sheepfs.api import snapshots, vdis
from sheepfs.api.backups.lineage import original_of
from sheepfs.api.client import Client
from sheepfs.api.hypervisor.vm_archive import LIBVIRT, MAX_BYTES, Archive
from sheepfs.api.mounts import real_path
from sheepfs.api.records import VdiInfo
from sheepfs.api.schedules import state_disks, unfinished
from sheepfs.api.text import command, some_of
from sheepfs.api.transfer.access import Access, ImageInfo, image_info
from sheepfs.api.vms import libvirt_host, proxmox_host
from sheepfs.api.vms.choices import Choices
from sheepfs.core.ebs_ids import SNAPSHOT, is_id
from sheepfs.core.errors import SheepError, UsageError, VdiNotFoundError
from sheepfs.feedback import note
from sheepfs.metadata.vm_sets import proxmox_vm
from sheepfs.mount.mountpoint import is_sheepfs
from sheepfs.mount.worker_paths import number_of
from sheepfs.tasks import for_each

_START = {LIBVIRT: "virsh start", "qemu-server": "qm start", "lxc": "pct start"}
_STATES_AT_ONCE = 4
_MOUNT_S = 10.0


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
        archive = await read_archive(client, vm, snapshot)
        disks, problems = await _find_disks(client, archive)
        states = await states_named(client, await vdis.list_all(client), archive.uuid or vm)
    if definition is not None:
        edited = Archive.decode(replace(archive, definition=definition).encode())
        if edited.uuid != archive.uuid:
            raise UsageError(f"the definition must keep the UUID {archive.uuid}")
        archive = edited
    problems += [
        f"{disk.name} is in use by {disk.held_by} (stop the VM there)"
        for disk in disks.values()
        if disk.held_by
    ]
    marked = unfinished.among([*disks.values(), *states])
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
    names = tuple(sorted({disk.name for disk in disks.values()}))
    return DefinedVm(archive.name, archive.uuid, names, command(_START[archive.kind], archive.name))


async def read_archive(client: Client, vm: str, snapshot: str | None = None) -> Archive:
    """Return what is saved of a VM; see `define` for the arguments. Raises SheepError."""
    vdis.check_text(vm=vm, snapshot=snapshot or "")
    async with client.connected() as client, client.connect() as cluster:
        states = await states_named(client, await vdis.list_all(client), vm)
        if not states:
            raise VdiNotFoundError(
                f"the cluster has no saved definition of a VM {vm!r}: sheepctl vm list shows its"
                " VMs, and sheepctl vm restore brings one back from a target"
            )
        if states[1:]:
            uuids = some_of([Path(state.name).stem for state in states])
            raise UsageError(f"several VMs are called {vm}: give one of the UUIDs {uuids}")
        tag = snapshot or ""
        if "@" in tag[1:] or is_id(tag, SNAPSHOT):
            tag = (await snapshots.resolve(client, tag)).tag
        access = Access(cluster, exact_names=True)
        image = await access.image(await access.find(states[0].name, tag.removeprefix("@")))
        return Archive.decode(await image.read(0, min(image.size, MAX_BYTES)))


async def states_named(client: Client, disks: Sequence[VdiInfo], vm: str) -> list[VdiInfo]:
    """Return the state disks, among `disks`, of the VMs with this name, UUID or VMID."""
    states, found = await state_disks.among(client, disks), []
    if exact := states.get(state_disks.name_of(vm)):
        return [exact]

    async def look_at(state: VdiInfo) -> None:
        try:
            if (await state_disks.read(client, state)).name == vm:
                found.append(state)
        except SheepError as error:
            note(f"{state.name} is skipped: {error}")

    await for_each(look_at, list(states.values()), _STATES_AT_ONCE)
    return found


async def _find_disks(client: Client, archive: Archive) -> tuple[dict[str, VdiInfo], list[str]]:
    """Return a VM's disks by their sources in its definition, and the doubts about them.

    A restore changes a disk's id, and a rename its name, so neither is enough by itself.
    """
    disks = {disk.name: disk for disk in await vdis.list_all(client)}
    if archive.kind != LIBVIRT:
        return {name: disk for name, disk in disks.items() if proxmox_vm(name) == archive.name}, []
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
    found, problems = {}, []
    for source, saved in archive.disks.items():
        fitting, namesake = heirs[f"{archive.cluster}/{saved.id}"], disks.get(saved.name)
        if namesake:
            found[source] = namesake
            if namesake not in fitting:
                problems.append(f"{saved.name} may be another disk that has taken this name")
        elif len(fitting) == 1:
            found[source] = fitting[0]
            note(f"{saved.name} is now called {fitting[0].name}")
        else:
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
