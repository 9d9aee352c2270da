"""Obtaining, renewing and revoking this host's certificate."""

from __future__ import annotations

import dataclasses
import shutil
import time
from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes.clock_skew import MOST_SKEW_S, clock_offsets, cluster_offset, describe_skew
from sheepfs.core.errors import MALFORMED, TerminalError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.node_status import Statuses, reports_of
from sheepfs.core.records import IdentityRecord, SecurityRecord
from sheepfs.core.wire import Op
from sheepfs.identity import files
from sheepfs.identity.authority import DAYS, Authority, new_id
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.identity.credentials import TOKEN, Identity, Peer, describe, is_early, read_certificate
from sheepfs.identity.files import AUTHORITY, AUTHORITY_KEY, CERTIFICATE, KEY, read_pem, replace
from sheepfs.identity.private_key import PrivateKey, load_private, load_public, public_pem
from sheepfs.identity.roles import REVOKED, Role
from sheepfs.identity.succession import checked_authorities
from sheepfs.identity.verification import CertificateError, verify, verify_for
from sheepfs.metadata.authority_rotation import AuthorityRotation
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.identities import DAY_S, Identities
from sheepfs.metadata.transactions import Draft, Records
from sheephost.machine.files import sync
from sheephost.machine.machine import Machine
from sheephost.system.etcd_restart import EtcdRestart
from sheephost.system.host_plan import share_identity

_ENCRYPTS = "encrypt"
MARGIN_S = 1800.0
"""A new certificate must also suit peers whose clocks are so far behind: half its backdating."""
RENEW_BEFORE_S = DAYS * DAY_S / 3


def make_authority(machine: Machine, cluster: str, address: str) -> None:
    """Make a new cluster's authority, and this host's certificate."""
    authority = _new_authority(machine)
    if authority is None:
        authority = Authority.create(cluster)
        _remove(machine.new_authority, AUTHORITY, AUTHORITY_KEY)
        authority.save(machine.new_authority)
    _remove(machine.identity_dir, KEY, CERTIFICATE)
    known_at = addresses(address)
    authority.issue(new_id(Role.NODE), host_name(machine), machine.identity_dir, addresses=known_at)
    share_identity(machine)


def _new_authority(machine: Machine) -> Authority | None:
    """Return a new cluster's authority; None also if saving or removing it was interrupted."""
    is_whole = all((machine.new_authority / file).exists() for file in (AUTHORITY, AUTHORITY_KEY))
    return Authority.load(machine.new_authority) if is_whole else None


def _remove(directory: Path, *names: str) -> None:
    for name in names:
        (directory / name).unlink(missing_ok=True)


def refuse_second_cluster(machine: Machine, authorities: str = "") -> None:
    """Raise UsageError if this host is in a cluster already.

    Args:
        authorities: CA certificates of the cluster to join; empty when creating a cluster.
    """
    mine = machine.identity_dir / AUTHORITY
    if authorities and is_init_begun(machine):
        raise UsageError(
            "`sheepctl cluster init` began to make another cluster on this host: `sheepctl leave`"
            " undoes that"
        )
    if not mine.exists() or is_init_begun(machine):
        return
    if authorities and trusted_in(mine.read_text()) & trusted_in(authorities):
        return
    raise UsageError(
        "this host is in a cluster already, or still has the certificate of one. If that cluster"
        " runs, `sheepctl leave` takes the host out. If it is gone, `sheepctl host reset` erases"
        " what is left of it here"
    )


def is_init_begun(machine: Machine) -> bool:
    """Return whether `sheepctl cluster init` was started here and did not finish."""
    return machine.new_authority.exists()


def note_init_encrypts(machine: Machine) -> None:
    """Record --encrypt until `sheepctl cluster init` has finished, or is undone."""
    files.write(machine.new_authority / _ENCRYPTS, b"", 0o644)


def init_encrypts(machine: Machine) -> bool:
    """Return whether an unfinished `sheepctl cluster init` was given --encrypt."""
    return (machine.new_authority / _ENCRYPTS).exists()


def host_name(machine: Machine) -> str:
    """Return the name for this host's certificate."""
    return machine.name()[:64]


def addresses(address: str | None) -> Sequence[str]:
    """Return the addresses of this host's etcd, if it has one."""
    return (address, "127.0.0.1") if address else ()


async def keep_authority(machine: Machine, store: Etcd, cluster: str) -> None:
    """Move a new cluster's authority into etcd, and require certificates from now on.

    Raises TerminalError: etcd has another cluster of this name.
    """
    if authority := _new_authority(machine):
        await _adopt(machine, store, Keys(cluster), authority)
        _remove(machine.new_authority, AUTHORITY_KEY, AUTHORITY)


def end_init(machine: Machine) -> None:
    """Remove the directory that `keep_authority` leaves as the mark of an unfinished init."""
    if is_init_begun(machine):
        shutil.rmtree(machine.new_authority)
        sync(machine.new_authority.parent)


async def _adopt(machine: Machine, store: Etcd, keys: Keys, authority: Authority) -> None:
    identities = Identities(store, keys)
    # An authority that is there already may be another cluster's, which `adopt` refuses.
    if not await store.get(keys.authority) and await identities.secrets.key() is None:
        await identities.secrets.install(ClusterKey.generate())
    await identities.adopt(authority)

    async def require(draft: Draft) -> None:
        # After an interrupted attempt, the record may list revoked certificates.
        found = await draft.get(keys.setting("security"), SecurityRecord) or SecurityRecord()
        draft.put(keys.setting("security"), dataclasses.replace(found, required=True))

    await Records(store, keys).commit(require)
    me = describe(machine.identity_dir)
    await identities.register(me.id, me.name, me.until)
    await identities.limit_etcd()


async def ask_for_certificate(
    machine: Machine,
    session: Session,
    key: str,
    name: str = "",
    known_at: Sequence[str] = (),
    trusts: str = "",
) -> bytes:
    """Have any storage daemon issue a certificate for a key, and check it.

    Args:
        key: as returned by `public_pem`.
        name: this host's name, if it authenticates with a token.
        trusts: ids of the authorities that this host trusts from now on.

    Raises:
        TerminalError: no daemon issued one that is valid by this clock and the cluster's.
    """
    wanted = {"key": key, "name": name, "addresses": list(known_at), "trusts": trusts}
    if (identity := machine.identity) is None:
        raise TerminalError("no certificate: asking for one needs a certificate or a token")
    cluster_map = await session.cluster_map()
    security = await session.setting("security", SecurityRecord())
    authorities = read_pem(identity.directory / AUTHORITY)
    if identity.me.is_token and security.authorities:
        authorities = checked_authorities(security, identity.directory).encode()
    # A signer on this host would share its wrong clock.
    offsets = {} if identity.me.is_token else clock_offsets(await session.statuses(cluster_map))
    if abs(usual_s := cluster_offset(offsets)) > MARGIN_S:
        raise TerminalError(f"no certificate: this host's clock is {describe_skew(-usual_s)}")
    skewed = {n for n, offset_s in offsets.items() if abs(offset_s - usual_s) > MOST_SKEW_S}
    reason, refusal = "the cluster has no storage daemon", ""
    for node in sorted(cluster_map.nodes.values(), key=lambda node: node.id in skewed):
        (answer,) = (await session.ask([node], Op.CERTIFY, wanted)).values()
        if isinstance(answer, str):
            reason = f"node {node.id}: {answer}"
            continue
        try:
            new, now = str(answer["certificate"]).encode(), time.time()
            verify(new, load_public(key), authorities, now - MARGIN_S, now + RENEW_BEFORE_S)
            _check_subject(read_certificate(new), identity.me, known_at)
            return new
        except (CertificateError, *MALFORMED) as error:
            refusal = f"node {node.id} sent a bad one: {error}"
    raise TerminalError(f"no certificate: {refusal or reason}")


def _check_subject(given: Peer, me: Peer, known_at: Sequence[str]) -> None:
    if given.role is not me.role or not (me.is_token or given.id == me.id):
        raise CertificateError(f"the certificate is for the {given.role.value} {given.name}")
    if len(given.addresses) < len(known_at):
        raise CertificateError("the certificate lacks an address of this host's etcd")


async def give_up_certificate(session: Session) -> None:
    """Have any storage daemon revoke this host's certificate.

    Raises TerminalError: no daemon revoked it.
    """
    reason = "the cluster has no storage daemon"
    for node in (await session.cluster_map()).nodes.values():
        (answer,) = (await session.ask([node], Op.CERTIFY, {"revoke": True})).values()
        # Revocation may cut the connection before the reply; the next node then reports REVOKED.
        if not isinstance(answer, str) or REVOKED in answer:
            return
        reason = f"node {node.id}: {answer}"
    raise TerminalError(f"this host's certificate is not revoked: {reason}")


async def certificates_of(machine: Machine, session: Session, host: str) -> list[IdentityRecord]:
    """Return the identities of hosts with this name, except the one that this program uses."""
    own = machine.identity.me.id if machine.identity else ""
    roles = (Role.NODE.value, Role.MOUNT.value)
    known = await Identities(session.store, session.keys).all()
    hosts = (who for who in known if who.role in roles and who.name != TOKEN and who.id != own)
    return [who for who in hosts if who.name == host[:64]]


async def unregistered(session: Session, statuses: Statuses) -> list[str]:
    """Return the ids of identities that are connected but not registered."""
    known = {who.id for who in await Identities(session.store, session.keys).all()}
    answers = reports_of(statuses).values()
    return sorted({id_ for answer in answers for id_ in answer.identities} - known)


async def revoke_host(machine: Machine, session: Session, host: str) -> None:
    """Revoke the certificates that `certificates_of` finds."""
    for who in await certificates_of(machine, session, host):
        await Identities(session.store, session.keys).revoke(who)


def refuse_expired(machine: Machine, directory: Path) -> None:
    """Raise TerminalError, with the remedy, if a certificate is not valid: nobody would answer."""
    if (me := describe(directory)).is_over or is_early(directory):
        day = time.strftime("%Y-%m-%d", time.localtime(me.until))
        what = f"expired on {day}" if me.is_over else "is not valid yet"
        raise TerminalError(
            f"the certificate in {directory} {what}. If this host's clock is right: as"
            " root, run `sheepctl identity renew` on each host that keeps metadata (with"
            f" --etcd-data DIR if etcd's data is not in {machine.etcd_data}); other hosts then"
            " `sheepctl join` with a new token. With a saved authority: `sheepctl identity renew"
            " --authority DIR`"
        )


def is_renewal_due(directory: Path) -> bool:
    """Return whether a certificate has less than a third of a year left. Raises UsageError."""
    return describe(directory).until - time.time() < RENEW_BEFORE_S


async def renew(machine: Machine, session: Session, directory: Path, *, now: bool = False) -> bool:
    """Renew a certificate for the same key if that is due; return whether it was renewed.

    Renewal is also due during an authority rotation. This host then starts trusting the new
    authority, or stops trusting the old one. Its etcd is restarted to do the same.

    Args:
        now: renew even if it is not due.

    Raises:
        UsageError: the files cannot be read, or written.
        TerminalError: the cluster issues none, or etcd cannot be restarted now.
    """
    key, me = public_pem(read_key(directory)), describe(directory)
    security = await session.setting("security", SecurityRecord())
    known = await session.catalog.records.get(session.keys.identity(me.id), IdentityRecord)
    is_behind = bool(security.rotation) and not (known and known.follows(security))
    if not (now or is_behind or is_renewal_due(directory)):
        return False
    if security.authorities and (known is None or known.trusts != security.trusted):
        authorities = checked_authorities(security, directory).encode()
        verify_for(directory, read_pem(directory / CERTIFICATE), authorities)
        replace(directory / AUTHORITY, authorities)
        if EtcdRestart.is_needed(machine, directory):
            await EtcdRestart(machine, session, me).do()
    new = await ask_for_certificate(
        machine, session, key, known_at=me.addresses, trusts=security.trusted
    )
    if (given := read_certificate(new)).id != me.id:
        raise TerminalError(
            f"{me.name} was given a certificate of {given.name}: nothing is changed"
        )
    replace(directory / CERTIFICATE, new)
    if given.authority != me.authority:
        # The cluster counts the new certificate only once it has seen it in use.
        await renew(machine, session, directory, now=True)
    return True


async def keep_renewed(
    machine: Machine, session: Session, identity: Identity, *, now: bool = False
) -> bool:
    """Renew this host's certificate as `renew` does, and advance any authority rotation.

    The last host to finish a step of the rotation begins the next one.
    """
    me = identity.me
    rotation = AuthorityRotation(session.store, session.keys, me, session.compare_clocks)
    if me.role in (Role.NODE, Role.ADMIN):
        await rotation.endorse()
    is_renewed = False
    while True:
        is_renewed |= await renew(machine, session, identity.directory, now=now and not is_renewed)
        if me.role not in (Role.NODE, Role.ADMIN) or not await rotation.go_on():
            return is_renewed


def read_key(directory: Path) -> PrivateKey:
    """Read the private key of an identity. Raises UsageError."""
    try:
        return load_private(read_pem(directory / KEY))
    except OSError as error:
        raise UsageError(f"cannot read {directory / KEY}: {error.strerror}") from error
    except ValueError as error:
        raise UsageError(f"{directory} holds no identity: {error}") from error


def trusted_in(authorities: str) -> set[str]:
    """Split a bundle of CA certificates into single ones, in PEM. Raises UsageError."""
    try:
        found = x509.load_pem_x509_certificates(authorities.encode())
    except ValueError as error:
        raise UsageError(f"these are not certificates of authorities: {error}") from error
    return {one.public_bytes(Encoding.PEM).decode() for one in found}
