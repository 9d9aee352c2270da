"""`sheepctl cluster init`: this host becomes the first one of a new cluster."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from sheepfs.admin.base.session import Address, Where
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.admin.repair.metadata_backups import expect_exports
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.names import check_cluster_name
from sheepfs.identity.files import AUTHORITY_KEY
from sheepfs.identity.roles import Role
from sheepfs.runtime.feedback import note
from sheepfs.runtime.host_settings import read_file
from sheepfs.runtime.service import DEFAULT_CLUSTER
from sheephost.drives.drive_content import content_of
from sheephost.drives.drive_sealing import Encryption, try_to_seal
from sheephost.drives.host_disks import FIRST_PORT
from sheephost.drives.new_drive import before_mount, plan_drive
from sheephost.machine.machine import Machine
from sheephost.plan.guard import guarded
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.plan.unfinished import Work, record_on, recorded, recorded_on_failure
from sheephost.restore.metadata_copies import copy_to_drives
from sheephost.system import enrollment, host_etcd, host_plan
from sheephost.system.enrollment import is_init_begun
from sheephost.system.host_etcd import Ports
from sheephost.system.host_plan import HostPlan, has_identity
from sheephost.system.invitations import make_token
from sheephost.system.known_cluster import with_current_members

_COMMAND = "cluster init"


class Options(NamedTuple):
    """What the operator has chosen. `HostPlan` describes the fields that it has too.

    Attributes:
        peer_port: of etcd; None: the port after `etcd_port`.
    """

    hosts: Sequence[str]
    mount: Path
    cluster: str = DEFAULT_CLUSTER
    disk: Path | None = None
    rack: str | None = None
    network: str = ""
    etcd_port: int = host_etcd.CLIENTS
    peer_port: int | None = None
    encrypts: bool = False


class Created(NamedTuple):
    """Whether the cluster encrypts its drives, and its join token; a dry run makes no token."""

    encrypts: bool
    token: str = ""


async def init(machine: Machine, operator: Operator, options: Options) -> Created:
    """Create a cluster, or finish an earlier attempt. Raises SheepError."""
    host_plan.check_host(machine, runs_etcd=True)
    if not operator.is_dry_run and (where := await _unfinished_cluster(machine, options.cluster)):
        note("the cluster exists already: only the last part is left, and options change nothing")
        return await _finish(machine, await with_current_members(machine, where), options)
    enrollment.refuse_second_cluster(machine)
    check_cluster_name(options.cluster)
    hosts, address = host_plan.metadata_hosts(machine, options.hosts)
    ports = _ports(machine, options.etcd_port, options.peer_port)
    plan = HostPlan(
        options.cluster, hosts, options.disk, options.mount, ports=ports, rack=options.rack,
        network=options.network,
    )  # fmt: skip
    encrypts = options.encrypts or enrollment.init_encrypts(machine)
    if encrypts and not options.encrypts:
        note("--encrypt still holds from the earlier attempt. `sheepctl leave` undoes that attempt")
    await guarded(operator, partial(_plan_init, machine, plan, address, Encryption(encrypts)))
    for line in host_plan.where_data_goes(machine, plan.disk).split("\n"):
        operator.tell(line)
    if operator.is_dry_run:
        return Created(encrypts)
    machine.use_identity(machine.identity_dir)
    if encrypts:  # First, because a repeated command changes no setting after the next step.
        async with machine.open_session(plan) as session:
            await ENCRYPTION.change(session, required=True)
    async with machine.open_etcd(plan.etcd, machine.identity_dir) as store:
        await enrollment.keep_authority(machine, store, plan.cluster)
    return await _finish(machine, plan, options)


async def _finish(machine: Machine, where: Where, options: Options) -> Created:
    words = [*options.hosts, "--name", options.cluster, "--mount", options.mount]
    async with machine.open_session(where) as session:
        async with recorded(machine, session, _COMMAND, words):
            # The record takes over. If the mark stayed, `leave` and `host reset` could take a
            # cluster that has been in use for months for one that was only begun.
            enrollment.end_init(machine)
            await try_to_seal(machine, session)
            await expect_exports(session)
        # A copy that had the record would bring it back at a restore.
        async with recorded_on_failure(session, record_on(machine.name(), _COMMAND, words)):
            await copy_to_drives(machine, where)
            token = await make_token(machine, where.etcd, where.cluster, Role.NODE)
            return Created((await ENCRYPTION.get(session)).required, token)


async def _unfinished_cluster(machine: Machine, name: str) -> Where | None:
    """Return where this host's cluster is, if it has this name and lacks only `_finish`."""
    settings = read_file(machine.settings_file).values
    is_kept = has_identity(machine) and not (machine.new_authority / AUTHORITY_KEY).exists()
    if not is_kept or settings.get("SHEEPFS_CLUSTER") != name:
        return None
    where = Address(settings.get("SHEEPFS_ETCD", ""), name)
    with suppress(SheepError):
        machine.use_identity(machine.identity_dir)
        async with machine.open_session(where) as session:
            if await Work(session, record_on(machine.name(), _COMMAND)).holder():
                return where
    return where if is_init_begun(machine) else None


async def _plan_init(
    machine: Machine, plan: HostPlan, address: str, encryption: Encryption
) -> Plan:
    host_plan.check_storage(machine, plan.disk, plan.network)
    for host in () if is_init_begun(machine) else plan.hosts:
        # The etcd that Debian starts at its installation listens only on localhost.
        if host != address and machine.listens(host, plan.ports.clients):
            raise UsageError(
                f"etcd already runs on {host}. To join its cluster, run `sheepctl cluster token`"
                " there. To start over, run `sheepctl host reset` there first"
            )
    drive = plan.disk or machine.first_place
    certify = partial(enrollment.make_authority, machine, plan.cluster, address)
    get_identity = None if has_identity(machine) else certify
    cluster = await _begun_cluster(machine, plan, drive)
    use = await plan_drive(machine, drive, machine.first_place, cluster, encryption=encryption)
    plan = replace(plan, before_mount=before_mount(machine, drive, use, encryption))
    # Etcd gets the setting only after the last step, and a second attempt may lack the flag.
    record = partial(enrollment.note_init_encrypts, machine)
    is_recorded = partial(enrollment.init_encrypts, machine)
    remember = Step("note that the cluster encrypts its drives", record, is_recorded)
    first = [remember] if encryption.is_required else []
    return replace(use, steps=[*first, *host_plan.steps(machine, plan, address, get_identity, [])])


async def _begun_cluster(machine: Machine, plan: HostPlan, drive: Path) -> str:
    """Return the id of the cluster for which an earlier attempt has made a node; or nothing."""
    if not (is_init_begun(machine) and has_identity(machine) and content_of(machine, drive)):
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
