"""`sheepctl cluster init` and `sheepctl cluster token`: the first host, and how others join."""

from __future__ import annotations

import sys
from argparse import Namespace
from contextlib import suppress
from dataclasses import replace
from functools import partial

from sheepctl.output import answer, say
from sheepctl.terminal import Terminal, machine_of
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.admin.repair.metadata_backups import expect_exports
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.names import check_cluster_name
from sheepfs.identity.roles import Role
from sheephost.drives.drive_content import content_of
from sheephost.drives.drive_sealing import CONFIRM_THE_KEY, Encryption, try_to_seal
from sheephost.drives.host_disks import FIRST_PORT
from sheephost.drives.new_drive import before_mount, plan_drive
from sheephost.machine.machine import Machine
from sheephost.plan.guard import guarded
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.restore.metadata_copies import copy_to_drives
from sheephost.restore.sealing import SAVE_THE_KEY
from sheephost.system import host_etcd, host_plan, invitations
from sheephost.system.enrollment import (
    init_encrypts,
    is_init_begun,
    keep_authority,
    make_authority,
    note_init_encrypts,
    refuse_second_cluster,
)
from sheephost.system.host_etcd import Ports
from sheephost.system.host_plan import (
    HostPlan,
    check_host,
    check_storage,
    has_identity,
    steps,
    where_data_goes,
)
from sheephost.system.known_cluster import with_current_members

_ADD_A_DRIVE = "add --drive DEVICE, or the new host will store its data on its root file system"


async def cluster_init(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    check_host(machine, runs_etcd=True)
    refuse_second_cluster(machine)
    check_cluster_name(arguments.name)
    hosts, address = host_plan.metadata_hosts(machine, arguments.hosts)
    ports = _ports(machine, arguments.etcd_port, arguments.etcd_peer_port)
    plan = HostPlan(
        arguments.name, hosts, arguments.disk, arguments.mount, ports=ports, rack=arguments.rack,
        network=arguments.network or "",
    )  # fmt: skip
    encrypts = arguments.encrypt or init_encrypts(machine)
    if encrypts and not arguments.encrypt:
        say("--encrypt still holds from the earlier attempt. `sheepctl leave` undoes that attempt")
    await guarded(
        Terminal(arguments), partial(_plan_init, machine, plan, address, Encryption(encrypts))
    )
    print(where_data_goes(machine, plan.disk))
    if not arguments.dry_run:
        machine.use_identity(machine.identity_dir)
        if encrypts:  # First, because the command cannot be run again after the next step.
            async with machine.open_session(plan) as session:
                await ENCRYPTION.change(session, required=True)
        async with machine.open_etcd(plan.etcd, machine.identity_dir) as store:
            await keep_authority(machine, store, plan.cluster)
        async with machine.open_session(plan) as session:
            await try_to_seal(machine, session)
            await expect_exports(session)
        await copy_to_drives(machine, plan)
        token = await invitations.make_token(machine, plan.etcd, plan.cluster, Role.NODE)
        print(f"This host has a cluster. Disks are files in {plan.mount}")
        print(SAVE_THE_KEY)
        if encrypts:
            print(CONFIRM_THE_KEY)
        print(
            "Other hosts join with the line below for a day; `sheepctl cluster token` prints more."
        )
        print(f"To that line, {'add --drive DEVICE' if encrypts else _ADD_A_DRIVE}.")
        print(f"\nsheepctl join {token}")
    return 0


async def _plan_init(
    machine: Machine, plan: HostPlan, address: str, encryption: Encryption
) -> Plan:
    check_storage(machine, plan.disk, plan.network)
    for host in plan.hosts:
        # The etcd that Debian starts at its installation listens only on localhost.
        if (
            host != address
            and not is_init_begun(machine)
            and machine.listens(host, plan.ports.clients)
        ):
            raise UsageError(
                f"etcd already runs on {host}. To join its cluster, run `sheepctl cluster token`"
                " there. To start over, run `sheepctl host reset` there first"
            )
    drive = plan.disk or machine.first_place
    get_identity = (
        None if has_identity(machine) else partial(make_authority, machine, plan.cluster, address)
    )
    use = await plan_drive(
        machine,
        drive,
        machine.first_place,
        await _begun_cluster(machine, plan),
        encryption=encryption,
    )
    plan = replace(plan, before_mount=before_mount(machine, drive, use, encryption))
    # Etcd gets the setting only after the last step, and a second attempt may lack the flag.
    note = Step(
        "note that the cluster encrypts its drives",
        partial(note_init_encrypts, machine),
        partial(init_encrypts, machine),
    )
    first = [note] if encryption.is_required else []
    return replace(use, steps=[*first, *steps(machine, plan, address, get_identity, [])])


async def _begun_cluster(machine: Machine, plan: HostPlan) -> str:
    """Return the id of the cluster for which an earlier attempt has made a node; or nothing."""
    if not (
        is_init_begun(machine)
        and has_identity(machine)
        and content_of(machine, plan.disk or machine.first_place)
    ):
        return ""
    if in_place := content_of(machine, machine.first_place):
        return in_place.cluster
    machine.use_identity(machine.identity_dir)
    with suppress(SheepError):
        async with machine.open_session(plan) as session:
            return session.config.cluster
    return ""


def _ports(machine: Machine, clients: int, peers: int | None) -> Ports:
    """Return etcd's ports. Raises UsageError: they are unusable, or not those of a first try."""
    ports = Ports(clients, clients + 1 if peers is None else peers)
    if ports.clients == ports.peers or not all(1024 <= port <= 65535 for port in ports):
        raise UsageError("etcd needs two different ports, from 1024 to 65535")
    if FIRST_PORT in ports:
        raise UsageError(f"port {FIRST_PORT} is the storage daemon's: choose another for etcd")
    # A member keeps the address with which it began, whatever its settings say later.
    if (begun := host_etcd.member_here(machine, machine.identity_dir)) and begun.ports != ports:
        raise UsageError(
            f"etcd was set up here with --etcd-port {begun.ports.clients} --etcd-peer-port"
            f" {begun.ports.peers}: go on with these, or begin again after `sheepctl leave`"
        )
    return ports


async def cluster_token(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    role = Role.MOUNT if arguments.no_storage else Role.NODE
    token = await invitations.make_token(
        machine, *await with_current_members(machine, arguments), role
    )
    if role is Role.NODE and sys.stdout.isatty():
        say(_ADD_A_DRIVE)
    return answer(arguments, {"token": token}, f"sheepctl join {token}")
