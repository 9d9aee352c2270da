"""`sheepctl identity rotate`: a new cluster key and a new authority replace the current ones."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.base.settings import ENCRYPTION, EXPORTS
from sheepfs.core.errors import SheepError, TerminalError
from sheepfs.core.records import IdentityRecord, SecurityRecord
from sheepfs.metadata.authority_rotation import AuthorityRotation
from sheepfs.metadata.identities import Identities
from sheepfs.runtime.feedback import note
from sheephost.drives.drive_sealing import CONFIRM_THE_KEY, KEEP_THE_EARLIER_KEY, try_to_seal
from sheephost.machine.machine import Machine
from sheephost.plan.guard import run_plan
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.plan.unfinished import recorded
from sheephost.restore.metadata_copies import copy_to_drives, drives_in_use
from sheephost.restore.sealing import SAVE_THE_KEY, drop_history, replace_key
from sheephost.system.enrollment import unregistered


class Rotated(NamedTuple):
    """The step that the rotation has reached, and the identities for which it waits there."""

    security: SecurityRecord
    behind: Sequence[IdentityRecord]


async def rotate(
    machine: Machine, operator: Operator, where: Where, *, begins: bool = False
) -> Rotated:
    """Take a rotation as far as it goes now. Raises SheepError."""
    async with machine.open_session(where) as session:
        me = machine.identity.me if machine.identity else None
        rotation = AuthorityRotation(session.store, session.keys, me, session.compare_clocks)
        steps = []
        if begins:
            await _refuse_unknown(session)
            begin = partial(_begin, machine, session, rotation, where.cluster)
            steps += [
                Step("replace the cluster key, and begin the rotation", begin),
                Step("drop the secrets' history", partial(_drop_history, session)),
                Step("copy the metadata", partial(_copy_metadata, machine, session, where)),
                Step("give this host's drives the new key", partial(try_to_seal, machine, session)),
            ]
        steps.append(Step("advance the rotation", partial(_advance, rotation)))
        await run_plan(operator, Plan(steps))
        behind = await rotation.behind()
        return Rotated(await Identities(session.store, session.keys).security(), behind)


async def _drop_history(session: Session) -> None:
    for line in await drop_history(session):
        note(line)


async def _copy_metadata(machine: Machine, session: Session, where: Where) -> None:
    # The other hosts' followers renew their drives' copies, but write to no target.
    if (await EXPORTS.get(session)).since and drives_in_use(machine):
        await copy_to_drives(machine, where, to_targets=True)


async def _advance(rotation: AuthorityRotation) -> None:
    while await rotation.go_on():
        pass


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
        note("a rotation is already running. After a new leak, finish it and begin another")
    elif await replace_key(session):
        note(f"The cluster has a new key. {SAVE_THE_KEY}")
        if (await ENCRYPTION.get(session)).is_used:
            note(CONFIRM_THE_KEY)
        note(KEEP_THE_EARLIER_KEY)


async def _refuse_unknown(session: Session) -> None:
    """Raise TerminalError if a client is unregistered: a rotation would not wait for it."""
    statuses = await session.reports(await session.cluster_map())
    if unknown := await unregistered(session, statuses):
        raise TerminalError(
            f"not begun, as these are not in `sheepctl identity list`: {', '.join(unknown)}."
            " `sheepctl identity renew --force` there puts them in"
        )
