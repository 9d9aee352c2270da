"""`sheepctl cluster init` and `sheepctl cluster token`: the first host, and how others join."""

from __future__ import annotations

import sys
import tempfile
from argparse import Namespace
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from sheepctl.output import answer, say
from sheepfs.admin.base.session import Address, open_session
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.admin.repair.metadata_backups import expect_exports
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.names import check_cluster_name
from sheepfs.identity.authority import new_id
from sheepfs.identity.credentials import TOKEN
from sheepfs.identity.roles import Role
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.identities import Identities
from sheepfs.net.transport import TCP
from sheepfs.runtime.host_settings import read_file
from sheepfs.runtime.service import SETTINGS_FILE
from sheephost.drives.drive_content import content_of
from sheephost.drives.drive_sealing import CONFIRM_THE_KEY, Encryption, try_to_seal
from sheephost.drives.host_disks import FIRST_PORT
from sheephost.drives.new_drive import before_mount, plan_drive
from sheephost.plan.guard import Plan, guarded
from sheephost.plan.steps import Step
from sheephost.restore.metadata_copies import copy_to_drives
from sheephost.restore.sealing import SAVE_THE_KEY
from sheephost.system.enrollment import (
    init_encrypts,
    is_init_begun,
    keep_authority,
    make_authority,
    note_init_encrypts,
    refuse_second_cluster,
)
from sheephost.system.host_etcd import HostEtcd, Ports, listens
from sheephost.system.host_plan import (
    DISK,
    IDENTITY,
    HostPlan,
    check_address,
    check_host,
    check_storage,
    has_identity,
    own_address,
    steps,
    where_data_goes,
)
from sheephost.system.known_cluster import with_current_members
from sheephost.system.token import Token

_ADD_A_DRIVE = "add --drive DEVICE, or the new host will store its data on its root file system"


async def cluster_init(arguments: Namespace) -> int:
    check_host(runs_etcd=True)
    refuse_second_cluster()
    check_cluster_name(arguments.name)
    hosts, address = metadata_hosts(arguments.hosts)
    ports = _ports(arguments.etcd_port, arguments.etcd_peer_port)
    plan = HostPlan(
        arguments.name, hosts, arguments.disk, arguments.mount, ports=ports, rack=arguments.rack,
        network=arguments.network or "",
    )  # fmt: skip
    encrypts = arguments.encrypt or init_encrypts()
    if encrypts and not arguments.encrypt:
        say("--encrypt still holds from the earlier attempt. `sheepctl leave` undoes that attempt")
    await guarded(arguments, partial(_plan_init, plan, address, Encryption(encrypts)))
    print(where_data_goes(plan.disk))
    if not arguments.dry_run:
        TCP.use_identity(IDENTITY)
        if encrypts:  # First, because the command cannot be run again after the next step.
            async with open_session(plan) as session:
                await ENCRYPTION.change(session, required=True)
        async with Etcd(plan.etcd, identity=IDENTITY) as store:
            await keep_authority(store, plan.cluster)
        async with open_session(plan) as session:
            await try_to_seal(session)
            await expect_exports(session)
        await copy_to_drives(plan)
        token = await make_token(plan.etcd, plan.cluster, Role.NODE)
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


def metadata_hosts(texts: list[str]) -> tuple[list[str], str]:
    """Return the addresses that are to run etcd, and this host's. Raises UsageError."""
    hosts = [check_address(text) for text in texts]
    if len(hosts) not in (1, 3, 5) or len(set(hosts)) < len(hosts):
        raise UsageError("name one, three or five different hosts: most of them must be up")
    address = own_address(hosts)
    if address is None:
        raise UsageError(f"none of {', '.join(hosts)} is an address of this host")
    return hosts, address


async def _plan_init(plan: HostPlan, address: str, encryption: Encryption) -> Plan:
    check_storage(plan.disk, plan.network)
    for host in plan.hosts:
        # The etcd that Debian starts at its installation listens only on localhost.
        if host != address and not is_init_begun() and listens(host, plan.ports.clients):
            raise UsageError(
                f"etcd already runs on {host}. To join its cluster, run `sheepctl cluster token`"
                " there. To start over, run `sheepctl host reset` there first"
            )
    drive = plan.disk or DISK
    get_identity = None if has_identity() else partial(make_authority, plan.cluster, address)
    use = await plan_drive(drive, DISK, await _begun_cluster(plan), encryption=encryption)
    plan = replace(plan, before_mount=before_mount(drive, use, encryption))
    # Etcd gets the setting only after the last step, and a second attempt may lack the flag.
    note = Step("note that the cluster encrypts its drives", note_init_encrypts, init_encrypts)
    first = [note] if encryption.is_required else []
    return replace(use, steps=[*first, *steps(plan, address, get_identity, [])])


async def _begun_cluster(plan: HostPlan) -> str:
    """Return the id of the cluster for which an earlier attempt has made a node; or nothing."""
    if not (is_init_begun() and has_identity() and content_of(plan.disk or DISK)):
        return ""
    if in_place := content_of(DISK):
        return in_place.cluster
    TCP.use_identity(IDENTITY)
    with suppress(SheepError):
        async with open_session(plan) as session:
            return session.config.cluster
    return ""


def _ports(clients: int, peers: int | None) -> Ports:
    """Return etcd's ports. Raises UsageError: they are unusable, or not those of a first try."""
    ports = Ports(clients, clients + 1 if peers is None else peers)
    if ports.clients == ports.peers or not all(1024 <= port <= 65535 for port in ports):
        raise UsageError("etcd needs two different ports, from 1024 to 65535")
    if FIRST_PORT in ports:
        raise UsageError(f"port {FIRST_PORT} is the storage daemon's: choose another for etcd")
    # A member keeps the address with which it began, whatever its settings say later.
    if (begun := HostEtcd.here(IDENTITY)) and begun.ports != ports:
        raise UsageError(
            f"etcd was set up here with --etcd-port {begun.ports.clients} --etcd-peer-port"
            f" {begun.ports.peers}: go on with these, or begin again after `sheepctl leave`"
        )
    return ports


async def cluster_token(arguments: Namespace) -> int:
    role = Role.MOUNT if arguments.no_storage else Role.NODE
    token = await make_token(*await with_current_members(arguments), role)
    if role is Role.NODE and sys.stdout.isatty():
        say(_ADD_A_DRIVE)
    return answer(arguments, {"token": token}, f"sheepctl join {token}")


async def make_token(etcd: str, cluster: str, role: Role) -> str:
    """Return an encoded join token."""
    with tempfile.TemporaryDirectory() as directory:
        async with open_session(Address(etcd, cluster)) as session:
            identities = Identities(session.store, session.keys)
            await identities.forget_ended(session.compare_clocks)
            await identities.issue(Path(directory), new_id(role), TOKEN, days=1)
        network = read_file(SETTINGS_FILE).values.get("SHEEPFS_NETWORK", "")
        return Token.pack(cluster, etcd, Path(directory))._replace(network=network).encode()
