"""`sheepctl cluster upgrade`: which host is next, and when it may restart."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import trio

from sheepfs import __version__
from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.nodes.nodes import look_without, say_without
from sheepfs.core.clustermap import ClusterMap, endpoint
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.node_status import Statuses, answering, reports_of
from sheepfs.metadata.identities import Identities
from sheepfs.metadata.older_programs import refuse_older_daemons, refuse_older_mounts
from sheepfs.runtime.feedback import note
from sheepfs.version import age_key
from sheephost.machine.machine import Machine
from sheephost.plan.guard import run_plan
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.restore.sealing import SAVE_THE_KEY, keep_sealed

POLL_S = 1.0
SILENT_POLLS = 10
"""A node that has not answered so many times is doing more than an ordinary restart."""
CONVERSION = (
    'a node with "files to convert" in sheepctl node list converts all of them at its restart,'
    " and serves nothing meanwhile: see docs/operation/upgrade.md"
)
Hosts = dict[str, list[int]]
"""Address of a host -> nodes there."""


class Upgraded(NamedTuple):
    """All storage daemons have this version. `sealing` has lines about the cluster's secrets."""

    sealing: Sequence[str]


async def upgrade_cluster(machine: Machine, operator: Operator, where: Where) -> Upgraded:
    """Tell the operator each host in turn, and wait until it is upgraded. Raises SheepError."""
    sealing: list[str] = []

    async def lead(left: Hosts) -> None:
        if left:
            note(CONVERSION)
        while left:
            await _lead_through(operator, session, *next(iter(left.items())))
            left = await hosts_behind(session)

    async def seal() -> None:
        sealing.extend(await finish(session))
        secrets = session.catalog.secrets
        # The daily upkeep may have made the key, and told only its log.
        if SAVE_THE_KEY not in sealing and secrets.may_hold_key and await secrets.key():
            sealing.extend(["The secrets in etcd are sealed.", SAVE_THE_KEY])

    async with machine.open_session(where) as session:
        steps = [
            Step("prepare the cluster", partial(begin, session)),
            Step("wait for each host's upgrade", partial(lead, await hosts_behind(session))),
            Step("do what had to wait for the last host", seal),
        ]
        await run_plan(operator, Plan(steps))
    return Upgraded(sealing)


async def begin(session: Session, may_administer: bool = True) -> None:
    """Prepare the cluster for this version. Raises SheepError: it cannot be upgraded as it runs."""
    await refuse_older_daemons(session.store, session.keys)
    await refuse_older_mounts(session.store, session.keys)
    if may_administer:
        await Identities(session.store, session.keys).follow_version()
    statuses = reports_of(await session.statuses(await session.cluster_map()))
    if any(status.version != __version__ for status in statuses.values()):
        _check_settled(statuses)


async def finish(session: Session) -> list[str]:
    """Do what had to wait for the last older daemon; return lines to show."""
    identities = Identities(session.store, session.keys)
    # Hosts that were upgraded by a reboot have not called `begin`.
    await identities.follow_version()
    await identities.finish_upgrade()
    return await keep_sealed(session)


async def _lead_through(operator: Operator, session: Session, host: str, nodes: list[int]) -> None:
    """Wait until a host may be upgraded, and then until it is."""
    names = ", ".join(map(str, nodes))
    told = False
    while (without := await look_without(session, nodes)).may_change:
        if not told:
            note(f"waiting until other nodes have what node {names} has")
            told = True
        await trio.sleep(POLL_S)
    if without.obstacles:
        raise TerminalError(without.obstacles[0])
    operator.tell(f"Now {host} (node {names}). Install version {__version__} there, then:")
    operator.tell("  systemctl restart 'sheepfs-storaged@*'")
    if without.stopped:
        note(f"while node {names} restarts, {say_without(without)}")
    polls = 0
    while True:
        cluster_map = await session.cluster_map()
        statuses = reports_of(await session.statuses(cluster_map))
        if not (left := behind(cluster_map, statuses, __version__).get(host)):
            return
        silent = [str(node) for node in left if not statuses[node].answers]
        polls = polls + 1 if silent else 0
        if polls == SILENT_POLLS:
            note(
                f"waiting for node {', '.join(silent)}, which does not answer: restart no other"
                " host. Its log tells why, such as a conversion:"
                " journalctl -u 'sheepfs-storaged@*'. If it is gone for good: sheepctl node remove"
            )
        await trio.sleep(POLL_S)


def _check_settled(statuses: Statuses) -> None:
    """Raise TerminalError if an older daemon has yet to settle what an outage has left.

    This version judges whole nodes instead of single objects, and cannot take that work over.
    """
    for node, status in sorted(answering(statuses).items()):
        if status.log_position is not None:
            continue
        problems = status.scrub.get("problems") or ()
        if status.diverged:
            what = "diverged copies. Choose a side: sheepctl cluster check --repair --keep SIDE"
        elif any(problem.get("what") == "outdated" for problem in problems):
            what = "outdated objects. Restore, delete or accept them: sheepctl cluster damage"
        elif status.suspects:
            what = "suspect objects. Start all nodes, and have them checked: sheepctl scrub start"
        else:
            continue
        raise TerminalError(f"the upgrade cannot begin while node {node} has {what}")


async def hosts_behind(session: Session) -> Hosts:
    """Return the hosts with nodes that are older than this program or do not answer.

    Raises UsageError: one is newer.
    """
    cluster_map = await session.cluster_map()
    return behind(cluster_map, await session.statuses(cluster_map), __version__)


def behind(cluster_map: ClusterMap, statuses: Statuses, version: str) -> Hosts:
    """Return the hosts with nodes that do not answer, then those with older versions.

    Raises UsageError: one is newer than `version`.
    """
    found: Hosts = {}
    reports = reports_of(statuses)
    for node in sorted(cluster_map.nodes.values(), key=lambda node: node.id):
        theirs = reports[node.id].version
        if age_key(theirs) > age_key(version):
            raise UsageError(
                f"node {node.id} has version {theirs}, and this program {version}: install the"
                " newest one here first"
            )
        if theirs != version:
            host = endpoint(node.address).rpartition(":")[0]
            found.setdefault(host, []).append(node.id)
    silent = {node for node, report in reports.items() if not report.answers}
    return dict(sorted(found.items(), key=lambda item: silent.isdisjoint(item[1])))
