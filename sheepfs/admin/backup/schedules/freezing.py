"""Snapshots of each virtual machine on its own, taken by the service on the machine's host.

Always holds:
- The process that freezes a guest also takes the snapshots and thaws it, so a runner that dies on
  another host leaves nothing frozen.
- A guest is recorded in etcd before it is frozen. If the service dies, or the thaw fails, the next
  service on that host thaws it, and `status.problems` reports it until then.
- The role `mount` suffices. So any host may have written a request, or the record of a guest.
"""

from __future__ import annotations

import json
import logging
import re
import secrets
import socket
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

import trio

from sheepfs.admin.backup.schedules import host_requests, status
from sheepfs.admin.backup.schedules.lanes import Lanes
from sheepfs.admin.backup.schedules.leases import LEASE_S
from sheepfs.admin.backup.schedules.outcome import MAX_REASON, Outcome, reason
from sheepfs.admin.backup.schedules.records import FrozenRecord, ScheduleKeys, ScheduleRecord
from sheepfs.admin.backup.schedules.taking import FLAW, GROUP_S, MAX_GROUP, Taker, split
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.disks import vdis
from sheepfs.admin.disks.attributes import edit_attributes
from sheepfs.admin.hypervisor import local_vms, proxmox_devices, proxmox_syntax
from sheepfs.admin.hypervisor.guests import Guest, Hypervisor
from sheepfs.cluster.holder_requests import OnProgress
from sheepfs.core.errors import MALFORMED, SheepError, UnreachableError, UsageError
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.records import RequestRecord
from sheepfs.metadata.vm_sets import VmSet

log = logging.getLogger(__name__)

MAX_FROZEN_S = 60.0
WAIT_POLL_S = 0.5
SNAPSHOT, FREEZE = "snapshot", "freeze and snapshot"


async def ask_host(
    taker: Taker, host: str, disks: Sequence[VdiInfo], lease: int, *, freeze: bool, flaw: str = ""
) -> None:
    """Have a host's service snapshot `disks` by guest. It may leave those of no known guest.

    Args:
        flaw: for the snapshots of guests that are not to be frozen.

    Raises:
        SheepError: it has no service, or cannot list its guests.
    """
    ids = [disk.id for disk in disks]
    arguments = {"schedule": taker.name, "tag": taker.tag, "disks": json.dumps(ids), "flaw": flaw}
    arguments["sets"] = json.dumps({vdi: each.encode() for vdi, each in taker.sets.items()})
    arguments["unsaved"] = json.dumps(taker.unsaved)
    request = RequestRecord(FREEZE if freeze else SNAPSHOT, arguments)
    await host_requests.ask_service(taker.client, host, request, lease)


def unknown_on(host: str) -> str:
    """Return why a host's service cannot freeze a disk."""
    return f"the scheduler of {host} knows no guest that uses the disk"


def _is_guest(record: FrozenRecord) -> bool:
    """Return whether a service can have written it: virsh would run what follows a semicolon."""
    if record.socket:
        return record.socket.endswith(".qga") and record.socket.isprintable()
    return bool(re.fullmatch(r"[0-9a-f][0-9a-f-]*", record.uuid))


async def _take_unfrozen(taker: Taker, disks: Sequence[VdiInfo], flaw: str) -> None:
    with trio.move_on_after(GROUP_S + MAX_FROZEN_S):  # Then the requester takes what is left.
        for group in split(disks):
            await taker.somehow(group, flaw, Outcome())


async def _is_exempt(guest: Guest) -> bool:
    """Return whether Proxmox VE is told never to freeze a guest. Raises SheepError."""
    if not (guest.socket and guest.name.isdecimal() and proxmox_devices.is_installed()):
        return False
    try:
        config = await local_vms.in_thread(partial(proxmox_devices.read_config, guest.name))
    except OSError as error:
        raise SheepError(f"its configuration cannot be read: {error.strerror}") from error
    return proxmox_syntax.forbids_freezing(config)


def _with_whole_sets(
    guests: Mapping[Guest, list[VdiInfo]], disks: Sequence[VdiInfo], sets: Mapping[int, VmSet]
) -> dict[Guest, list[VdiInfo]]:
    """Give each guest all disks of its VM's set: also its state disk, and its other free ones."""
    vms = {vdi: each.vm_key for vdi, each in sets.items() if each.vm}
    owners: dict[str | int, Guest] = {}
    for guest, its in guests.items():
        for disk in its:
            owners.setdefault(vms.get(disk.id, disk.id), guest)
    whole: dict[Guest, list[VdiInfo]] = defaultdict(list)
    for disk in disks:
        if owner := owners.get(vms.get(disk.id, disk.id)):
            whole[owner].append(disk)
    return whole


def _narrowed(sets: Mapping[int, VmSet], jobs: Sequence[Sequence[VdiInfo]]) -> dict[int, VmSet]:
    """Divide the sets without a VM by job: this host may know guests that the requester did not."""
    job_of = {disk.id: number for number, disks in enumerate(jobs) for disk in disks}
    return {
        vdi: each
        if each.vm
        else replace(each, disks=tuple(v for v in each.disks if job_of.get(v, job) == job))
        for vdi, job in job_of.items()
        if (each := sets.get(vdi))
    }


class Freezer:
    """Serves `ask_host` and `host_requests` for the service with the id `service`."""

    def __init__(self, client: Client, service: str, hypervisor: Hypervisor) -> None:
        self._client = client
        self._service = service
        self._hypervisor = hypervisor
        self._vms = host_requests.VmServer(client, hypervisor)
        self._host = socket.gethostname()
        self._frozen = ScheduleKeys(client.session.keys).frozen
        self._turns: defaultdict[Guest, trio.Lock] = defaultdict(trio.Lock)
        """Two schedules may be due at once, and one's thaw would end the other's freeze."""

    async def serve(self, of: str, request: RequestRecord, _: OnProgress) -> bool | dict[str, str]:
        """See `holder_requests.Handler`. The requester snapshots the disks that this leaves."""
        if of != self._service:
            return False
        if request.what in (host_requests.FIND, host_requests.SAVE):
            return await self._vms.serve(request)
        if request.what not in (SNAPSHOT, FREEZE):
            raise UsageError(f"the scheduler of {self._host} is too old to do {request.what!r}")
        try:
            name, tag = request.arguments["schedule"], request.arguments["tag"]
            wanted = set(json.loads(request.arguments["disks"]))
            texts = json.loads(request.arguments.get("sets", "{}"))
            sets = {int(vdi): each for vdi, text in texts.items() if (each := VmSet.decode(text))}
            texts = json.loads(request.arguments.get("unsaved", "{}"))
            unsaved = {vm: str(why)[: 2 * MAX_REASON] for vm, why in texts.items()}
        except MALFORMED as error:
            raise UsageError(f"the request is invalid: {error!r}") from error
        async with self._client.connected() as client:
            catalog = client.catalog
            schedule = await catalog.records.get(catalog.keys.schedules + name, ScheduleRecord)
            is_for_backup = bool(schedule and schedule.backup)
            taker = Taker(client, name, tag, sets, unsaved, is_for_backup)
            disks = [disk for disk in await vdis.list_all(client) if disk.id in wanted]
            flaw = request.arguments.get("flaw", "")[:MAX_REASON]
            await self._take_by_guest(taker, disks, flaw, freeze=request.what == FREEZE)
        return True

    async def _take_by_guest(
        self, taker: Taker, disks: list[VdiInfo], flaw: str, *, freeze: bool
    ) -> None:
        def without(guests: Mapping[Guest, list[VdiInfo]]) -> list[VdiInfo]:
            known = {disk.id for its in guests.values() for disk in its}
            return [disk for disk in disks if disk.id not in known]

        guests = _with_whole_sets(self._hypervisor.with_sockets(disks), disks, taker.sets)
        failure = None
        if others := without(guests):
            try:
                domains = await self._hypervisor.in_libvirt(others)
                guests |= _with_whole_sets(domains, others, taker.sets)
            except SheepError as error:
                failure = error
        rest: dict[VmSet | None, list[VdiInfo]] = defaultdict(list)
        for disk in without(guests):
            rest[taker.sets.get(disk.id)].append(disk)
        taker = replace(taker, sets=_narrowed(taker.sets, [*guests.values(), *rest.values()]))
        jobs = [
            partial(self._take_guest, taker, guest, its)
            if freeze
            else partial(_take_unfrozen, taker, its, flaw)
            for guest, its in guests.items()
        ]
        if freeze:
            flaw = f"not frozen: {reason(failure) if failure else unknown_on(self._host)}"
        if guests:  # The requester would take the rest only after a guest that hangs.
            fitting = [its for its in rest.values() if len(its) <= MAX_GROUP]
            jobs += [partial(_take_unfrozen, taker, its, flaw) for its in fitting]
        await Lanes(1).each(lambda job: job(), jobs)
        if failure:
            raise failure

    async def _take_guest(self, taker: Taker, guest: Guest, disks: list[VdiInfo]) -> None:
        try:
            if await _is_exempt(guest):
                await _take_unfrozen(taker, disks, "")
                return
            await self._wait_for_thaw(guest)
            async with self._turns[guest]:
                await self._take_frozen(taker, guest, disks)
        except SheepError as error:
            flaw = f"{guest.name} was not frozen: {reason(error)}"
            log.warning("schedule %s: %s", taker.name, flaw)
            taken = await taker.taken()  # It may be only the thaw that has failed.
            await _take_unfrozen(taker, [disk for disk in disks if disk.id not in taken], flaw)

    async def _wait_for_thaw(self, guest: Guest) -> None:
        """Wait while a guest is frozen by a service that died, until `thaw_leftovers` may act."""
        with trio.move_on_after(2 * LEASE_S):
            while any(  # noqa: ASYNC110
                (each.host, each.name, each.error) == (self._host, guest.name, "")
                and each.service != self._service
                for each in (await self._records()).values()
            ):
                await trio.sleep(WAIT_POLL_S)

    async def _records(self) -> dict[str, FrozenRecord]:
        return await status.read_named(self._client, self._frozen, FrozenRecord)

    async def _take_frozen(self, taker: Taker, guest: Guest, disks: list[VdiInfo]) -> None:
        key = self._frozen + secrets.token_hex(8)
        record = FrozenRecord(self._host, self._service, guest.name, guest.uuid, guest.socket)
        await self._hypervisor.ping(guest)
        await self._write(Put(key, record.encode()))
        # After any error the record stays: only a thaw that succeeds shows that all is well.
        async with self._hypervisor.frozen(guest) as state:
            with trio.move_on_after(MAX_FROZEN_S) as limit:
                for group in split(disks):
                    await taker.together(group)
        await self._write(Delete(key))
        if limit.cancelled_caught:
            raise UnreachableError(f"its snapshots took more than {MAX_FROZEN_S:g} s")
        if state.thawed_early:
            taken, flaw = await taker.taken(), {FLAW: f"{guest.name} thawed too early"}
            ids = [taken[disk.id].id for disk in disks if disk.id in taken]
            await edit_attributes(self._client, ids, lambda old: old | flaw)

    async def thaw_leftovers(self) -> None:
        """Thaw this host's guests that are recorded as frozen, and that nobody attends to."""
        for ident, record in (await self._records()).items():
            guest = Guest(record.name, record.uuid, record.socket)
            if record.host != self._host or self._turns[guest].locked():
                continue
            is_ours = record.service == self._service
            if not is_ours and record.service in await status.freezers(self._client):
                continue
            key = self._frozen + ident
            async with self._turns[guest]:
                try:
                    if _is_guest(record):
                        await self._hypervisor.thaw(guest)
                except SheepError as error:
                    if not record.error:
                        log.error("%s may still be frozen: %s", guest.name, error)
                        await self._write(Put(key, replace(record, error=reason(error)).encode()))
                else:
                    await self._write(Delete(key))

    async def _write(self, change: Put | Delete) -> None:
        await self._client.session.store.commit(Transaction([], [change]))
