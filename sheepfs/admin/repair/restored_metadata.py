"""The operator's decisions after a restore of metadata (docs/operation/metadata.md)."""

from __future__ import annotations

from dataclasses import dataclass

from sheepfs.admin.base.client import Client, with_session
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.text import some_of
from sheepfs.admin.repair.adoption import complete_known_disks
from sheepfs.admin.repair.doubts import marked_disks
from sheepfs.cluster.unknown_layers import record_unknown_layers
from sheepfs.core.clustermap import NodeState
from sheepfs.core.doubt import ADOPT
from sheepfs.core.errors import TerminalError
from sheepfs.recovery import hold as restore_hold


@dataclass(frozen=True, slots=True)
class Hold:
    """Whether collection is held, and why.

    Attributes:
        awaited: the nodes without which nothing is served.
        obstacle: why the hold cannot be released now; empty if it can.
    """

    is_held: bool
    reasons: tuple[str, ...] = ()
    awaited: tuple[int, ...] = ()
    obstacle: str = ""


@with_session
async def get_hold(session: Session) -> Hold:
    """Return what the last restore has left to decide."""
    found = await session.cluster_map()
    if found.restore is None:
        return Hold(False)
    statuses = await session.reports(found)
    answering = {node for node, status in statuses.items() if status.answers}
    up = {n for n in answering if found.nodes[n].state is not NodeState.DOWN}
    obstacle = ""
    if found.awaits_saved_maps:
        obstacle = "the nodes have not all started: sheepctl cluster status"
    elif absent := sorted(found.nodes.keys() - up):
        obstacle = (
            f"node {', '.join(map(str, absent))} is not accounted for: start it, or if it never"
            f" comes back: sheepctl node remove {absent[0]}"
        )
    else:
        obstacle = await _open_doubts(session)
    reasons, awaited = restore_hold.reasons_to_hold(found), restore_hold.awaited(found, answering)
    return Hold(True, tuple(reasons), tuple(awaited), obstacle)


async def _open_doubts(session: Session) -> str:
    if names := list(await marked_disks(session.catalog)):
        return f"these disks are doubtful: {some_of(names)}. For the commands that decide: {ADOPT}"
    return ""


@with_session
async def resume(session: Session) -> None:
    """Serve without the awaited nodes, by the newest map of the others. The hold stays.

    Raises TerminalError: no node has started. All drives would then count as another side.
    """
    is_open = (await session.cluster_map()).awaits_saved_maps
    if is_open and not await restore_hold.running_nodes(session.store, session.keys):
        raise TerminalError(
            "no node has started yet, so nothing can be served. Start the nodes that are left,"
            " and then see: sheepctl metadata status"
        )
    await restore_hold.stop_waiting(session.store, session.keys)


async def release(client: Client, hold: Hold) -> None:
    """Let the nodes free what the metadata does not name.

    Raises TerminalError: `hold` has an obstacle, there are more reasons by now, or a known disk
    would lose data.
    """
    if hold.obstacle:
        raise TerminalError(f"nothing was released: {hold.obstacle}")
    async with client.connect() as cluster:
        await complete_known_disks(cluster)
        await record_unknown_layers(cluster, unnamed=False)
    # An adoption may have run since `hold` was read.
    if obstacle := await _open_doubts(client.session):
        raise TerminalError(f"nothing was released: {obstacle}")
    if not await restore_hold.release(client.session.store, client.session.keys, hold.reasons):
        raise TerminalError(
            "the cluster changed meanwhile, and nothing was released: run the command again"
        )
