"""The commands of `sheepctl identity`."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Iterable
from pathlib import Path

from sheepctl.output import answer, print_facts, print_json, print_table, say
from sheepctl.terminal import machine_of
from sheepfs.admin.base.session import Session, open_session
from sheepfs.admin.base.settings import ENCRYPTION, EXPORTS
from sheepfs.admin.base.text import moment
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.core.node_status import Statuses, reports_of
from sheepfs.core.records import IdentityRecord, Rotation
from sheepfs.identity.authority import DAYS, Authority, new_id
from sheepfs.identity.credentials import describe, is_early
from sheepfs.identity.files import CERTIFICATE, KEY, replace
from sheepfs.identity.roles import Role
from sheepfs.identity.verification import verify_for
from sheepfs.metadata.authority_rotation import AuthorityRotation
from sheepfs.metadata.identities import DAY_S, Identities
from sheepfs.net.transport import TCP
from sheephost.drives.drive_sealing import CONFIRM_THE_KEY, KEEP_THE_EARLIER_KEY, try_to_seal
from sheephost.machine.machine import Machine
from sheephost.plan.unfinished import recorded
from sheephost.restore.metadata_copies import copy_to_drives, drives_in_use
from sheephost.restore.sealing import SAVE_THE_KEY, drop_history, replace_key, seal
from sheephost.restore.stored_authority import stored_authority
from sheephost.system.enrollment import is_renewal_due, read_key, refuse_expired, renew

MOST_DAYS = 3650
STOPGAP_DAYS = DAYS // 4
"""So few that the next upkeep renews the certificate again, and the cluster learns of it."""
_STEPS = {
    Rotation.TRUST: "all must trust the new authority, too",
    Rotation.RENEW: "all must get certificates of the new authority",
    Rotation.FORGET: "certificates of the old authority are refused; all must stop trusting it",
}
_HOW_TO_GO_ON = """
Hosts do it by themselves within a day, at once by `sheepctl host upkeep` there. Others do it by
`sheepctl identity renew DIR`; for a host that is gone, run `sheepctl identity revoke NAME` here."""


async def identity_authority(arguments: Namespace) -> int:
    directory = Path(arguments.directory)
    Authority.create(directory.name).save(directory)
    return answer(
        arguments,
        {"directory": str(directory)},
        f"{directory} has the authority now. Its key can impersonate anyone.",
    )


async def identity_adopt(arguments: Namespace) -> int:
    authority = Authority.load(Path(arguments.directory))
    async with open_session(arguments) as session:
        identities = Identities(session.store, session.keys)
        # First, so that the authority's key is never in etcd as plain text.
        for line in await seal(session):
            say(line)
        await identities.adopt(authority)
        if TCP.identity is not None:
            me = TCP.identity.me
            await identities.register(me.id, me.name, me.until)
    return answer(
        arguments,
        {"directory": arguments.directory},
        f"the cluster has its authority now. Keep a copy of {arguments.directory} away from the "
        "cluster: you need it again if etcd loses its data",
    )


async def identity_save(arguments: Namespace) -> int:
    directory = Path(arguments.directory)
    async with open_session(arguments) as session:
        (await Identities(session.store, session.keys).authority()).save(directory)
    return answer(
        arguments,
        {"directory": str(directory)},
        f"{directory} has a copy of the authority. Its key can impersonate anyone.",
    )


async def identity_issue(arguments: Namespace) -> int:
    if not 1 <= arguments.days <= MOST_DAYS:
        raise UsageError(f"--days {arguments.days}: use 1 to {MOST_DAYS}")
    to = Path(arguments.to or arguments.name)
    id_ = new_id(Role(arguments.role))
    if arguments.authority:
        authority = Authority.load(Path(arguments.authority))
        authority.issue(id_, arguments.name, to, arguments.days, arguments.address)
    else:
        if (to / KEY).exists():
            raise UsageError(f"{to} has a certificate already: choose another directory with --to")
        async with open_session(arguments) as session:
            identities = Identities(session.store, session.keys)
            await identities.issue(to, id_, arguments.name, arguments.days, arguments.address)
    return answer(
        arguments,
        {"directory": str(to), "role": arguments.role, "name": arguments.name, "id": id_},
        f"{to} has a certificate for the {arguments.role} {arguments.name}, valid for"
        f" {arguments.days} days",
    )


async def identity_renew(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    directory = _directory(arguments)
    if arguments.authority:
        is_renewed = arguments.force or is_renewal_due(directory) or is_early(directory)
        if is_renewed:
            _sign(directory, Authority.load(Path(arguments.authority)), DAYS)
    elif stored := _stored(machine, arguments, directory):
        _sign(directory, stored, STOPGAP_DAYS)
        is_renewed = True
    else:
        refuse_expired(machine, directory)
        # The cluster issues the certificate for the id that the caller authenticates with.
        TCP.use_identity(directory)
        async with open_session(arguments) as session:
            is_renewed = await renew(machine, session, directory, now=arguments.force)
            if is_renewed and session.catalog.secrets.may_hold_key:
                await session.catalog.secrets.key()  # Pins the key that a rotation has made.
    until = describe(directory).until
    what = "has a new certificate, valid" if is_renewed else "is not renewed yet: it is valid"
    return answer(
        arguments,
        {"renewed": is_renewed, "until": until},
        f"{directory} {what} until {moment(until)}",
    )


def _stored(machine: Machine, arguments: Namespace, directory: Path) -> Authority | None:
    """Return the authority in this host's etcd, if it is to renew an invalid certificate."""
    me = describe(directory)
    # The cluster forgets other identities once they have expired.
    if me.role is not Role.NODE or not (me.is_over or is_early(directory)):
        return None
    return stored_authority(Path(arguments.etcd_data or machine.etcd_data), directory)


def _sign(directory: Path, authority: Authority, days: int) -> None:
    """Renew a certificate without asking the cluster."""
    me, key = describe(directory), read_key(directory).public_key()
    new = authority.certify(me.id, me.name, key, days, me.addresses)
    verify_for(directory, new)
    replace(directory / CERTIFICATE, new)


async def identity_rotate(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    async with open_session(arguments) as session:
        me = TCP.identity.me if TCP.identity else None
        rotation = AuthorityRotation(session.store, session.keys, me, session.compare_clocks)
        if arguments.begin:
            await _refuse_unknown(session)
            await _begin(machine, session, rotation, arguments.cluster)
            for line in await drop_history(session):
                say(line)
            # The other hosts' followers renew their drives' copies, but write to no target.
            if (await EXPORTS.get(session)).since and drives_in_use(machine):
                await copy_to_drives(machine, arguments, to_targets=True)
            await try_to_seal(machine, session)
        while await rotation.go_on():
            pass
        behind = await rotation.behind()
        security = await Identities(session.store, session.keys).security()
    if arguments.json:
        print_json(
            {
                "step": security.rotation or None,
                "authorities": list(security.authorities),
                "behind": [who.content() for who in behind],
            }
        )
    elif security.rotation:
        step = [*Rotation].index(Rotation(security.rotation)) + 1
        print(f"step {step} of {len(Rotation)}: {_STEPS[Rotation(security.rotation)]}")
        print("\nStill waiting for:\n")
        print_identities(behind)
        print(_HOW_TO_GO_ON)
    else:
        ends = f" This one ends on {moment(TCP.identity.trusts_until)}." if TCP.identity else ""
        print(f"No other authority is about to take over.{ends}")
    return 0


async def _begin(
    machine: Machine, session: Session, rotation: AuthorityRotation, cluster: str
) -> None:
    """Replace the key, and begin the rotation. Only from then on does health show a rotation."""
    secrets = session.catalog.secrets
    key_id = await secrets.key_id()
    async with recorded(machine, session, "identity rotate", ["--begin"], "the authority") as work:
        try:
            await _replace_key(session)
        except SheepError:
            if not work.is_resumed and await secrets.key_id() == key_id:
                await work.end()  # It was refused, so there is nothing to finish.
            raise
        await rotation.begin(cluster)


async def _replace_key(session: Session) -> None:
    """Replace the cluster key before a rotation, or a stolen key would open the new authority."""
    identities = Identities(session.store, session.keys)
    await identities.authority()  # Without one, no rotation can follow.
    if (await identities.security()).rotation:
        say("a rotation is already running. After a new leak, finish it and begin another")
    elif await replace_key(session):
        say(f"The cluster has a new key. {SAVE_THE_KEY}")
        if (await ENCRYPTION.get(session)).is_used:
            say(CONFIRM_THE_KEY)
        say(KEEP_THE_EARLIER_KEY)


async def _refuse_unknown(session: Session) -> None:
    """Raise TerminalError if a client is unregistered: a rotation would not wait for it."""
    statuses = await session.reports(await session.cluster_map())
    if unknown := await unregistered(session, statuses):
        raise TerminalError(
            f"not begun, as these are not in `sheepctl identity list`: {', '.join(unknown)}."
            " `sheepctl identity renew --force` there puts them in"
        )


async def unregistered(session: Session, statuses: Statuses) -> list[str]:
    """Return the ids of identities that are connected but not registered."""
    known = {who.id for who in await Identities(session.store, session.keys).all()}
    answers = reports_of(statuses).values()
    return sorted({id_ for answer in answers for id_ in answer.identities} - known)


async def identity_list(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        found = await Identities(session.store, session.keys).all()
    if arguments.json:
        print_json([who.content() for who in found])
    else:
        print_identities(found)
    return 0


def print_identities(found: Iterable[IdentityRecord]) -> None:
    """Print identities as a table."""
    rows = ((who.name, who.role, who.id, moment(who.until)) for who in found)
    print_table(("NAME", "ROLE", "ID", "VALID UNTIL"), rows)


async def identity_revoke(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        identities = Identities(session.store, session.keys)
        found = [who for who in await identities.all() if arguments.who in (who.name, who.id)]
        if not found:
            raise UsageError(
                f"no certificate has the name {arguments.who!r}: see `sheepctl identity list`"
            )
        if len(found) > 1:
            known = ", ".join(f"{who.id} (until {moment(who.until)})" for who in found)
            raise UsageError(
                f"several certificates have the name {arguments.who!r}: name one of {known}"
            )
        (who,) = found
        if TCP.identity is not None and TCP.identity.me.id == who.id:
            raise UsageError("this command is using that certificate: use another host")
        await identities.revoke(who)
    return answer(arguments, [who.id], f"the {who.role} {who.name} ({who.id}) is revoked")


async def identity_show(arguments: Namespace) -> int:
    found = describe(_directory(arguments))
    left_days = int((found.until - time.time()) // DAY_S)
    if arguments.json:
        content = found._asdict()
        print_json({**content, "role": found.role.value})
    else:
        state = f"{left_days} days left" if left_days >= 0 else "it has ended"
        print_facts(
            [
                ("role", found.role.value),
                ("name", found.name),
                ("id", found.id),
                ("valid until", f"{moment(found.until)}: {state}"),
                ("signed by", found.authority),
                ("addresses", ", ".join(found.addresses) or "none: etcd cannot use it"),
            ]
        )
    return 0 if left_days >= 0 else 1


def _directory(arguments: Namespace) -> Path:
    """Return the directory that was named, or else that of this host's identity."""
    if arguments.directory:
        return Path(arguments.directory)
    if TCP.identity is None:
        raise UsageError("this host has no certificate: name a directory that has one")
    return TCP.identity.directory
