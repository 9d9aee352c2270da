"""Scrubbing, the nodes' background check of all replicas: its state, and a pass on demand."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import trio

from sheepfs.admin.base.client import Client, with_session
from sheepfs.admin.base.session import Answers, Session
from sheepfs.admin.base.settings import SCRUB
from sheepfs.admin.nodes.nodes import NodeNotFoundError
from sheepfs.admin.repair.object_users import User, users_of
from sheepfs.core.clustermap import Node, NodeState
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Op
from sheepfs.runtime.units import format_duration

if TYPE_CHECKING:
    from sheepfs.cluster.cluster import Cluster

USERS_TIMEOUT_S = 10.0
Connect = Callable[[], AbstractAsyncContextManager["Cluster"]]


@dataclass(frozen=True, slots=True)
class NodeScrub:
    """One node's scrubbing.

    Attributes:
        problem: why it does not answer.
        report: its daemon's counters and passes; empty if it does not answer.
    """

    node: int
    problem: str | None
    report: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class DamagedReplica:
    """What is wrong with one node's copy of an object, and in which blocks."""

    what: str
    detail: str
    blocks: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class AffectedFile:
    """A VDI or snapshot that uses a damaged object, and the byte offsets of the bad blocks."""

    name: str
    offsets: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class DamagedObject:
    """An object that cannot be repaired.

    Attributes:
        used_by: empty also if the cluster is in too much trouble to tell.
    """

    object: str
    oid: int
    nodes: Mapping[int, DamagedReplica]
    used_by: tuple[AffectedFile, ...]


@dataclass(frozen=True, slots=True)
class ScrubStatus:
    """The scrubbing of all nodes that are not down."""

    nodes: tuple[NodeScrub, ...]
    unrepairable: tuple[DamagedObject, ...]


@dataclass(frozen=True, slots=True)
class ScrubStart:
    """Which passes began on which nodes; `failed` says why they did not on others."""

    started: tuple[str, ...]
    nodes: tuple[int, ...]
    failed: Mapping[int, str]


async def get_scrub_status(
    session: Client | Session, connect: Connect | None = None
) -> ScrubStatus:
    """Ask the nodes what they have found.

    Args:
        connect: called only if there is damage, to find the disks that it affects. A client
            has its own.
    """
    if isinstance(session, Client):
        connect = connect or session.connect
    nodes, names = [], {}
    replicas: dict[int, dict[int, DamagedReplica]] = defaultdict(dict)
    for node, found in sorted((await ask_scrubbers(session)).items()):
        if isinstance(found, str):
            nodes.append(NodeScrub(node, found, {}))
            continue
        nodes.append(NodeScrub(node, None, {k: v for k, v in found.items() if k != "problems"}))
        for one in found["problems"]:
            names[one["oid"]] = one["object"]
            replicas[one["oid"]][node] = DamagedReplica(
                one["what"], one["detail"], (*one["blocks"],)
            )
    users = await _find_users(connect, list(replicas)) if replicas and connect else {}
    damaged = (
        DamagedObject(names[oid], oid, copies, _affected(copies, users.get(oid, ())))
        for oid, copies in replicas.items()
    )
    return ScrubStatus(tuple(nodes), tuple(damaged))


async def _find_users(connect: Connect, oids: list[int]) -> Mapping[int, Sequence[User]]:
    users: dict[int, list[User]] = {}
    with trio.move_on_after(USERS_TIMEOUT_S):
        try:
            async with connect() as cluster:
                users = await users_of(cluster, oids)
        except* SheepError:
            pass  # The cluster is in trouble: the objects are listed all the same.
    return users


def _affected(
    copies: Mapping[int, DamagedReplica], users: Sequence[User]
) -> tuple[AffectedFile, ...]:
    blocks = sorted({block for copy in copies.values() for block in copy.blocks})
    return tuple(
        AffectedFile(name, () if at is None else tuple(at + b * BLOCK_SIZE for b in blocks))
        for name, at in users
    )


@with_session
async def start_scrub(
    session: Session, *, light: bool = True, deep: bool = True, node: int | None = None
) -> ScrubStart:
    """Start passes now, on one node or on all.

    Raises:
        SheepError: scrubbing is paused.
        UsageError: there is no such node.
    """
    if not (await SCRUB.get(session)).enabled:
        raise SheepError("scrubbing is paused: sheepctl scrub resume lets it go on")
    kinds = [kind for kind, is_wanted in (("light", light), ("deep", deep)) if is_wanted]
    answers = await session.ask(await _nodes(session, node), Op.SCRUB, {"start": kinds})
    failed = {n: found for n, found in answers.items() if isinstance(found, str)}
    return ScrubStart(tuple(kinds), tuple(sorted(answers.keys() - failed)), failed)


@with_session
async def ask_scrubbers(session: Session) -> Answers:
    """Ask all nodes that are not down what their scrubbing has found."""
    return await session.ask(await _nodes(session, None), Op.SCRUB, {})


async def _nodes(session: Session, only: int | None) -> Sequence[Node]:
    nodes = (await session.cluster_map()).nodes
    if only is None:
        return [node for node in nodes.values() if node.state is not NodeState.DOWN]
    if only not in nodes:
        raise NodeNotFoundError(f"there is no node {only}: sheepctl node list shows all")
    return [nodes[only]]


def scrub_state(status: Mapping[str, Any]) -> str:
    """Say in a few words what a node's scrubbing does now."""
    running = [
        f"{kind} {int(done['progress'] * 100)} %"
        for kind, done in status["passes"].items()
        if done["running"]
    ]
    running += [
        f"{kind} late by {format_duration(done['late_s'])}"
        for kind, done in status["passes"].items()
        if done.get("late_s")
    ]
    if not status["enabled"]:
        return "paused" + (f" ({', '.join(running)})" if running else "")
    return ", ".join(running) or "idle"
