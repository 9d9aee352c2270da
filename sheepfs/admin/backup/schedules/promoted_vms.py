"""What is left to do for the VMs of a promoted standby."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from sheepfs.admin.backup.schedules import discovery, state_disks, undefined
from sheepfs.admin.backup.targets.received_sets import ReceivedSet
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.text import command
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.transfer.access import image_info
from sheepfs.core.errors import SheepError


@dataclass(frozen=True, slots=True)
class PromotedVm:
    """A VM whose disks a standby has received."""

    name: str
    uuid: str
    define_command: str
    """Gives a host the definition that came with the disks; empty if that is not needed."""
    gaps: tuple[str, ...]
    """What the VM had at the other site, but its backup lacks."""


async def describe(
    client: Client, sets: Sequence[ReceivedSet], *, is_first: bool
) -> list[PromotedVm]:
    """Return the VMs of these sets, by name.

    Args:
        is_first: the standby was not promoted yet, so none of them has been defined since.
    """
    if not sets:
        return []
    by_name = await state_disks.among(client, await vdis.list_all(client))
    states = {each.vm_key: by_name.get(state_disks.name_of(each.vm_key)) for each in sets}
    taken = [*map(image_info, await snapshots.list_all(client))]
    if is_first:
        last = {each.vdi: each for each in sorted(taken, key=lambda each: each.snapshot)}
        received = {vdi for vdi, each in last.items() if each.is_restored}
        waiting = {state.id for state in states.values() if state and state.id in received}
        await undefined.mark(client, waiting, is_set=True)
    else:
        waiting = set(undefined.among(filter(None, states.values())))
    here: Sequence[discovery.Vm] = ()
    with suppress(SheepError):  # Then `vm define` itself says if it needs --overwrite.
        here = await discovery.find_vms(client) if waiting else ()
    reported = {vm.key for vm in here if vm.is_reported}
    # A host without a scheduler reports nothing, but this site's own backups show that it had one.
    saved_here = {each.vdi for each in taken if not each.is_restored}
    names = {vm.key: vm.name for vm in here} | {each.vm_key: each.vm for each in sets}
    namesakes = Counter(names.values())
    found = []
    for each in sorted(sets, key=lambda each: (each.vm, each.uuid)):
        state, define = states[each.vm_key], ""
        if state and state.id in waiting:
            has_older = each.vm_key in reported or state.id in saved_here
            words = "sheepctl vm define --overwrite" if has_older else "sheepctl vm define"
            define = command(words, each.vm if namesakes[each.vm] == 1 else each.vm_key)
        found.append(PromotedVm(each.vm, each.uuid, define, tuple(each.gaps.splitlines())))
    return found
