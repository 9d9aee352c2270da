"""`sheepctl identity renew`: a new certificate, even if the cluster refuses the expired one."""

from __future__ import annotations

from pathlib import Path

from sheepfs.admin.base.session import Where
from sheepfs.identity.authority import DAYS, Authority
from sheepfs.identity.credentials import describe, is_early
from sheepfs.identity.files import CERTIFICATE, replace
from sheepfs.identity.roles import Role
from sheepfs.identity.verification import verify_for
from sheephost.machine.machine import Machine
from sheephost.restore.stored_authority import stored_authority
from sheephost.system.enrollment import is_renewal_due, read_key, refuse_expired, renew

STOPGAP_DAYS = DAYS // 4
"""So few that the next upkeep renews the certificate again, and the cluster learns of it."""


async def renew_in_cluster(
    machine: Machine, where: Where, directory: Path, etcd_data: Path, *, now: bool = False
) -> bool:
    """Renew a certificate if that is due, or `now`; return whether it was. Raises SheepError."""
    if stored := _stored(etcd_data, directory):
        _sign(directory, stored, STOPGAP_DAYS)
        return True
    refuse_expired(machine, directory)
    # The cluster issues the certificate for the id that the caller authenticates with.
    machine.use_identity(directory)
    async with machine.open_session(where) as session:
        is_renewed = await renew(machine, session, directory, now=now)
        if is_renewed and session.catalog.secrets.may_hold_key:
            await session.catalog.secrets.key()  # Pins the key that a rotation has made.
    return is_renewed


def renew_with_authority(directory: Path, authority: Path, *, now: bool = False) -> bool:
    """Like `renew_in_cluster`, but a saved authority signs."""
    is_due = now or is_renewal_due(directory) or is_early(directory)
    if is_due:
        _sign(directory, Authority.load(authority), DAYS)
    return is_due


def _stored(etcd_data: Path, directory: Path) -> Authority | None:
    """Return the authority in this host's etcd, if it is to renew an invalid certificate."""
    me = describe(directory)
    # The cluster forgets other identities once they have expired.
    if me.role is not Role.NODE or not (me.is_over or is_early(directory)):
        return None
    return stored_authority(etcd_data, directory)


def _sign(directory: Path, authority: Authority, days: int) -> None:
    """Renew a certificate without asking the cluster."""
    me, key = describe(directory), read_key(directory).public_key()
    new = authority.certify(me.id, me.name, key, days, me.addresses)
    verify_for(directory, new)
    replace(directory / CERTIFICATE, new)
