"""`sheepctl join`: this host becomes a member of a cluster."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.records import SecurityRecord
from sheepfs.identity import files
from sheepfs.identity.credentials import Peer, describe, is_early
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY
from sheepfs.identity.private_key import make_key, private_pem, public_pem
from sheepfs.identity.roles import Role
from sheepfs.identity.succession import checked_authorities
from sheepfs.metadata.identities import Identities
from sheepfs.metadata.store import parse_endpoints
from sheephost.drives.drive_content import node_on
from sheephost.drives.drive_sealing import Encryption, read_encryption, seal_after_setup
from sheephost.drives.host_disks import all_places, has_drives
from sheephost.drives.new_drive import before_mount, lacks_copies, plan_drive, prove_unneeded
from sheephost.machine.machine import Machine
from sheephost.plan.guard import approve, execute, recording_if_possible
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.plan.unfinished import Work, forget, if_possible, record_on
from sheephost.restore import restore_source, restored_host
from sheephost.restore.etcd_witnesses import ask_witnesses
from sheephost.restore.metadata_copies import copy_to_drives
from sheephost.restore.sealing import take_key
from sheephost.system import enrollment, host_etcd, host_plan
from sheephost.system.enrollment import host_name
from sheephost.system.host_etcd import HostEtcd, Ports, place_for_former_data
from sheephost.system.host_plan import HostPlan, has_identity, has_node
from sheephost.system.known_cluster import ALERTS, SCHEDULER, KnownCluster, look_at_cluster
from sheephost.system.token import Token

_EXPIRED = "this token has expired: `sheepctl cluster token` makes another"
_KEEP_THE_DRIVE = "Keep this drive for a rescue, and join with another one"


class Options(NamedTuple):
    """What the operator has chosen. `HostPlan` describes the fields."""

    mount: Path
    disk: Path | None = None
    replaced: str = ""
    is_witness: bool = False
    rack: str | None = None
    network: str = ""


class Joined(NamedTuple):
    """The closing lines. A dry run has none, and during a restore they have been told already."""

    report: Sequence[str] = ()


async def join(machine: Machine, operator: Operator, token: Token, options: Options) -> Joined:
    """Join a cluster, or finish an earlier attempt. Raises SheepError."""
    with tempfile.TemporaryDirectory() as directory:
        token.unpack(Path(directory))
        bearer = describe(Path(directory))
        keeps_data = bearer.role is Role.NODE
        host_plan.check_host(machine, keeps_data=keeps_data)
        first_steps = await _check_membership(machine, token, bearer, Path(directory))
        hosts, address = _place_in_etcd(machine, token, options, bearer.role)
        cluster = await _look(machine, token, bearer, Path(directory))
        plan = HostPlan(
            token.cluster, hosts, options.disk, options.mount,
            keeps_data and not options.is_witness and not _has_its_drives(machine, options.disk),
            options.replaced, Ports(parse_endpoints(token.etcd)[0].port), options.is_witness,
            options.rack, options.network or token.network,
            _services(cluster, bearer.role, options.is_witness),
            is_restoring=cluster.is_restoring or bool(first_steps),
        )  # fmt: skip
        await _protect_member(machine, token, plan)
        encryption = await _encryption(machine, token, plan)
        planner = partial(_plan_join, machine, token, plan, cluster, address, encryption)
        (approved,) = await approve(operator, planner)
        drive = plan.disk or machine.first_place
        node = node_on(machine, drive, cluster.id) if plan.keeps_data else None
        proof = prove_unneeded(approved, partial(machine.open_session, plan), _KEEP_THE_DRIVE)
        first = [*proof, *before_mount(machine, drive, approved, encryption)]
        plan = replace(plan, before_mount=first, before_daemon=approved.steps)
        get_identity: Callable[[], None] | None = None
        if not operator.is_dry_run:
            get_identity = await _certificate(machine, token, bearer, address)
        elif not has_identity(machine):
            get_identity = partial(host_plan.share_identity, machine)
    others = [host for host in hosts if host != address]
    async with AsyncExitStack() as stack:

        async def begin_record() -> None:
            """The record and all later steps need the host's own certificate, not the token's."""
            if get_identity:
                get_identity()
            machine.use_identity(machine.identity_dir)
            record = record_on(machine.name(), "join", _arguments(options))
            await stack.enter_async_context(recording_if_possible(machine, operator, token, record))

        if not (get_identity or operator.is_dry_run):
            await begin_record()
        steps = host_plan.steps(machine, plan, address, get_identity and begin_record, others)
        await execute(operator, replace(approved, steps=[*first_steps, *steps]))
        if plan.keeps_data:
            for line in host_plan.where_data_goes(machine, plan.disk).split("\n"):
                operator.tell(line)
        if operator.is_dry_run:
            return Joined()
        return await _finish(machine, operator, token, plan, cluster, node)


def _arguments(options: Options) -> list[object]:
    """Return the arguments that repeat this join, but not its token, which is a secret."""
    values = {
        "--drive": options.disk and options.disk.absolute(),
        "--mount": options.mount.absolute(),
        "--replaces": options.replaced,
        "--rack": options.rack,
        "--network": options.network,
    }
    words = [word for flag, value in values.items() if value for word in (flag, value)]
    return ["TOKEN", *words, "--witness"] if options.is_witness else ["TOKEN", *words]


def _place_in_etcd(
    machine: Machine, token: Token, options: Options, role: Role
) -> tuple[list[str], str | None]:
    """Return the hosts that keep metadata, and this host's address if it is one of them.

    Raises UsageError: the options do not suit the token or this host.
    """
    if (options.disk or options.replaced) and role is not Role.NODE:
        raise UsageError(
            "this token is for a host that keeps no data: leave --drive and --replaces out"
        )
    hosts = host_etcd.hosts_in(token)
    if options.replaced:
        hosts = _replaced(machine, hosts, options.replaced)
    address = host_plan.own_address(machine, hosts)
    _check_part(options, hosts, address, role)
    _check_move(machine, hosts, address)
    if address is not None:
        host_plan.check_host(machine, runs_etcd=True)
    return hosts, address


async def _check_membership(
    machine: Machine, token: Token, bearer: Peer, unpacked: Path
) -> list[Step]:
    """Refuse a host of another cluster. Returns the steps that a change of authority needs.

    A cluster that was restored without its key has a new authority. Then the drives show that this
    host belongs to it.
    """
    try:
        enrollment.refuse_second_cluster(machine, token.files.get(AUTHORITY, ""))
    except UsageError:
        own = set(restore_source.own_drives(machine).values())
        with suppress(SheepError):
            can_compare = bool(own) and not bearer.is_over
            if can_compare and own == {(await _look(machine, token, bearer, unpacked)).id}:
                stop = partial(restored_host.stop_all, machine)
                return [Step("stop all that uses the former certificate", stop)]
        raise
    return []


async def _protect_member(machine: Machine, token: Token, plan: HostPlan) -> None:
    """Raise UsageError if joining could replace the member that has the newest metadata."""
    if plan.is_restoring or not (host_etcd.is_ours(machine) and host_etcd.has_data(machine)):
        return
    async with machine.open_session(token) as session:
        if (await ask_witnesses(machine, session)).ahead:
            raise UsageError(
                "nodes have seen newer metadata than the cluster's etcd has, and this host's member"
                " may have it. See `sheepctl metadata rejoin --dry-run`"
            )


async def _encryption(machine: Machine, token: Token, plan: HostPlan) -> Encryption:
    """Ask the cluster for its keys, without which a reinstalled host cannot read its drive."""
    if not plan.keeps_data:
        return Encryption()
    async with machine.open_session(token) as session:
        return await read_encryption(machine, session, plan.disk)


async def _finish(
    machine: Machine,
    operator: Operator,
    token: Token,
    plan: HostPlan,
    cluster: KnownCluster,
    node: int | None,
) -> Joined:
    # A restore may have failed here, and succeeded elsewhere.
    restore_source.note_finished(machine)
    resumes = cluster.is_restoring and describe(machine.identity_dir).role is Role.NODE
    if resumes:
        await restored_host.update_addresses(machine, plan)
    await take_key(machine, token, machine.identity_dir)
    async with machine.open_session(plan) as session:
        # Joining again is how an operator cancels other interrupted work on this host's membership.
        with if_possible():
            for command in "leave", "metadata rejoin":
                await Work(session, record_on(machine.name(), command)).end()
            await forget(session, subjects=[machine.name()])
    await seal_after_setup(machine, plan)
    if plan.is_restoring:
        restored_host.start_services(machine)
    if resumes:
        for line in _report(plan, cluster._replace(absent=()), node):
            operator.tell(line)
        await restored_host.continue_restore(machine, operator, plan)
        return Joined()
    if plan.keeps_data:
        await copy_to_drives(machine, plan)
    return Joined(list(_report(plan, cluster, node)))


def _report(plan: HostPlan, cluster: KnownCluster, node: int | None) -> Iterator[str]:
    part = "It keeps metadata alone" if plan.is_witness else f"Disks are files in {plan.mount}"
    yield f"This host is in the cluster. {part}"
    if plan.is_witness:
        yield "If only two hosts store data, run on one of them: sheepctl cluster copies 2"
    for drive in cluster.absent:
        if drive.node == node:
            yield f"Node {node} is back, with the data on its drive."
        else:
            yield f"Node {drive.node} is still down. It used {drive.label}."
            yield "  If that drive is intact: sheepctl drive add DEVICE"
            yield f"  If it is gone: sheepctl drive remove {drive.node}"


async def _look(machine: Machine, token: Token, bearer: Peer, unpacked: Path) -> KnownCluster:
    """Ask the cluster with the token, or with this host's certificate if the token has expired."""
    if bearer.is_over and (not has_identity(machine) or describe(machine.identity_dir).is_over):
        raise UsageError(_EXPIRED)
    machine.use_identity(machine.identity_dir if bearer.is_over else unpacked)
    return await look_at_cluster(machine, token)


def _has_its_drives(machine: Machine, disk: Path | None) -> bool:
    """Return whether this host is a member whose first data directory is no longer the one to use.

    After `drive replace`, a second `join` must not start a new node on the root file system.
    """
    if not has_drives(machine):
        return False
    if disk is None:
        return machine.first_place not in all_places(machine)
    others = (place for place in all_places(machine) if place != machine.first_place)
    return any(host_plan.is_used(machine, disk, place) for place in others)


def _services(cluster: KnownCluster, role: Role, is_witness: bool) -> list[str]:
    """Return those of the other hosts' services that this host can run too."""
    # Only a storage host's certificate may read the receivers, and backups would burden a witness.
    can_run = {ALERTS: role is Role.NODE, SCHEDULER: not is_witness}
    return [unit for unit in cluster.services if can_run[unit]]


def _check_drive(machine: Machine, plan: HostPlan, cluster: KnownCluster) -> int | None:
    """Return the node that is on the drive, if any. Raises SheepError: the drive will not do."""
    host_plan.check_storage(machine, plan.disk, plan.network)
    place = machine.first_place
    own_drives = [drive for drive in cluster.absent if drive.mount_point == drive.directory != ""]
    if own_drives and not (plan.disk or host_plan.is_mounted(machine, place) or has_node(place)):
        raise UsageError(
            f"this host had a drive in the cluster: {own_drives[0].label}. Name that drive, or a"
            " new one, with --drive. `lsblk -o NAME,LABEL,SERIAL` shows today's names"
        )
    return node_on(machine, plan.disk or place, cluster.id)


async def _plan_join(
    machine: Machine,
    token: Token,
    plan: HostPlan,
    cluster: KnownCluster,
    address: str | None,
    encryption: Encryption,
) -> Plan:
    storage = await _plan_storage(machine, token, plan, cluster, encryption)
    former = address and HostEtcd(machine, address, machine.identity_dir).at_former_address()
    if not (former and host_etcd.has_data(machine)):
        return storage
    note = (
        f"This host's etcd ran at {former.address}. Its data will be set aside in"
        f" {place_for_former_data(machine)}."
    )
    return replace(storage, notes=[*storage.notes, note])


async def _plan_storage(
    machine: Machine, token: Token, plan: HostPlan, cluster: KnownCluster, encryption: Encryption
) -> Plan:
    """Return what the join does to its drive, with the steps before the daemon's start."""
    if not plan.keeps_data:
        return Plan()
    node = _check_drive(machine, plan, cluster)
    is_urgent = False
    if encryption.is_required:
        async with machine.open_session(token) as session:
            is_urgent = await lacks_copies(session)
    drive, place = plan.disk or machine.first_place, machine.first_place
    use = await plan_drive(
        machine, drive, place, cluster.id, cluster.removed, encryption, is_urgent=is_urgent
    )
    # The drive proves that this is the same host, and not another one with the same name.
    if not cluster.has_running_node and any(drive.node == node for drive in cluster.absent):
        revoke = partial(_revoke_former, machine, plan)
        return replace(use, steps=[Step("revoke this host's former certificate", revoke)])
    return use


async def _revoke_former(machine: Machine, plan: HostPlan) -> None:
    async with machine.open_session(plan) as session:
        await enrollment.revoke_host(machine, session, host_name(machine))


def _check_part(options: Options, hosts: list[str], address: str | None, role: Role) -> None:
    """Raise UsageError if this host would not get the member of etcd that is expected of it."""
    if role is not Role.NODE and (address or options.is_witness):
        raise UsageError(
            "this host is to keep metadata, which a token made with --no-storage does not allow."
            " Use the command from `sheepctl cluster token`; with --witness the host runs only"
            " etcd"
        )
    if options.is_witness and options.disk:
        raise UsageError("a witness keeps no data: leave --drive out")
    if options.is_witness and address is None:
        raise UsageError(
            f"a witness runs etcd, which already has its members on {', '.join(hosts)}: use"
            " --replaces to name the member that this host replaces"
        )


def _check_move(machine: Machine, hosts: list[str], address: str | None) -> None:
    """Raise UsageError if this host's member of etcd would stay at an address that it has lost."""
    member = host_etcd.member_here(machine, machine.identity_dir)
    if member is not None and member.address != address and member.address in hosts:
        raise UsageError(
            f"this host's etcd is set up for {member.address}, which is no longer its address: add"
            f" --replaces {member.address}"
        )


def _replaced(machine: Machine, hosts: list[str], former: str) -> list[str]:
    """Return the hosts that keep metadata, with this one in place of another. Raises UsageError."""
    others = [host for host in hosts if host != former]
    if len(others) == len(hosts):
        raise UsageError(f"{former} keeps no metadata; {', '.join(hosts)} do")
    if not others:
        raise UsageError(f"{former} alone keeps metadata: it can be neither replaced nor moved")
    me = machine.address_towards(others[0])
    return others if me in others else [me, *others]


async def _certificate(
    machine: Machine, token: Token, bearer: Peer, address: str | None
) -> Callable[[], None] | None:
    """Get a certificate for this host; return a function to install it, or None if it has one.

    Raises UsageError: the token has expired.
    """
    mine: Peer | None = None
    with suppress(UsageError):
        if has_identity(machine) and not is_early(machine.identity_dir):
            mine = describe(machine.identity_dir)
    if bearer.is_over:
        if mine is None or mine.is_over:
            raise UsageError(_EXPIRED)
        return None
    key = make_key()
    async with machine.open_session(token) as session:
        known = {who.id for who in await Identities(session.store, session.keys).all()}
        is_valid = mine is not None and not mine.is_over and mine.id in known
        # A certificate that etcd also uses must name the host's address.
        if mine is not None and is_valid and address in (None, *mine.addresses):
            return None
        security = await session.setting("security", SecurityRecord())
        known_at = enrollment.addresses(address)
        if mine is not None and is_valid and mine.role is bearer.role:
            # Keep this host's id: a new one would leave the old identity behind.
            machine.use_identity(machine.identity_dir)
            own = public_pem(enrollment.read_key(machine.identity_dir))
            new = await enrollment.ask_for_certificate(machine, session, own, known_at=known_at)
            return partial(files.replace, machine.identity_dir / CERTIFICATE, new)
        certificate = await enrollment.ask_for_certificate(
            machine, session, public_pem(key), host_name(machine), known_at, security.trusted
        )
    # The authority may have been rotated since the token was made.
    assert session.store.identity is not None
    authorities = checked_authorities(security, session.store.identity) or token.files[AUTHORITY]
    return partial(_replace, machine, private_pem(key), certificate, authorities.encode())


def _replace(machine: Machine, key: bytes, certificate: bytes, authorities: bytes) -> None:
    for file in (KEY, CERTIFICATE):
        (machine.identity_dir / file).unlink(missing_ok=True)
    files.write_identity(machine.identity_dir, key, certificate, authorities)
    host_plan.share_identity(machine)
