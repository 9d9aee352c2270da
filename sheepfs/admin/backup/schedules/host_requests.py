"""Asking each host which VMs it has, and to save their state; and a host's answers.

Always holds:
- Requests and answers pass through etcd, which the role `monitor` reads. So they name VMs and
  disks, but hold no part of a VM's state.
- A process on a host without a service answers for that host itself.
"""

from __future__ import annotations

import json
import re
import socket
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import partial
from typing import NamedTuple

import trio

from sheepfs.admin.backup.schedules import leases, state_disks, status
from sheepfs.admin.backup.schedules.lanes import Lanes
from sheepfs.admin.backup.schedules.outcome import reason
from sheepfs.admin.backup.schedules.records import ScheduleKeys
from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import vdis
from sheepfs.admin.hypervisor import local_vms
from sheepfs.admin.hypervisor.guests import Hypervisor
from sheepfs.admin.hypervisor.sightings import Sighting, Survey
from sheepfs.cluster.holder_requests import ask, ignore_progress
from sheepfs.core.errors import MALFORMED, RetryableError, SheepError, UnreachableError, UsageError
from sheepfs.core.records import RequestRecord
from sheepfs.runtime.tasks import gather

FIND, SAVE = "find VMs", "save the state of VMs"
FIND_S = 60.0
SAVE_S = 20.0
"""For one VM."""
_ANSWER = "answer"


class Saving(NamedTuple):
    """A VM whose state is to be saved."""

    local_id: str
    """Its UUID in libvirt, or its VMID."""
    vm_key: str
    copies: int


def no_service(host: str) -> str:
    """Return why a host cannot be asked."""
    return f"sheepfs-scheduler does not run on {host}"


async def ask_service(
    client: Client, host: str, request: RequestRecord, lease: int
) -> Mapping[str, str]:
    """Have a host's service do something, and return its answer. Raises SheepError."""
    keys, store = ScheduleKeys(client.session.keys), client.session.store

    async def is_gone(service: str) -> bool:
        return not (
            await store.get(keys.services + service) or await store.get(keys.freezers + service)
        )

    # After a crash, the host is also listed under its dead service, until that lease ends.
    for service, there in (await status.freezers(client)).items():
        if there == host:
            requests = f"{keys.requests}{service}/"
            try:
                return await ask(
                    store, requests, request, lease, ignore_progress, partial(is_gone, service)
                )
            except RetryableError:
                if not await is_gone(service):
                    raise
    raise UnreachableError(no_service(host))


async def _ask(client: Client, host: str, request: RequestRecord, limit_s: float) -> str:
    with trio.move_on_after(limit_s):
        if host == socket.gethostname() and host not in (await status.freezers(client)).values():
            return (await VmServer(client, Hypervisor()).serve(request))[_ANSWER]
        async with leases.leased(client.session.store) as lease:
            return (await ask_service(client, host, request, lease)).get(_ANSWER, "")
    raise UnreachableError(f"no answer within {limit_s:g} s")


async def survey_hosts(client: Client) -> dict[str, Survey]:
    """Return the VMs of this host and of each host with a service, or why they are unknown."""

    async def survey(host: str) -> Survey:
        try:
            answer = json.loads(await _ask(client, host, RequestRecord(FIND), FIND_S))
            return Survey([Sighting.parse(each) for each in answer["vms"]], str(answer["error"]))
        except (SheepError, *MALFORMED) as error:
            return Survey(error=reason(error))

    hosts = {socket.gethostname(), *(await status.freezers(client)).values()}
    return dict(await gather(survey, sorted(hosts)))


async def save_states(client: Client, host: str, vms: Sequence[Saving]) -> dict[str, str]:
    """Have a host update the state disks of some VMs; return why it failed, by `vm_key`."""
    request = RequestRecord(SAVE, {"vms": json.dumps(vms)})
    try:
        answer = json.loads(await _ask(client, host, request, FIND_S + SAVE_S + len(vms)))
        return {key: str(why) for key, why in answer.items()}
    except (SheepError, *MALFORMED) as error:
        return {vm.vm_key: reason(error) for vm in vms}


class VmServer:
    """Answers `survey_hosts` and `save_states` for this host."""

    def __init__(self, client: Client, hypervisor: Hypervisor) -> None:
        self._client = client
        self._hypervisor = hypervisor
        self._turns: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        """By VM: two schedules may be due at once."""

    async def serve(self, request: RequestRecord) -> dict[str, str]:
        """Return the answer to a request. Raises SheepError."""
        if request.what == FIND:
            found = await local_vms.survey(self._hypervisor, await vdis.list_all(self._client))
            answer = {"vms": [asdict(vm) for vm in found.vms], "error": found.error}
            return {_ANSWER: json.dumps(answer)}
        try:
            vms = [Saving(*each) for each in json.loads(request.arguments["vms"])]
            if not all(re.fullmatch("[0-9a-f-]+", vm.local_id + vm.vm_key) for vm in vms):
                raise ValueError("a VM is named by its UUID or its VMID")
        except MALFORMED as error:
            raise UsageError(f"the request is invalid: {error!r}") from error
        async with self._client.connected() as client:
            return {_ANSWER: json.dumps(await self._save(client, vms))}

    async def _save(self, client: Client, vms: Sequence[Saving]) -> dict[str, str]:
        await state_disks.prepare_folder(client)
        wanted = {vm.local_id for vm in vms}
        found = await local_vms.survey(self._hypervisor, await vdis.list_all(client), wanted)
        cluster = client.session.config.cluster
        errors = {vm.vm_key: f"no answer within {SAVE_S:g} s" for vm in vms}
        creating = trio.Lock()

        async def save(vm: Saving) -> None:
            pack = found.packers.get(vm.local_id, lambda _: None)
            try:
                with trio.move_on_after(SAVE_S):
                    async with self._turns[vm.vm_key]:
                        archive = await local_vms.in_thread(partial(pack, cluster))
                        if archive is None:
                            raise SheepError(found.error or "its host no longer finds it")
                        await state_disks.write(
                            client,
                            vm.vm_key,
                            archive,
                            vm.copies,
                            is_of_host=True,
                            creating=creating,
                        )
                    errors.pop(vm.vm_key, None)
            except SheepError as error:
                errors[vm.vm_key] = reason(error)

        await Lanes().each(save, vms)
        return errors
