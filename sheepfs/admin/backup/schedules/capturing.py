"""The first half of a run: saving the state of VMs, and snapshotting each set.

Always holds:
- A VM that fails or hangs delays the others only until a time limit.
- A state disk is never the first of its VM's own disks to get a snapshot.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace

import trio

from sheepfs.admin.backup.schedules import (
    freezing,
    grouping,
    host_requests,
    state_disks,
    status,
    taking,
    unfinished,
)
from sheepfs.admin.backup.schedules.discovery import Found, Vm
from sheepfs.admin.backup.schedules.grouping import Group, disks_of
from sheepfs.admin.backup.schedules.host_requests import Saving
from sheepfs.admin.backup.schedules.lanes import Lanes
from sheepfs.admin.backup.schedules.leases import Claim
from sheepfs.admin.backup.schedules.outcome import Outcome, reason
from sheepfs.admin.backup.schedules.records import ScheduleRecord
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.base.text import some_of
from sheepfs.admin.disks import attachments, vdis
from sheepfs.core.doubt import ADOPT
from sheepfs.core.errors import SheepError
from sheepfs.metadata.vm_sets import VmSet, is_state_disk
from sheepfs.runtime.tasks import gather

GROUPS_AT_ONCE = 4
HOST_S, DISK_S = 5.0, 0.5
"""How long a host's guests wait for each other's snapshots, and how much longer for each disk."""
BATCH = 24
"""A host with too many disks for one transaction takes this many at a time, in whole sets."""
TROUBLED_AFTER = 3
"""After so many failed attempts, a failing disk of no known VM leaves the others' set."""


async def save_states(client: Client, vms: Sequence[Vm]) -> dict[str, Vm]:
    """Update the state disks of VMs. Return the VMs by key, with their `state` and `unsaved`."""
    wanted: dict[str, list[Saving]] = defaultdict(list)
    for vm in vms:
        if vm.local_id:
            wanted[vm.host].append(Saving(vm.local_id, vm.key, max(d.copies for d in vm.disks)))
    if wanted:
        answers = await gather(
            lambda host: host_requests.save_states(client, host, wanted[host]), list(wanted)
        )
        errors = {key: why for _, answer in answers for key, why in answer.items()}
        states = await state_disks.among(client, await vdis.list_all(client))
        vms = [
            replace(
                vm,
                state=states.get(state_disks.name_of(vm.key)),
                unsaved=errors.get(vm.key, vm.unsaved),
            )
            for vm in vms
        ]
    saved = {vm.key: vm for vm in vms}
    with trio.move_on_after(HOST_S):
        for vm in vms:
            saved[vm.key] = await _with_unsaved_disks(client, vm)
    return saved


async def _with_unsaved_disks(client: Client, vm: Vm) -> Vm:
    """Name the disks that a VM has got since its definition was last saved."""
    if vm.unsaved and vm.state:
        with suppress(SheepError):
            archive = await state_disks.read(client, vm.state)
            ids = {disk.id for disk in archive.disks.values()}
            names = [disk.name for disk in vm.disks if disk.id not in ids]
            if new := state_disks.not_in(archive, names):
                return replace(vm, unsaved=f"that lacks {some_of(new)}; {vm.unsaved}")
    return vm


async def rivals(client: Client, schedule: ScheduleRecord) -> list[ScheduleRecord]:
    """Return the active schedules with the same target as this one, or like it with none."""
    schedules = [each.schedule for each in await status.list_all(client)]
    return [e for e in schedules if e.backup == schedule.backup and not (e.paused or e.standby)]


def unsaved_warning(vm: Vm) -> str:
    """Return what to say about a VM whose state could not be saved."""
    result = "has the last saved one" if vm.state else "has only its disks"
    return f"the definition of VM {vm.name} was not saved, so its backup {result}: {vm.unsaved}"


class Capture:
    """Takes the snapshots that a run still lacks.

    Args:
        recheck_s: how often to look which disks a slow service has finished.
    """

    def __init__(
        self, client: Client, held: Claim, found: Found, outcome: Outcome, recheck_s: float
    ) -> None:
        self._recheck_s = recheck_s
        self._client, self._held, self._found, self._outcome = client, held, found, outcome
        self._schedule = held.schedule
        self._taker = taking.Taker(
            client, held.name, held.run.tag, is_for_backup=bool(held.schedule.backup)
        )
        self._own = Outcome(busy=outcome.busy, codes=outcome.codes)
        """Apart, because the errors of backups have the same names."""
        self._taken: set[int] = set()
        self._reservations = ExitStack()
        self._releases: dict[int, Callable[..., None]] = {}
        self._tried: list[VdiInfo] = []
        self._free_lanes = Lanes(GROUPS_AT_ONCE)

    async def run(self, covered: Sequence[VdiInfo]) -> None:
        """Snapshot these disks and their VMs' state disks, and record the outcome."""
        self._taken = set(await self._taker.taken(self._schedule))
        groups = await self._plan(covered)
        # Guests are frozen one at a time, so they cannot share an instant.
        families = (
            [[each] for each in groups] if self._schedule.freeze else grouping.related(groups)
        )
        places: dict[tuple[str, str], list[list[Group]]] = defaultdict(list)
        for family in families:
            holder, host = family[0].holder, family[0].vm_set.host
            places[holder, "" if holder else host].append(family)
        with self._reservations:
            self._reserve(covered)
            in_use_first = [places[place] for place in sorted(places, reverse=True)]
            await Lanes(GROUPS_AT_ONCE).each(self._take_place, in_use_first)
        await self._report()

    async def _plan(self, covered: Sequence[VdiInfo]) -> list[Group]:
        run, target = self._held.run, self._schedule.backup
        failing = run.errors if run.failures >= TROUBLED_AFTER else {}
        troubled = {
            disk.id
            for disk in covered
            if disk.record.doubt
            or disk.name in failing
            or self._own.busy.keys() & {disk.id, ("snapshot", disk.id)}
        }
        others = await rivals(self._client, self._schedule) if target and self._found.vms else []
        users = await attachments.users(self._client.catalog)
        return grouping.plan(covered, self._found, users, others, troubled, run.tag)

    def _reserve(self, disks: Sequence[VdiInfo]) -> None:
        """Reserve the disks that need a snapshot, and that no earlier run is still trying."""
        for disk in disks:
            if disk.record.doubt:
                why = f"it is doubtful, and was skipped. To decide: {ADOPT}"
                self._outcome.errors[disk.name] = why
            elif unfinished.among([disk]):
                self._outcome.errors[disk.name] = f"its VM was skipped: {unfinished.PROBLEM}"
            elif disk.id not in self._taken and self._outcome.may_start(("snapshot", disk.id)):
                reserving = self._outcome.reserve(("snapshot", disk.id))
                self._releases[disk.id] = self._reservations.enter_context(reserving)
                self._tried.append(disk)

    def _done(self, disk: VdiInfo) -> None:
        if release := self._releases.pop(disk.id, None):
            release(("snapshot", disk.id))

    def _left(self, groups: Sequence[Group]) -> list[Group]:
        return [left for group in groups if (left := group.only(self._releases)).disks]

    def _is_begun(self, group: Group) -> bool:
        state = group.vm.state if group.vm else None
        disks = group.disks or ([state] if state else [])
        return any(disk.id in self._taken for disk in disks)

    async def _take_place(self, families: list[list[Group]]) -> None:
        """Snapshot the sets of one mount, or the free ones of one host."""
        new = [group for family in families for group in family if not self._is_begun(group)]
        waiting = [*self._left(new), *(group for group in new if not group.disks)]
        due = [group.vm for group in waiting if group.vm and self._schedule.backup]
        saved = await save_states(self._client, due)
        families = [self._left([self._with_state(g, saved) for g in each]) for each in families]
        if not (groups := [group for family in families for group in family]):
            return
        unsaved = {vm.key: unsaved_warning(vm) for vm in saved.values() if vm.unsaved}
        taker = replace(self._taker, sets=grouping.sets_of(groups), unsaved=unsaved)
        host = groups[0].holder.partition(":")[0]
        flaw = await self._take_at_host(taker, host, groups) if host else ""

        async def take(family: list[Group]) -> None:
            if len(self._left(family)) > 1:
                await self._promptly(taker, self._left(family), flaw)
            await Lanes(1).each(take_set, self._left(family))

        async def take_set(group: Group) -> None:
            for part in taking.split(group.disks):
                await taker.somehow(part, flaw, self._own, self._done)

        if host and not flaw:
            families = grouping.batched(families, BATCH)
        # A mount's transactions would only race for the same counters in etcd.
        await (Lanes(1) if host else self._free_lanes).each(take, families)

    def _with_state(self, group: Group, saved: dict[str, Vm]) -> Group:
        if not (group.vm and self._schedule.backup):
            return group
        vm = saved.get(group.vm.key, group.vm)
        state = vm.state
        if state and (group.vm.key in saved or self._is_begun(group)):
            self._reserve([state])
        return group.with_state(state, is_old=bool(vm.unsaved))

    async def _take_at_host(self, taker: taking.Taker, host: str, groups: list[Group]) -> str:
        """Try a mount's disks all at once, or through its service; return the flaw of the rest."""
        freeze, count, flaw = self._schedule.freeze, len(disks_of(groups)), ""
        if not freeze and count <= taking.MAX_GROUP:
            flaw = await self._promptly(taker, groups) if count > 1 else ""
            if not flaw:
                return ""
        why = freezing.unknown_on(host)
        unknown = [group for group in groups if not group.vm]
        # A service of release 0.5 cannot tell its guests, but it can snapshot each on its own.
        if freeze or (unknown and host not in self._found.answered):
            why = await self._ask(taker, host, groups if freeze else unknown, flaw) or why
        if len(disks_of(self._left(unknown))) > taking.MAX_GROUP:
            self._outcome.notes.append(f"the disks of {host} were grouped by name: {why}")
        if freeze:
            return f"not frozen: {why}"
        # A single set has lost nothing yet: it gets more time as one.
        return "" if self._left(groups) == groups[:1] == groups else flaw

    async def _promptly(self, taker: taking.Taker, groups: Sequence[Group], flaw: str = "") -> str:
        """Snapshot several sets together, or else return the flaw of taking them apart."""
        disks = disks_of(groups)
        limit_s = HOST_S + DISK_S * len(disks)
        try:
            with trio.move_on_after(limit_s):
                await taker.together(disks, flaw)
                for disk in disks:
                    self._done(disk)
                return ""
        except SheepError as error:
            return f"{taking.APART}: {reason(error)}"
        return f"{taking.APART}: no answer within {limit_s:g} s"

    async def _ask(self, taker: taking.Taker, host: str, groups: list[Group], flaw: str) -> str:
        """Have a host's service take what it can; return why it has failed, if it has."""
        disks, why = disks_of(groups), ""

        async def note_taken() -> None:
            taken = await taker.taken(self._schedule)
            for disk in disks:
                if disk.id in taken:
                    self._done(disk)

        async def free_for_later_runs() -> None:
            while True:
                await trio.sleep(self._recheck_s)
                with suppress(SheepError):
                    await note_taken()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(free_for_later_runs)
            try:
                lease, freeze = self._held.lease, self._schedule.freeze
                await freezing.ask_host(taker, host, disks, lease, freeze=freeze, flaw=flaw)
            except SheepError as error:
                why = reason(error)
            nursery.cancel_scope.cancel()
        await note_taken()
        return why

    async def _report(self) -> None:
        outcome, taken = self._outcome, await self._taker.taken(self._schedule)
        existing = {disk.id for disk in await vdis.list_all(self._client)}
        for disk in self._tried:
            # Its snapshot may exist although the answer was lost; or it was deleted meanwhile.
            if disk.id in taken or disk.id not in existing:
                self._own.errors.pop(disk.name, None)
        outcome.errors |= self._own.errors
        data = [each for each in taken.values() if not is_state_disk(each.vdi_name)]
        outcome.disks, outcome.warnings = len(data), {}
        for each in data:
            marks = each.record.attributes
            if flaw := marks.get(taking.FLAW):
                outcome.warnings[each.vdi_name] = flaw
            if taking.UNSAVED in marks and (vm_set := VmSet.of(marks)):
                outcome.warnings[state_disks.name_of(vm_set.vm_key)] = marks[taking.UNSAVED]
