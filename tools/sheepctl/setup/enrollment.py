"""This host's identity: how it gets one when it makes a cluster or joins one."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from sheepctl.cluster_session import Session
from sheepctl.setup.etcd_restart import EtcdRestart
from sheepctl.setup.host_plan import IDENTITY, share_identity
from sheepfs.core.errors import MALFORMED, ProtocolError, TerminalError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.records import IdentityRecord, SecurityRecord
from sheepfs.core.wire import Op
from sheepfs.identity.authority import DAYS, Authority, new_id
from sheepfs.identity.credentials import Identity, describe, read_certificate
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY, replace
from sheepfs.identity.private_key import PrivateKey, load_private, public_pem
from sheepfs.identity.roles import REVOKED, Role
from sheepfs.metadata.authority_rotation import AuthorityRotation
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.identities import DAY_S, Identities
from sheepfs.metadata.transactions import Draft, Records

NEW = IDENTITY.parent / "authority"
"""Where a new cluster's authority is until etcd runs."""


def make_authority(cluster: str, address: str) -> None:
    """Make a new cluster's authority, and this host's certificate."""
    authority = Authority.load(NEW) if NEW.exists() else Authority.create(cluster)
    if not NEW.exists():
        authority.save(NEW)
    authority.issue(new_id(Role.NODE), host_name(), IDENTITY, addresses=addresses(address))
    share_identity()


def refuse_second_cluster(authorities: str = "") -> None:
    """Raise UsageError if this host is in a cluster already.

    Args:
        authorities: certificates of those of the one that it joins; empty: it makes one.
    """
    mine = IDENTITY / AUTHORITY
    if authorities and is_init_begun():
        raise UsageError(
            "`sheepctl cluster init` began to make another cluster on this host: `sheepctl leave`"
            " undoes that"
        )
    if not mine.exists() or is_init_begun():
        return
    if authorities and trusted_in(mine.read_text()) & trusted_in(authorities):
        return
    raise UsageError(
        "this host is in a cluster already: `sheepctl cluster status` shows it, and"
        " `sheepctl leave` ends that"
    )


def is_init_begun() -> bool:
    """Return whether `sheepctl cluster init` began here, and did not end."""
    return NEW.exists()


def host_name() -> str:
    """Return what this host's certificate calls it."""
    return socket.gethostname()[:64]


def addresses(address: str | None) -> Sequence[str]:
    """Return at which addresses this host's etcd is reached, if it has one."""
    return (address, "127.0.0.1") if address else ()


async def keep_authority(store: Etcd, cluster: str) -> None:
    """Put a new cluster's authority into etcd, and remove it here; let in nobody else from now on.

    Raises TerminalError: etcd has another cluster of this name.
    """
    if not NEW.exists():
        return
    keys = Keys(cluster)
    identities = Identities(store, keys)
    await identities.adopt(Authority.load(NEW))

    async def require(draft: Draft) -> None:
        draft.put(keys.setting("security"), SecurityRecord(required=True))

    await Records(store, keys).commit(require)
    me = describe(IDENTITY)
    await identities.register(me.id, me.name, me.until)
    await identities.limit_etcd()
    for file in NEW.iterdir():
        file.unlink()
    NEW.rmdir()


async def ask_for_certificate(
    session: Session, key: str, name: str = "", known_at: Sequence[str] = (), trusts: str = ""
) -> bytes:
    """Have the cluster certify a key; any storage daemon does it.

    Args:
        key: as `public_pem` gives it.
        name: of this host, if it comes with a token.
        trusts: ids of the authorities by which this host recognizes others from now on.

    Raises:
        TerminalError: none did it.
    """
    wanted = {"key": key, "name": name, "addresses": list(known_at), "trusts": trusts}
    reason = "the cluster has no storage daemon"
    for node in (await session.cluster_map()).nodes.values():
        (answer,) = (await session.ask([node], Op.CERTIFY, wanted)).values()
        try:
            if not isinstance(answer, str):
                return str(answer["certificate"]).encode()
        except MALFORMED as error:
            raise ProtocolError(f"node {node.id} answered CERTIFY badly: {error}") from error
        reason = f"node {node.id}: {answer}"
    raise TerminalError(f"no certificate: {reason}")


async def give_up_certificate(session: Session) -> None:
    """Have the cluster let this host in no more; any storage daemon does it.

    Raises TerminalError: none did it.
    """
    reason = "the cluster has no storage daemon"
    for node in (await session.cluster_map()).nodes.values():
        (answer,) = (await session.ask([node], Op.CERTIFY, {"revoke": True})).values()
        # Who is shut out may be so before he hears of it; then the next one tells.
        if not isinstance(answer, str) or REVOKED in answer:
            return
        reason = f"node {node.id}: {answer}"
    raise TerminalError(f"this host's certificate is not revoked: {reason}")


def is_to_renew(directory: Path) -> bool:
    """Return whether a third of its time, or less, is left of a certificate. Raises UsageError."""
    return describe(directory).until - time.time() < DAYS * DAY_S / 3


async def renew(session: Session, directory: Path, *, now: bool = False) -> bool:
    """Get a newer certificate for the same key, if it is time to; returns whether it was.

    It is, too, when another authority takes over. Then this host trusts that one from here on, or
    the former one no more; so does its etcd, which is restarted for it.

    Args:
        now: in any case.

    Raises:
        UsageError: the files cannot be read, or written.
        TerminalError: the cluster gives none, or etcd cannot be restarted now.
    """
    key, me = public_pem(read_key(directory)), describe(directory)
    security = await session.setting("security", SecurityRecord())
    known = await session.catalog.records.get(session.keys.identity(me.id), IdentityRecord)
    is_behind = bool(security.rotation) and not (known and known.follows(security))
    if not (now or is_behind or is_to_renew(directory)):
        return False
    if security.authorities and (known is None or known.trusts != security.trusted):
        replace(directory / AUTHORITY, "".join(security.authorities.values()).encode())
        if EtcdRestart.is_needed(directory):
            await EtcdRestart(session, me).do()
    new = await ask_for_certificate(session, key, known_at=me.addresses, trusts=security.trusted)
    if (given := read_certificate(new)).id != me.id:
        raise TerminalError(
            f"{me.name} was given a certificate of {given.name}: nothing is changed"
        )
    replace(directory / CERTIFICATE, new)
    if given.authority != me.authority:
        # The cluster goes by it when it has seen it in use.
        await renew(session, directory, now=True)
    return True


async def keep_renewed(session: Session, identity: Identity, *, now: bool = False) -> bool:
    """Renew this host's certificate as `renew` does, and lead on to what comes then.

    Where another authority takes over, the last host to do a step begins the next one.
    """
    me = identity.me
    rotation = AuthorityRotation(session.store, session.keys, me)
    is_renewed = False
    while True:
        is_renewed |= await renew(session, identity.directory, now=now and not is_renewed)
        if me.role not in (Role.NODE, Role.ADMIN) or not await rotation.go_on():
            return is_renewed


def read_key(directory: Path) -> PrivateKey:
    """Read the private key of an identity. Raises UsageError."""
    try:
        return load_private((directory / KEY).read_bytes())
    except OSError as error:
        raise UsageError(f"cannot read {directory / KEY}: {error.strerror}") from error


def trusted_in(authorities: str) -> set[str]:
    """Return the certificates of authorities that a file has, each in PEM. Raises UsageError."""
    try:
        found = x509.load_pem_x509_certificates(authorities.encode())
    except ValueError as error:
        raise UsageError(f"these are no certificates of authorities: {error}") from error
    return {one.public_bytes(Encoding.PEM).decode() for one in found}
