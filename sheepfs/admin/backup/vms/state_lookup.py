"""Finding a VM's saved definition in the cluster, by the VM's name, UUID or VMID.

Always holds: a definition that cannot be used is never taken for missing, and never replaced in
silence by that of another VM with the same name.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from sheepfs.admin.backup.schedules import state_disks
from sheepfs.admin.backup.vms import census
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import is_temporary
from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.base.text import command, some_of
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.hypervisor.vm_archive import MAX_BYTES, Archive, ArchiveError
from sheepfs.admin.transfer import digests
from sheepfs.admin.transfer.access import Access
from sheepfs.core.errors import SheepError, UsageError, VdiNotFoundError
from sheepfs.metadata.vm_sets import STATE_FOLDER, VmSet, is_state_disk
from sheepfs.runtime.feedback import note
from sheepfs.runtime.tasks import for_each

_STATES_AT_ONCE = 4


def _key_of(state: VdiInfo) -> str:
    return state_disks.key_of(state.name)


async def named(client: Client, disks: Sequence[VdiInfo], vm: str) -> list[VdiInfo]:
    """Return the state disks of the VMs with this name, UUID or VMID, also unusable ones."""
    return (await _search(client, disks, vm))[0]


async def _search(
    client: Client, disks: Sequence[VdiInfo], vm: str
) -> tuple[list[VdiInfo], list[str]]:
    """Return a VM's state disks, and what is wrong with those whose VMs are unknown."""
    states = [d for d in disks if is_state_disk(d.name) and not is_temporary(d.name, d.record)]
    found = [state for state in states if _key_of(state) == vm]
    # A VMID may also be the name of a later guest, whose state disk is named by its UUID.
    if found and not vm.isdigit():
        return found, []
    nameless = []

    async def look_at(state: VdiInfo) -> None:
        try:
            name = (await state_disks.read(client, state)).name
        except SheepError as error:
            if not (name := await _name_in_last_set(client, state)):
                nameless.append(f"{state.name} ({error})")
        if name == vm:
            found.append(state)

    by_uuid = [state for state in states if not _key_of(state).isdigit() and state not in found]
    await for_each(look_at, by_uuid, _STATES_AT_ONCE)
    return found, sorted(nameless)


async def _name_in_last_set(client: Client, state: VdiInfo) -> str:
    with suppress(VdiNotFoundError):
        for each in sorted(await snapshots.list_all(client, state.id), key=lambda each: -each.id):
            if vm_set := VmSet.of(each.record.attributes):
                return vm_set.vm
    return ""


async def find(client: Client, vm: str, tag: str = "") -> VdiInfo:
    """Return a VM's state disk, if only root controls it. Raises UsageError.

    Args:
        tag: of the snapshot that is wanted, which may tell two VMs of one name apart.
    """
    states, nameless = await _search(client, await vdis.list_all(client), vm)
    if nameless and not states:
        raise UsageError(
            f"the saved definition of {vm} may be in a state disk that cannot be read:"
            f" {some_of(nameless)}. {_mending('that disk')}"
        )
    if not states:
        raise VdiNotFoundError(
            f"the cluster has no saved definition of a VM {vm!r}: sheepctl vm list shows its"
            " VMs, and sheepctl vm restore brings one back from a target"
        )
    for each in nameless:
        note(f"a state disk is skipped: {each}")
    state = await _choose(client, states, vm, tag) if states[1:] else states[0]
    await _check_trusted(client, state, vm)
    return state


async def _choose(client: Client, states: Sequence[VdiInfo], vm: str, tag: str) -> VdiInfo:
    """Choose among VMs of one name. The state disk of a deleted VM may still be there."""
    with_tag = [
        state
        for state in states
        if tag and any(each.tag == tag for each in await snapshots.list_all(client, state.id))
    ]
    if len(with_tag) == 1:
        return with_tag[0]
    keys = {each.key for each in (await census.search(client)).vms}
    listed = [state for state in states if _key_of(state) in keys]
    if len(listed) == 1:
        note(f"taking the VM {vm} that sheepctl vm list shows, not an earlier one of that name")
        return listed[0]
    if exact := [state for state in listed or states if _key_of(state) == vm]:
        return exact[0]
    if not listed:
        raise UsageError(
            f"several VMs were called {vm}, and the cluster has the disks of none: bring one back"
            " with sheepctl vm restore, and run the command that it prints"
        )
    uuids = some_of(sorted(map(_key_of, listed)))
    raise UsageError(f"several VMs are called {vm}: give a UUID from sheepctl vm list ({uuids})")


async def _check_trusted(client: Client, state: VdiInfo, vm: str) -> None:
    if await state_disks.among(client, [state]):
        return
    if state.uid or state.mode & 0o077:
        path, mode = state.name, "600"
        why = f"{path} has the owner {state.uid} and the mode {state.mode & 0o777:o}"
    else:
        path, mode = STATE_FOLDER, "700"
        why = f"{path} is not a folder that only root can change"
    raise UsageError(
        f"the saved definition of {vm} is refused, because {why}, so other users may have changed"
        f" it. If you trust them, run this in the mount: {command('chown root', path)} &&"
        f" {command(f'chmod {mode}', path)}. Otherwise move it away, and restore the VM"
    )


async def read(client: Client, state: VdiInfo, vm: str, tag: str = "") -> Archive:
    """Return the archive in a state disk, or in its snapshot. Raises SheepError."""
    async with client.connect() as cluster:
        access = Access(cluster, exact_names=True)
        image = await access.image(await access.find(state.name, tag))
        try:
            return Archive.decode(await image.read(0, min(image.size, MAX_BYTES)))
        except (ArchiveError, *digests.UNREADABLE) as error:
            raise type(error)(
                f"the definition of {vm} in {state.name} cannot be used: {error}."
                f" {_mending(state.name)}"
            ) from error


def _mending(state: str) -> str:
    return (
        f"For an earlier definition, give --snapshot with a tag of {state} from sheepctl snapshot"
        " list, or bring back that disk with sheepctl backup restore --overwrite"
    )
