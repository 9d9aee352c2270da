"""`sheepctl join`: this host becomes a member of a cluster."""

from __future__ import annotations

import sys
import tempfile
from argparse import Namespace
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from sheepctl.setup.enrollment import (
    addresses,
    ask_for_certificate,
    host_name,
    read_key,
    refuse_second_cluster,
)
from sheepctl.setup.host_etcd import HostEtcd, Ports
from sheepctl.setup.host_plan import (
    IDENTITY,
    HostPlan,
    address_towards,
    check_host,
    has_identity,
    own_address,
    share_identity,
    steps,
)
from sheepctl.setup.steps import carry_out
from sheepctl.setup.token import Token
from sheepfs.api.session import open_session
from sheepfs.core.errors import UsageError
from sheepfs.core.records import SecurityRecord
from sheepfs.identity.credentials import Peer, describe, is_early
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY, replace, write_identity
from sheepfs.identity.private_key import make_key, private_pem, public_pem
from sheepfs.identity.roles import Role
from sheepfs.metadata.identities import Identities
from sheepfs.metadata.store import parse_endpoints
from sheepfs.net.transport import TCP


async def join(arguments: Namespace) -> int:
    words = "".join(arguments.token)
    token = Token.read(sys.stdin) if words == "-" else Token.decode(words)
    with tempfile.TemporaryDirectory() as directory:
        token.unpack(Path(directory))
        bearer = describe(Path(directory))
        keeps_data = bearer.role is Role.NODE
        check_host(keeps_data=keeps_data)
        refuse_second_cluster(token.files.get(AUTHORITY, ""))
        if (arguments.disk or arguments.replaces) and not keeps_data:
            raise UsageError(
                "this token is for a host that keeps no data: leave --disk and --replaces out"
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
        get_identity: Callable[[], None] | None = None
        if not arguments.dry_run:
            TCP.use_identity(Path(directory))
            get_identity = await _certificate(token, bearer, address)
        elif not has_identity():
            get_identity = share_identity
    plan = HostPlan(
        token.cluster, hosts, arguments.disk, arguments.mount, keeps_data and not arguments.witness,
        arguments.replaces, Ports(known[0].port), arguments.witness, arguments.rack,
    )  # fmt: skip
    others = [host for host in hosts if host != address]
    carry_out(list(steps(plan, address, get_identity, others)), dry_run=arguments.dry_run)
    if not arguments.dry_run:
        part = "It keeps metadata alone" if plan.is_witness else f"Disks are files in {plan.mount}"
        print(f"This host is in the cluster. {part}")
        if plan.is_witness:
            print("If only two hosts store data, run on one of them: sheepctl cluster copies 2")
    return 0


def _check_part(arguments: Namespace, hosts: list[str], address: str | None, role: Role) -> None:
    """Raise UsageError if this host would not get the member of etcd that is expected of it."""
    if role is not Role.NODE and (address or arguments.witness):
        raise UsageError(
            "this host is to keep metadata, which a token made with --no-storage does not allow."
            " Take the line of `sheepctl cluster token`; with --witness the host gets etcd alone"
        )
    if arguments.witness and arguments.disk:
        raise UsageError("a witness keeps no data: leave --disk out")
    if arguments.witness and address is None:
        raise UsageError(
            f"a witness keeps metadata, and that is on {', '.join(hosts)}: say with --replaces"
            " whose place this host takes"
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
            raise UsageError("this token has expired: `sheepctl cluster token` makes another")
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
    authorities = "".join(security.authorities.values()) or token.files[AUTHORITY]
    return partial(_replace, private_pem(key), certificate, authorities.encode())


def _replace(key: bytes, certificate: bytes, authorities: bytes) -> None:
    for file in (KEY, CERTIFICATE):
        (IDENTITY / file).unlink(missing_ok=True)
    write_identity(IDENTITY, key, certificate, authorities)
    share_identity()
