"""Backups that somebody asks for. They take sets as a schedule's run does.

Always holds:
- A VM's set is recorded only if all its disks were named. Otherwise a part of the VM would pass
  for its newest complete backup.
- A set is snapshotted when its first disk has its turn. Snapshots that were not sent are deleted.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import trio

from sheepfs.admin.backup.schedules import capturing, discovery, grouping, taking, unfinished
from sheepfs.admin.backup.schedules.discovery import Found, Vm
from sheepfs.admin.backup.schedules.grouping import Group
from sheepfs.admin.backup.targets import sending
from sheepfs.admin.backup.targets.inventory import Inventory
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.sending import BackedUp
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import is_data_disk
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.disks import attachments, snapshots, vdis
from sheepfs.admin.disks.vdis import Ref
from sheepfs.admin.repair import doubts
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.runtime.feedback import note

STALE_S = 60.0
"""A VM that has waited so long for its turn has its state saved again."""


async def all_disks(client: Client) -> list[VdiInfo]:
    """Return the disks that `backup run --all` names."""
    return [disk for disk in await vdis.list_all(client) if is_data_disk(disk.name, disk.record)]


async def back_up(
    client: Client, repository: Repository, items: Sequence[Ref] | None, *, full: bool = False
) -> list[BackedUp]:
    """Back up disks and snapshots, or with None all disks; the results of state disks come last.

    Raises:
        SheepError: the first failure, after all the others were tried.
    """
    if isinstance(items, str | bytes):
        raise UsageError("give a list of disks, not one name")
    found = [await snapshots.get_either(client, item) for item in items or ()]
    if items is None:
        found += await all_disks(client)
    done: dict[int, BackedUp] = {}
    failure = None
    async with prepared(client, repository, found, full=full) as run:
        for item in run.items.values():
            try:
                done[item] = await run.back_up(item)
            except SheepError as error:
                failure = failure or error
    if failure:
        raise failure
    return [done[item] for item in dict.fromkeys([*(each.id for each in found), *done])]


@asynccontextmanager
async def prepared(
    client: Client, repository: Repository, named: Sequence[VdiInfo | SnapshotInfo], *, full: bool
) -> AsyncIterator[Run]:
    """Find the VMs of the named disks and save their state; yield the run that backs them up."""
    async with client.connected() as client:
        disks = [e for e in named if isinstance(e, VdiInfo) and is_data_disk(e.name, e.record)]
        run = Run(client, repository, named, await _plan(client, disks) if disks else [], full)
        try:
            yield run
        finally:
            await sending.discard_own(client, repository.name, list(run.unsent.values()))


async def _plan(client: Client, disks: Sequence[VdiInfo]) -> list[list[Group]]:
    """Return the sets to record, joined as they are to be snapshotted."""
    await doubts.check_adopted(client.catalog)
    only = disks[0].id if len(disks) == 1 else None
    found = await discovery.search(client, await snapshots.list_all(client, only))
    doubtful = {disk.id for disk in disks if disk.record.doubt}
    users = await attachments.users(client.catalog)
    groups = grouping.plan(disks, found, users, troubled=doubtful)
    existing = {record.id for _, record, _ in await client.catalog.vdis.all()}
    groups = [_recorded_if_whole(group, found, existing) for group in groups]
    saved = await _save_states(client, groups)
    return [
        [_with_state(group, saved[group.vm.key]) if group.vm else group for group in family]
        for family in grouping.related(groups)
    ]


def _with_state(group: Group, vm: Vm) -> Group:
    return group.with_state(vm.state, is_old=bool(vm.unsaved))


def _recorded_if_whole(group: Group, found: Found, existing: set[int]) -> Group:
    is_whole = True
    if vm := group.vm:
        left_out = set(group.vm_set.left_out) - vm.shared
        if missing := ", ".join(disk.name for disk in vm.disks if disk.id in left_out):
            note(f"this is no backup of the whole VM {vm.name}: for that, also name {missing}")
            is_whole = False
        elif unfinished.among([*vm.disks, vm.state]):
            note(f"this is no backup of the whole VM {vm.name}: {unfinished.PROBLEM}")
            is_whole = False
        else:
            unnamed = vm.shared.intersection(group.vm_set.left_out).difference(group.vm_set.shared)
            gaps = [f"{disk.name} was not named" for disk in vm.disks if disk.id in unnamed]
            for gap in (*vm.gaps, *gaps):
                note(f"the backup of VM {vm.name} has a gap: {gap}")
    elif group.vm_set.shared:
        pass  # The sets of its VMs find it by its own.
    elif len(group.disks) == 1 and (last := found.last_sets.get(group.disks[0].id)):
        # Its VM is unknown, and may have any of the disks that were last snapshotted with it.
        is_whole = bool(last.vm) or len(existing.intersection(last.disks)) == 1
    return group if is_whole else Group(group.disks, group.vm_set, group.holder, is_recorded=False)


async def _save_states(client: Client, groups: Sequence[Group]) -> dict[str, Vm]:
    saved = await capturing.save_states(client, [group.vm for group in groups if group.vm])
    for vm in saved.values():
        if vm.unsaved:
            note(capturing.unsaved_warning(vm))
    return saved


class Run:
    """The backups of one command. Call `back_up` for each of `items`, in their order."""

    def __init__(
        self,
        client: Client,
        repository: Repository,
        named: Sequence[VdiInfo | SnapshotInfo],
        families: Sequence[list[Group]],
        full: bool,
    ) -> None:
        self._client, self._repository, self._full = client, repository, full
        self._inventory = Inventory(repository)
        self._began = trio.current_time()
        self._waiting = {disk.id: each for each in families for disk in grouping.disks_of(each)}
        self._sets = grouping.sets_of(g for each in families for g in each if g.is_recorded)
        self.unsent: dict[int, SnapshotInfo] = {}
        """By disk."""
        self.items: dict[str, int] = {}
        """The ids of what was named and of state disks, by name. A VM's disks are adjacent."""
        for each in named:
            self.items[each.name] = each.id
            of_vms = (group for group in self._waiting.get(each.id, ()) if group.vm)
            self.items |= {disk.name: disk.id for disk in grouping.disks_of(of_vms)}
        # What remains are the state disks of VMs that have only shared disks.
        self.items |= {disk.name: disk.id for each in families for disk in grouping.disks_of(each)}

    async def back_up(self, item: int) -> BackedUp:
        """Back up one of `items`. Raises SheepError, after which the others can follow."""
        client, repository = self._client, self._repository
        if family := self._waiting.get(item):
            for disk in grouping.disks_of(family):
                del self._waiting[disk.id]
            if trio.current_time() > self._began + STALE_S:
                await _save_states(client, family)
            await self._take(family)
        if taken := self.unsent.pop(item, None):
            return await sending.send_own(client, repository, taken, self._full, self._inventory)
        vm_set = taking.sets_to_record(self._sets, [item]).get(item)
        return await sending.run(
            client, repository, item, full=self._full, inventory=self._inventory, vm_set=vm_set
        )

    async def _take(self, groups: Sequence[Group]) -> None:
        """Snapshot sets together, or else each on its own. `back_up` takes what is left."""
        disks = [disk for disk in grouping.disks_of(groups) if not disk.record.doubt]
        if len(disks) < 2:
            return
        sets = taking.sets_to_record(self._sets, [disk.id for disk in disks])
        why = f"no answer within {taking.GROUP_S:g} s"
        try:
            with trio.move_on_after(taking.GROUP_S):
                taken = await sending.take_own(self._client, self._repository.name, disks, sets)
                self.unsent |= {each.vdi_id: each for each in taken}
                return
        except SheepError as error:
            why = str(error)
        first = groups[0]
        if len(groups) > 1:
            for group in groups:
                await self._take([group])
        elif any(disk.id == first.vm_set.state for disk in disks):
            note(f"the disks of VM {first.vm_set.vm} are taken without its definition: {why}")
            await self._take([first.only(first.vm_set.data_disks)])
        else:
            note(f"{', '.join(disk.name for disk in disks)} are not taken at one instant: {why}")
