"""Operations on storage nodes: list, check before a stop, drain, weight, remove.

Always holds: a node's desired state is one record in etcd (`wishes/<node>`), changed by
compare-and-swap. A removal also requires that the map is unchanged since it was checked.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from math import inf
from typing import Any

import trio

from sheepfs.admin.base.client import with_session
from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes import etcd_health
from sheepfs.admin.nodes.class_changes import class_without, leaving_problem
from sheepfs.admin.nodes.drive_states import FAILED, MAINTENANCE, Drive
from sheepfs.admin.nodes.drives import drives_with
from sheepfs.admin.nodes.figures import held_until, sickness
from sheepfs.admin.nodes.node_groups import (
    Holding,
    RefusedStopping,
    Stopping,
    holding,
    nowhere_to_go,
    removal_problem,
    shard_problem,
    without,
)
from sheepfs.admin.nodes.shard_gaps import ShardGaps
from sheepfs.core.clustermap import SSD, ClusterMap, Node, NodeState
from sheepfs.core.errors import ErrorCode, TerminalError, UnreachableError, UsageError
from sheepfs.core.node_status import NOT_ASKED, NodeReport, Status, Statuses, reports_of
from sheepfs.core.pools import describe_pool
from sheepfs.core.records import BY_CAPACITY, MAX_WEIGHT, NodeWish
from sheepfs.core.stripes import COLD_POOLS
from sheepfs.core.wire import Op
from sheepfs.metadata.transactions import Draft
from sheepfs.runtime.feedback import note, steps

POLL_S = 0.3
LEADER_ACTS_S = 10.0
"""How long the leader may take to act upon a wish."""
SHARDS_SETTLE_S = 10.0
_REPORTED = (
    *("leader", "objects", "used", "free", "total", "joining", "suspects"),
    *("corrupt_blocks", "repaired_blocks", "restored_objects", "pulled_objects", "pulled_bytes"),
    *("recovery", "connections", "version", "disk_hangs_s", "conversion"),
)
"""The fields of `NodeStatus` that come from the node itself."""


class NodeNotFoundError(UsageError):
    """The cluster has no such node or host."""

    code = ErrorCode.NOT_FOUND


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A storage node. The fields from `leader` on are None if it does not answer.

    Attributes:
        node: its id.
        returns: how often it came back within a short time.
        held_until: until when a flapping node is kept out, in seconds since 1970.
        sick: why it counts as slow or unreachable.
        problem: why it does not answer.
        used: bytes, as are `free` and `total`.
        joining: placement groups that it is resyncing.
        suspects: objects whose replicas are yet to be compared.
        device_class: `ssd` or `hdd`.
        conversion: `files_left` and any `problem`, while a node of 64228979 converts its files.
    """

    node: int
    state: str
    address: str
    zone: str
    weight: float
    returns: int
    held_until: float | None
    sick: str | None
    answers: bool
    problem: str | None
    leader: bool | None
    objects: int | None
    used: int | None
    free: int | None
    total: int | None
    joining: int | None
    suspects: int | None
    corrupt_blocks: int | None
    repaired_blocks: int | None
    restored_objects: int | None
    pulled_objects: int | None
    pulled_bytes: int | None
    recovery: Mapping[str, Any] | None
    connections: int | None
    version: str | None
    disk_hangs_s: float | None
    device_class: str = SSD
    conversion: Mapping[str, Any] | None = None
    rack: str = ""


@dataclass(frozen=True, slots=True)
class NodeDetails:
    """All that is known about one node.

    Attributes:
        wish: its desired state.
        sick: why it counts as slow or unreachable; empty if it does not.
        removal_problem: why it cannot be removed now; empty if it can.
        status: its daemon's whole report, or why it gave none.
    """

    node: Node
    wish: NodeWish
    groups: Holding
    sick: str
    removal_problem: str
    status: Mapping[str, Any] | str
    drive: Drive | None = None


@dataclass(frozen=True, slots=True)
class StopCheck:
    """Whether nodes may stop now.

    Attributes:
        groups: what would happen to their placement groups.
        problems: what would stop working.
    """

    nodes: tuple[int, ...]
    groups: Stopping
    problems: tuple[str, ...]

    @property
    def ok(self) -> bool:
        """Whether all disks would keep working."""
        return not self.problems


@dataclass(frozen=True, slots=True)
class Drain:
    """The progress of a drain.

    Attributes:
        groups_left: node -> placement groups that are still on it.
        problem: why the drain cannot finish; empty if it can.
    """

    groups_left: Mapping[int, int]
    problem: str


# -- listing ----------------------------------------------------------------------------------


@with_session
async def list_nodes(session: Session) -> list[NodeStatus]:
    """Ask all nodes for their status; ordered by id."""
    cluster_map = await session.cluster_map()
    statuses = await session.reports(cluster_map)
    return node_statuses(cluster_map, statuses, await drives_with(session, cluster_map, statuses))


def node_statuses(
    cluster_map: ClusterMap, statuses: Statuses, drives: Mapping[int, Drive] | None = None
) -> list[NodeStatus]:
    """Like `list_nodes`, from a map and statuses that were already fetched."""
    found = []
    for node in sorted(cluster_map.nodes.values(), key=lambda node: node.id):
        status = NodeReport.decode(statuses[node.id])
        reported: dict[str, Any] = {
            key: getattr(status, key) if status.answers else None for key in _REPORTED
        }
        found.append(
            NodeStatus(
                node=node.id,
                state=str(node.state),
                address=node.address,
                zone=node.zone,
                rack=node.rack,
                weight=node.weight,
                device_class=node.device_class,
                returns=node.returns,
                held_until=held_until(node) or None,
                sick=sickness(cluster_map, node, status) or None,
                answers=status.answers,
                problem=why_silent(status, (drives or {}).get(node.id)),
                **reported,
            )
        )
    return found


def why_silent(status: Status, drive: Drive | None) -> str | None:
    """Return why a node does not answer; None if it does."""
    if (problem := NodeReport.decode(status).problem) is None:
        return None
    if drive and drive.state == FAILED:
        return f"its drive has failed: {drive.failure}"
    return "its host is in maintenance" if drive and drive.state == MAINTENANCE else problem


def rows_of(
    cluster_map: ClusterMap, statuses: Statuses, drives: Mapping[int, Drive] | None = None
) -> list[dict[str, Any]]:
    """Like `node_statuses`, as JSON."""
    return [asdict(node) for node in node_statuses(cluster_map, statuses, drives)]


@with_session
async def node_details(session: Session, node: int) -> NodeDetails:
    """Describe one node. Raises UsageError: there is none."""
    _, found = await known_nodes(session, [node])
    wanted = await _read_wish(session, node)
    known = found.nodes[node]
    status = (await session.statuses(replace(found, nodes={node: known})))[node]
    sick = sickness(found, known, status)
    drive = (await drives_with(session, found, {node: status}))[node]
    return NodeDetails(
        known, wanted, holding(found, node), sick, removal_problem(found, node), status, drive
    )


@with_session
async def quarantined_objects(session: Session) -> dict[int, int]:
    """Return how many objects each node that answers has in quarantine."""
    statuses = await session.reports(await session.cluster_map())
    return {node: report.quarantined for node, report in statuses.items() if report.answers}


@with_session
async def known_nodes(session: Session, ids: Iterable[int]) -> tuple[list[int], ClusterMap]:
    """Return the ids without repeats, and the map. Raises UsageError: one is not in the map."""
    nodes = list(dict.fromkeys(ids))
    cluster_map, _ = await session.known_map()
    for node in nodes:
        if node in cluster_map.nodes:
            continue
        if (await _read_wish(session, node)).removed:
            raise NodeNotFoundError(f"node {node} was removed already")
        known = ", ".join(map(str, sorted(cluster_map.nodes)))
        raise NodeNotFoundError(f"there is no node {node}; there are {known}")
    return nodes, cluster_map


# -- stopping ---------------------------------------------------------------------------------


@with_session
async def ok_to_stop(session: Session, ids: Iterable[int], *, wait: bool = False) -> StopCheck:
    """Check whether nodes may stop now. Raises UsageError: one is unknown.

    Args:
        wait: first wait for the resyncs that could change the answer.
    """
    nodes, _ = await known_nodes(session, ids)
    after = await check_stop(session, nodes, wait=wait)
    stopped = [say_without(after)] if after.stopped else []
    members = await session.store.members()
    of_etcd = [each.line for each in etcd_health.alarms(members)]
    of_etcd += etcd_health.stop_obstacles(
        members, await session.reports(await session.cluster_map())
    )
    return StopCheck(tuple(nodes), after, (*stopped, *after.obstacles, *of_etcd))


@with_session
async def check_stop(session: Session, nodes: Sequence[int], *, wait: bool) -> Stopping:
    """Like `look_without`; with `wait`, only after resyncs that could change the answer."""
    after = await look_without(session, nodes)
    if after.may_change and wait:
        note("waiting until other nodes have the data, too")
        while after.may_change:
            await trio.sleep(POLL_S)
            after = await look_without(session, nodes)
    return after


def say_without(after: Stopping) -> str:
    """Say which placement groups stop."""
    hot = [
        f"{n} groups of {describe_pool(c)}" for c, n in after.stopped.items() if c not in COLD_POOLS
    ]
    cold = sum(n for pool, n in after.stopped.items() if pool in COLD_POOLS)
    parts = [f"{' and '.join(hot)} take no writes"] if hot else []
    parts += [f"{cold} stripes of cold data cannot be read"] if cold else []
    return f"{', '.join(parts)}, so disks with data there stall"


@with_session
async def look_without(session: Session, nodes: Sequence[int]) -> Stopping:
    """Return what happens to placement groups if these nodes stop now."""
    found = await session.cluster_map()
    return without_now(found, await session.statuses(found), nodes)


def without_now(found: ClusterMap, statuses: Statuses, nodes: Sequence[int]) -> Stopping:
    """Like `look_without`, from statuses that were already fetched."""
    after = without(found, nodes, silent_nodes(found, statuses), ShardGaps.of(statuses))
    if nodes and (refusals := list(etcd_health.refusals(reports_of(statuses)))):
        refused = RefusedStopping(after.stopped, after.single, may_change=False)
        refused.obstacles = tuple(each.line for each in refusals)
        return refused
    return after


def silent_nodes(found: ClusterMap, statuses: Statuses) -> set[int]:
    """Return the nodes that do not answer as the run that the map names."""
    return {
        node
        for node, report in reports_of(statuses).items()
        if report.incarnation != found.nodes[node].incarnation
    }


# -- changing ---------------------------------------------------------------------------------


@with_session
async def drain(session: Session, ids: Iterable[int], *, wait: bool = False) -> Drain:
    """Have the data of nodes moved to others. Raises UsageError: one is unknown.

    A drain that cannot finish stays in force, and goes on once there are nodes to take the data.

    Args:
        wait: until they are empty, or cannot become so.

    Raises:
        TerminalError: a device class would be too small without them; nothing is drained.
    """
    nodes, found = await known_nodes(session, ids)
    _keep_hot_class(found, nodes)
    for node in nodes:
        await wish(session, node, draining=True)
    problem = await _wait_empty(session, nodes) if wait else nowhere_to_go(found, nodes)
    return Drain(await _groups_on(session, nodes), problem)


def _keep_hot_class(found: ClusterMap, leaving: Sequence[int]) -> None:
    # Such a drain cannot be left in force: the leader would finish it with stand-ins.
    if problem := leaving_problem(found, leaving):
        raise TerminalError(problem)
    if warning := class_without(found, leaving):
        note(warning)


@with_session
async def undrain(session: Session, ids: Iterable[int]) -> Drain:
    """Let nodes take data again. Raises UsageError: one is unknown."""
    nodes, _ = await known_nodes(session, ids)
    for node in nodes:
        await wish(session, node, draining=False)
    return Drain(await _groups_on(session, nodes), "")


async def _groups_on(session: Session, nodes: Sequence[int]) -> dict[int, int]:
    found = await session.cluster_map()
    return {node: holding(found, node).total for node in nodes}


@with_session
async def set_weight(session: Session, node: int, weight: float | None) -> None:
    """Set a node's share of the data; None: by the size of its disk.

    Raises:
        UsageError: there is no such node or weight.
        TerminalError: with weight 0, a device class would be too small.
    """
    if weight is not None and not 0 <= weight < MAX_WEIGHT:
        raise UsageError(
            f"weight {weight:g}: give a number that is at least 0 and below {MAX_WEIGHT:g}"
        )
    _, found = await known_nodes(session, [node])
    if weight == 0:
        _keep_hot_class(found, [node])
    await wish(session, node, weight=BY_CAPACITY if weight is None else weight)


@with_session
async def empty(session: Session, found: ClusterMap, nodes: Sequence[int]) -> None:
    """Drain those of the nodes that are up, and wait until they are empty.

    Raises TerminalError: the data has nowhere to go.
    """
    up = [n for n in nodes if found.nodes[n].state is not NodeState.DOWN]
    _keep_hot_class(found, up)
    for node in up:
        await wish(session, node, draining=True)
    if problem := await _wait_empty(session, up):
        raise TerminalError(problem)


@with_session
async def remove(session: Session, node: int, *, accept_loss: bool = False) -> None:
    """Take a node out of the cluster for good.

    Args:
        accept_loss: even if it may have shards that other nodes should have, and lack.

    Raises:
        TerminalError: it has data that others lack.
        UnreachableError: no leader acted in time; safe to retry.
    """

    async def decide(draft: Draft) -> None:
        found, revision = await session.known_map()
        draft.unchanged(session.keys.map, revision)
        if node in found.nodes:
            if problem := removal_problem(found, node):
                raise TerminalError(problem)
            draft.put(session.keys.wish(node), NodeWish(node, removed=True))

    before = await session.cluster_map()
    if before.cold and node in before.nodes and not accept_loss:
        problem = removal_problem(before, node) or await settled_shard_problem(session, node)
        if problem:
            raise TerminalError(problem)
    await session.catalog.records.commit(decide)
    if warning := class_without(before, [node]):
        note(warning)
    with trio.move_on_after(LEADER_ACTS_S):
        async with session.store.watch(session.keys.map) as hints:
            async for _ in hints:
                if node not in (await session.cluster_map()).nodes:
                    return
    raise UnreachableError(
        f"node {node} is to be removed, but no leader has carried that out yet: see sheepctl"
        " cluster status"
    )


@with_session
async def settled_shard_problem(session: Session, node: int) -> str:
    """Like `shard_problem`, after a short wait for counts and hand-overs that are under way."""
    deadline = trio.current_time() + SHARDS_SETTLE_S
    while True:
        found = await session.cluster_map()
        statuses = await session.reports(found)
        gaps = ShardGaps.of(statuses)
        is_busy = gaps.counting or _hands_over(found, statuses, node)
        if not is_busy or trio.current_time() > deadline:
            return shard_problem(found, node, gaps)
        await trio.sleep(POLL_S)


def _hands_over(found: ClusterMap, statuses: Statuses, node: int) -> bool:
    """Return whether a node may still have shards that their slots' nodes have not verified."""
    status = NodeReport.decode(statuses.get(node, NOT_ASKED))
    if status.epoch is None:
        return False
    is_late = found.nodes[node].state is not NodeState.DOWN and status.epoch < found.epoch
    return is_late or bool(ShardGaps.of({node: status}).strays)


async def _wait_handed_over(session: Session, nodes: Sequence[int]) -> None:
    patience = trio.current_time() + SHARDS_SETTLE_S
    while (found := await session.cluster_map()).cold:
        statuses = await session.ask([found.nodes[n] for n in nodes if n in found.nodes], Op.STATUS)
        if not any(_hands_over(found, statuses, node) for node in nodes):
            return
        if trio.current_time() > patience:
            patience = inf
            note("waiting until other nodes have verified its shards: see sheepctl cluster status")
        await trio.sleep(POLL_S)


@with_session
async def wish(session: Session, /, node: int, **changes: Any) -> None:
    """Change a node's desired state."""
    key = session.keys.wish(node)

    async def decide(draft: Draft) -> None:
        old = await draft.get(key, NodeWish) or NodeWish(node)
        new = replace(old, **changes)
        if new == NodeWish(node):
            draft.delete(key)
        else:
            draft.put(key, new)

    await session.catalog.records.commit(decide)


async def _read_wish(session: Session, node: int) -> NodeWish:
    key = session.keys.wish(node)
    return await session.catalog.records.get(key, NodeWish) or NodeWish(node)


async def _wait_empty(session: Session, nodes: Sequence[int]) -> str:
    """Wait until no group names the nodes; return what makes that impossible, if anything."""
    total = 0
    with steps("groups drained") as on_progress:
        while True:
            found = await session.cluster_map()
            held = {node: holding(found, node) for node in nodes if node in found.nodes}
            left = sum(each.total for each in held.values())
            total = max(total, left)
            on_progress(total - left, total)
            if not left:
                await _wait_handed_over(session, nodes)
                return ""
            if problem := nowhere_to_go(found, nodes):
                return problem
            for node, each in held.items():
                if each.waiting:
                    return removal_problem(found, node) or f"{each.waiting} groups are down"
            await trio.sleep(POLL_S)


@with_session
async def all_wishes(session: Session) -> list[NodeWish]:
    """Return the desired state of each node that has one."""
    return await session.catalog.records.read_all(
        session.keys.wishes, lambda kv: NodeWish.decode(kv.value)
    )
