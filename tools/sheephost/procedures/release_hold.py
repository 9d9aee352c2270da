"""`sheepctl metadata release`: after a restore, the nodes may free unused data again."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.base.text import moment
from sheepfs.admin.repair.restored_metadata import Hold, get_hold, release
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.recovery import sources
from sheepfs.recovery.hold import awaits_adoption
from sheephost.machine.machine import Machine
from sheephost.plan.guard import execute, get_consent
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.restore.adoption_report import at_stake

_RELEASING = """\
A release deletes data that sheepctl rescue can still rebuild: of disks and snapshots that were made
after the restored metadata, and of disks that were moved, copied into or rolled back after it.
The trash expires again. To keep that data, first give it names: sheepctl metadata adopt"""


class Released(NamedTuple):
    """The hold as it was found, and the plan that has run; None if there was nothing to release."""

    hold: Hold
    plan: Plan | None


async def release_hold(
    machine: Machine, operator: Operator, where: Where, *, can_consent: bool = True
) -> Released:
    """End the hold, and go on without any newer copies of the metadata. Raises SheepError.

    Args:
        can_consent: False refuses before the plan is made, which reads all disks' maps.
    """
    async with machine.open_client(where) as client:
        hold, session = await get_hold(client), client.session
        newer = await sources.newer_copies(session.store, session.keys, await session.cluster_map())
        if not (hold.is_held or newer):
            return Released(hold, None)
        if hold.obstacle:
            raise TerminalError(f"nothing was released: {hold.obstacle}")
        if not (can_consent or operator.is_dry_run):
            raise UsageError("nothing was changed: with --json, add --yes")
        plan = await _plan_release(client, hold) if hold.is_held else Plan()
        plan = _without_newer(plan, session, newer)
        get_consent(operator, plan)
        await execute(operator, plan)
    return Released(hold, plan)


async def _plan_release(client: Client, hold: Hold) -> Plan:
    stakes = await at_stake(client) or ["No disk is doubtful, and no map lacks a name."]
    reasons = [f"held because {reason}" for reason in hold.reasons]
    is_early = await awaits_adoption(client.session.store, client.session.keys)
    return Plan(
        [Step("let the nodes free unused data", partial(release, client, hold))],
        warnings=[*reasons, *_RELEASING.splitlines(), *stakes],
        last_copies=["the data that still awaits `sheepctl metadata adopt`"] if is_early else [],
        remedy="Run `sheepctl metadata adopt` first",
    )


def _without_newer(plan: Plan, session: Session, newer: Sequence[sources.NewerCopyRecord]) -> Plan:
    """Add the decision to go on without the newer copies that hosts have reported."""
    if not newer:
        return plan
    dismiss = partial(sources.dismiss, session.store, session.keys, newer)
    unused = [
        f"The NEWER metadata on {one.host}, of {moment(one.created)}, stays unused."
        for one in newer
    ]
    steps = [*plan.steps, Step("go on without the newer metadata", dismiss)]
    return replace(plan, steps=steps, warnings=[*plan.warnings, *unused])
