"""`sheepctl join`: this host becomes a member of a cluster."""

from __future__ import annotations

import dataclasses
import sys
import tempfile
from argparse import Namespace
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from pathlib import Path

from sheepfs.admin.base.session import Session, open_session
from sheepfs.admin.base.text import printable
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.records import SecurityRecord
from sheepfs.identity.credentials import Peer, describe, is_early
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY, replace, write_identity
from sheepfs.identity.private_key import make_key, private_pem, public_pem
from sheepfs.identity.roles import Role
from sheepfs.identity.succession import checked_authorities
from sheepfs.metadata.identities import Identities
from sheepfs.metadata.store import parse_endpoints
from sheepfs.net.transport import TCP
from sheephost.drives.drive_content import node_on
from sheephost.drives.drive_sealing import Encryption, read_encryption, seal_after_setup
from sheephost.drives.host_disks import all_places, has_drives
from sheephost.drives.new_drive import before_mount, lacks_copies, plan_drive, prove_unneeded
from sheephost.plan.guard import Plan, approve, execute
from sheephost.plan.steps import Step
from sheephost.plan.unfinished import Work, work_record
from sheephost.restore import restore_source, restored_host
from sheephost.restore.etcd_witnesses import ask_witnesses
from sheephost.restore.metadata_copies import copy_to_drives
from sheephost.restore.sealing import take_key
from sheephost.system.enrollment import (
    addresses,
    ask_for_certificate,
    host_name,
    read_key,
    refuse_second_cluster,
    revoke_host,
)
from sheephost.system.host_etcd import HostEtcd, Ports, place_for_former_data
from sheephost.system.host_plan import (
    DISK,
    IDENTITY,
    HostPlan,
    address_towards,
    check_host,
    check_storage,
    has_identity,
    has_node,
    is_mounted,
    is_used,
    own_address,
    share_identity,
    steps,
    where_data_goes,
)
from sheephost.system.known_cluster import ALERTS, SCHEDULER, KnownCluster, look_at_cluster
from sheephost.system.token import Token

_EXPIRED = "this token has expired: `sheepctl cluster token` makes another"
_KEEP_THE_DRIVE = "Keep this drive for a rescue, and join with another one"


async def join(arguments: Namespace) -> int:
    words = "".join(arguments.token)
    token = Token.read(sys.stdin) if words == "-" else Token.decode(words)
    with tempfile.TemporaryDirectory() as directory:
        token.unpack(Path(directory))
        bearer = describe(Path(directory))
        keeps_data = bearer.role is Role.NODE
        check_host(keeps_data=keeps_data)
        first_steps = await _check_membership(token, bearer, Path(directory))
        if (arguments.disk or arguments.replaces) and not keeps_data:
            raise UsageError(
                "this token is for a host that keeps no data: leave --drive and --replaces out"
            )
        known = parse_endpoints(token.etcd)
        hosts = [endpoint.host.strip("[]") for endpoint in known]
        if arguments.replaces:
            hosts = _replaced(hosts, arguments.replaces)
        address = own_address(hosts)
        _check_part(arguments, hosts, address, bearer.role)
        _check_move(hosts, address)
        if address is not None:
            check_host(runs_etcd=True)
        cluster = await _look(token, bearer, Path(directory))
        plan = HostPlan(
            token.cluster, hosts, arguments.disk, arguments.mount,
            keeps_data and not arguments.witness and not _has_its_drives(arguments.disk),
            arguments.replaces, Ports(known[0].port), arguments.witness, arguments.rack,
            arguments.network or token.network, _services(cluster, bearer.role, arguments.witness),
            is_restoring=cluster.is_restoring or bool(first_steps),
        )  # fmt: skip
        await _protect_member(token, plan)
        encryption = await _encryption(token, plan)
        planner = partial(_plan_join, token, plan, cluster, address, encryption)
        (approved,) = await approve(arguments, planner)
        node = node_on(plan.disk or DISK, cluster.id) if plan.keeps_data else None
        proof = prove_unneeded(approved, partial(_open_as_member, plan), _KEEP_THE_DRIVE)
        first = [*proof, *before_mount(plan.disk or DISK, approved, encryption)]
        plan = dataclasses.replace(plan, before_mount=first, before_daemon=approved.steps)
        get_identity: Callable[[], None] | None = None
        if not arguments.dry_run:
            get_identity = await _certificate(token, bearer, address)
        elif not has_identity():
            get_identity = share_identity
    others = [host for host in hosts if host != address]
    all_steps = [*first_steps, *steps(plan, address, get_identity, others)]
    await execute(arguments, dataclasses.replace(approved, steps=all_steps))
    if plan.keeps_data:
        print(where_data_goes(plan.disk))
    if not arguments.dry_run:
        await _finish(token, plan, cluster, node)
    return 0


async def _check_membership(token: Token, bearer: Peer, unpacked: Path) -> list[Step]:
    """Refuse a host of another cluster. Returns the steps that a change of authority needs.

    A cluster that was restored without its key has a new authority. Then the drives show that this
    host belongs to it.
    """
    try:
        refuse_second_cluster(token.files.get(AUTHORITY, ""))
    except UsageError:
        own = set(restore_source.own_drives().values())
        with suppress(SheepError):
            if own and not bearer.is_over and own == {(await _look(token, bearer, unpacked)).id}:
                return [Step("stop all that uses the former certificate", restored_host.stop_all)]
        raise
    return []


async def _protect_member(token: Token, plan: HostPlan) -> None:
    """Raise UsageError if joining could replace the member that has the newest metadata."""
    if plan.is_restoring or not (HostEtcd.is_ours() and HostEtcd.has_data()):
        return
    async with open_session(token) as session:
        if (await ask_witnesses(session)).ahead:
            raise UsageError(
                "nodes have seen newer metadata than the cluster's etcd has, and this host's member"
                " may have it. See `sheepctl metadata rejoin --dry-run`"
            )


async def _encryption(token: Token, plan: HostPlan) -> Encryption:
    """Ask the cluster for its keys, without which a reinstalled host cannot read its drive."""
    if not plan.keeps_data:
        return Encryption()
    async with open_session(token) as session:
        return await read_encryption(session, plan.disk)


async def _finish(token: Token, plan: HostPlan, cluster: KnownCluster, node: int | None) -> None:
    TCP.use_identity(IDENTITY)
    restore_source.note_finished()  # A restore may have failed here, and succeeded elsewhere.
    resumes = cluster.is_restoring and describe(IDENTITY).role is Role.NODE
    if resumes:
        await restored_host.update_addresses(plan)
    await take_key(token, IDENTITY)
    async with open_session(plan) as session:
        # Joining again is how an operator cancels an interrupted `leave`.
        if await (leaving := Work(session, work_record("leave"))).holder():
            await leaving.end()
    await seal_after_setup(plan)
    if plan.is_restoring:
        restored_host.start_services()
    if resumes:
        _report(plan, cluster._replace(absent=()), node)
        await restored_host.continue_restore(plan)
        return
    if plan.keeps_data:
        await copy_to_drives(plan)
    _report(plan, cluster, node)


def _report(plan: HostPlan, cluster: KnownCluster, node: int | None) -> None:
    part = "It keeps metadata alone" if plan.is_witness else f"Disks are files in {plan.mount}"
    print(f"This host is in the cluster. {part}")
    if plan.is_witness:
        print("If only two hosts store data, run on one of them: sheepctl cluster copies 2")
    for drive in cluster.absent:
        if drive.node == node:
            print(f"Node {node} is back, with the data on its drive.")
        else:
            print(printable(f"Node {drive.node} is still down. It used {drive.label}."))
            print("  If that drive is intact: sheepctl drive add DEVICE")
            print(f"  If it is gone: sheepctl drive remove {drive.node}")


async def _look(token: Token, bearer: Peer, unpacked: Path) -> KnownCluster:
    """Ask the cluster with the token, or with this host's certificate if the token has expired."""
    if bearer.is_over and (not has_identity() or describe(IDENTITY).is_over):
        raise UsageError(_EXPIRED)
    TCP.use_identity(IDENTITY if bearer.is_over else unpacked)
    return await look_at_cluster(token)


def _has_its_drives(disk: Path | None) -> bool:
    """Return whether this host is a member whose first data directory is no longer the one to use.

    After `drive replace`, a second `join` must not start a new node on the root file system.
    """
    if not has_drives():
        return False
    if disk is None:
        return DISK not in all_places()
    return any(is_used(disk, place) for place in all_places() if place != DISK)


def _services(cluster: KnownCluster, role: Role, is_witness: bool) -> list[str]:
    """Return those of the other hosts' services that this host can run too."""
    # Only a storage host's certificate may read the receivers, and backups would burden a witness.
    can_run = {ALERTS: role is Role.NODE, SCHEDULER: not is_witness}
    return [unit for unit in cluster.services if can_run[unit]]


def _check_drive(plan: HostPlan, cluster: KnownCluster) -> int | None:
    """Return the node that is on the drive, if any. Raises SheepError: the drive will not do."""
    check_storage(plan.disk, plan.network)
    own_drives = [drive for drive in cluster.absent if drive.mount_point == drive.directory != ""]
    if own_drives and not (plan.disk or is_mounted(DISK) or has_node(DISK)):
        raise UsageError(
            f"this host had a drive in the cluster: {own_drives[0].label}. Name that drive, or a"
            " new one, with --drive. `lsblk -o NAME,LABEL,SERIAL` shows today's names"
        )
    return node_on(plan.disk or DISK, cluster.id)


async def _plan_join(
    token: Token, plan: HostPlan, cluster: KnownCluster, address: str | None, encryption: Encryption
) -> Plan:
    storage = await _plan_storage(token, plan, cluster, encryption)
    former = HostEtcd(address, IDENTITY).at_former_address() if address else None
    if former is None or not former.has_data():
        return storage
    note = (
        f"This host's etcd ran at {former.address}. Its data will be set aside in"
        f" {place_for_former_data()}."
    )
    return dataclasses.replace(storage, notes=[*storage.notes, note])


async def _plan_storage(
    token: Token, plan: HostPlan, cluster: KnownCluster, encryption: Encryption
) -> Plan:
    """Return what the join does to its drive, with the steps before the daemon's start."""
    if not plan.keeps_data:
        return Plan()
    node = _check_drive(plan, cluster)
    is_urgent = False
    if encryption.is_required:
        async with open_session(token) as session:
            is_urgent = await lacks_copies(session)
    drive = plan.disk or DISK
    use = await plan_drive(
        drive, DISK, cluster.id, cluster.removed, encryption, is_urgent=is_urgent
    )
    # The drive proves that this is the same host, and not another one with the same name.
    if not cluster.has_running_node and any(drive.node == node for drive in cluster.absent):
        revoke = Step("revoke this host's former certificate", partial(_revoke_former, plan))
        return dataclasses.replace(use, steps=[revoke])
    return use


def _open_as_member(plan: HostPlan) -> AbstractAsyncContextManager[Session]:
    """Connect with this host's new certificate, which allows more than the token."""
    TCP.use_identity(IDENTITY)
    return open_session(plan)


async def _revoke_former(plan: HostPlan) -> None:
    async with _open_as_member(plan) as session:
        await revoke_host(session, host_name())


def _check_part(arguments: Namespace, hosts: list[str], address: str | None, role: Role) -> None:
    """Raise UsageError if this host would not get the member of etcd that is expected of it."""
    if role is not Role.NODE and (address or arguments.witness):
        raise UsageError(
            "this host is to keep metadata, which a token made with --no-storage does not allow."
            " Use the command from `sheepctl cluster token`; with --witness the host runs only"
            " etcd"
        )
    if arguments.witness and arguments.disk:
        raise UsageError("a witness keeps no data: leave --drive out")
    if arguments.witness and address is None:
        raise UsageError(
            f"a witness runs etcd, which already has its members on {', '.join(hosts)}: use"
            " --replaces to name the member that this host replaces"
        )


def _check_move(hosts: list[str], address: str | None) -> None:
    """Raise UsageError if this host's member of etcd would stay at an address that it has lost."""
    member = HostEtcd.here(IDENTITY)
    if member is not None and member.address != address and member.address in hosts:
        raise UsageError(
            f"this host's etcd is set up for {member.address}, which is no longer its address: add"
            f" --replaces {member.address}"
        )


def _replaced(hosts: list[str], former: str) -> list[str]:
    """Return the hosts that keep metadata, with this one in place of another. Raises UsageError."""
    others = [host for host in hosts if host != former]
    if len(others) == len(hosts):
        raise UsageError(f"{former} keeps no metadata; {', '.join(hosts)} do")
    if not others:
        raise UsageError(f"{former} alone keeps metadata: it can be neither replaced nor moved")
    me = address_towards(others[0])
    return others if me in others else [me, *others]


async def _certificate(
    token: Token, bearer: Peer, address: str | None
) -> Callable[[], None] | None:
    """Get a certificate for this host; return a function to install it, or None if it has one.

    Raises UsageError: the token has expired.
    """
    mine: Peer | None = None
    with suppress(UsageError):
        mine = describe(IDENTITY) if has_identity() and not is_early(IDENTITY) else None
    if bearer.is_over:
        if mine is None or mine.is_over:
            raise UsageError(_EXPIRED)
        return None
    key = make_key()
    async with open_session(token) as session:
        known = {who.id for who in await Identities(session.store, session.keys).all()}
        is_valid = mine is not None and not mine.is_over and mine.id in known
        # A certificate that etcd also uses must name the host's address.
        if mine is not None and is_valid and address in (None, *mine.addresses):
            return None
        security = await session.setting("security", SecurityRecord())
        if mine is not None and is_valid and mine.role is bearer.role:
            # Keep this host's id: a new one would leave the old identity behind.
            TCP.use_identity(IDENTITY)
            own = public_pem(read_key(IDENTITY))
            new = await ask_for_certificate(session, own, known_at=addresses(address))
            return partial(replace, IDENTITY / CERTIFICATE, new)
        certificate = await ask_for_certificate(
            session, public_pem(key), host_name(), addresses(address), security.trusted
        )
    # The authority may have been rotated since the token was made.
    assert session.store.identity is not None
    authorities = checked_authorities(security, session.store.identity) or token.files[AUTHORITY]
    return partial(_replace, private_pem(key), certificate, authorities.encode())


def _replace(key: bytes, certificate: bytes, authorities: bytes) -> None:
    for file in (KEY, CERTIFICATE):
        (IDENTITY / file).unlink(missing_ok=True)
    write_identity(IDENTITY, key, certificate, authorities)
    share_identity()
