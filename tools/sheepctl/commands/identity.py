"""The commands of `sheepctl identity`."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Iterable
from pathlib import Path

from sheepctl.output import answer, print_facts, print_json, print_table, say
from sheepctl.terminal import Terminal, machine_of, where_of
from sheepfs.admin.base.session import open_session
from sheepfs.admin.base.text import moment
from sheepfs.core.errors import UsageError
from sheepfs.core.records import IdentityRecord, Rotation
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.credentials import describe
from sheepfs.identity.files import KEY
from sheepfs.identity.roles import Role
from sheepfs.metadata.identities import DAY_S, Identities
from sheepfs.net.transport import TCP
from sheephost.procedures import rotate
from sheephost.restore import renewal
from sheephost.restore.sealing import seal

MOST_DAYS = 3650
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
    text = f"{directory} has the authority now. Its key can impersonate anyone."
    return answer(arguments, {"directory": str(directory)}, text)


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
    text = f"{directory} has a copy of the authority. Its key can impersonate anyone."
    return answer(arguments, {"directory": str(directory)}, text)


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
        authority = Path(arguments.authority)
        is_renewed = renewal.renew_with_authority(directory, authority, now=arguments.force)
    else:
        etcd_data = Path(arguments.etcd_data or machine.etcd_data)
        is_renewed = await renewal.renew_in_cluster(
            machine, where_of(arguments), directory, etcd_data, now=arguments.force
        )
    until = describe(directory).until
    what = "has a new certificate, valid" if is_renewed else "is not renewed yet: it is valid"
    text = f"{directory} {what} until {moment(until)}"
    return answer(arguments, {"renewed": is_renewed, "until": until}, text)


async def identity_rotate(arguments: Namespace) -> int:
    machine, where = machine_of(arguments), where_of(arguments)
    operator = Terminal(arguments, is_quiet=True)
    security, behind = await rotate.rotate(machine, operator, where, begins=arguments.begin)
    if arguments.json:
        content = {"step": security.rotation or None, "authorities": list(security.authorities)}
        print_json({**content, "behind": [who.content() for who in behind]})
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
