"""Operations on device classes: a node's class, and the class of disks that chose none.

Always holds: a change that is refused stores nothing.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from sheepfs.admin.base.client import with_session
from sheepfs.admin.base.features import require_level
from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes.class_changes import changed, chosen_problem, cold_problem, hot_problem
from sheepfs.admin.nodes.disk_classes import parse_class as parse_class
from sheepfs.admin.nodes.nodes import all_wishes, known_nodes, wish
from sheepfs.core.clustermap import HOT, SSD, ClusterMap
from sheepfs.core.device_classes import candidates, hot_shortfall
from sheepfs.core.errors import TerminalError
from sheepfs.core.geometry import pool_of_layer
from sheepfs.core.node_status import portions_of
from sheepfs.core.pools import ANY as ANY
from sheepfs.core.pools import class_of_pool
from sheepfs.core.records import AliveRecord, ClassesRecord
from sheepfs.core.room import together
from sheepfs.metadata.transactions import Draft
from sheepfs.runtime.units import format_size

AUTO = "auto"


@dataclass(frozen=True, slots=True)
class HotClass:
    """The class of disks that chose none.

    Attributes:
        device_class: `ssd`, `hdd` or `any`.
        nodes: those of the class that take data now.
        groups_outside: placement groups that have a copy on a node of another class.
        problems: what the class lacks, so that other nodes stand in.
    """

    device_class: str
    nodes: tuple[int, ...]
    groups_outside: int
    problems: tuple[str, ...]


@with_session
async def wished_map(session: Session) -> ClusterMap:
    """Return the map with the classes and drains that the leader has yet to act upon."""
    found, _ = await session.known_map()
    for each in await all_wishes(session):
        if each.device_class:
            found = changed(found, [each.id], device_class=each.device_class)
        if each.leaves:
            found = changed(found, [each.id], weight=0.0)
    hot = (await session.setting("classes", ClassesRecord())).hot
    return replace(found, class_rules={**found.class_rules, HOT: hot})


@with_session
async def set_node_class(session: Session, node: int, device_class: str) -> str:
    """Set a node's class; with `auto`, its daemon decides. Return the class that it has then.

    Raises:
        UsageError: there is no such node or class.
        TerminalError: its present class would be too small for a pool.
    """
    wanted = parse_class(device_class, AUTO)
    await known_nodes(session, [node])
    before = await wished_map(session)
    running = await session.catalog.records.get(session.keys.alive_node(node), AliveRecord)
    # A node that is down keeps its class until its daemon announces one.
    own = (running.device_class or SSD) if running else before.nodes[node].device_class
    after = changed(before, [node], device_class=wanted or own)
    if (
        problem := chosen_problem(before, after)
        or hot_problem(before, after)
        or cold_problem(before, after)
    ):
        raise TerminalError(f"node {node} stays {before.nodes[node].device_class}, as {problem}")
    await wish(session, node, device_class=wanted)
    return wanted or own


@with_session
async def get_hot_class(session: Session) -> HotClass:
    """Return the class of disks that chose none, and how far their data is on it."""
    found = await wished_map(session)
    hot = found.hot_class
    others = found.nodes.keys() - found.of_class(hot)
    pools = [groups for pool, groups in found.pools.items() if not class_of_pool(pool)]
    return HotClass(
        hot or ANY,
        tuple(sorted(candidates(found, hot))),
        sum(not others.isdisjoint(g.members) for groups in pools for g in groups),
        tuple(_shortfalls(found, hot, await _pools_in_use(session))),
    )


@with_session
async def set_hot_class(session: Session, device_class: str) -> HotClass:
    """Have the disks without a class moved to the nodes of a class; `any` ends the rule.

    Raises:
        UsageError: there is no such class.
        TerminalError: a daemon is too old, or the class has too few zones or too little room.
    """
    hot = parse_class(device_class)
    key = session.keys.setting("classes")
    found = await wished_map(session)
    is_new_rule = hot not in ("", found.hot_class)
    if is_new_rule:
        # First, as the classes of older daemons are not known.
        await require_level(session)
        problems = _shortfalls(found, hot, await _pools_in_use(session))
        if problem := "; ".join(problems) or await _lack_of_room(session, found, hot):
            raise TerminalError(
                f"the hot class stays {found.hot_class or ANY}: {problem}. Add nodes, or correct"
                " their classes with sheepctl node class"
            )

    async def decide(draft: Draft) -> None:
        old = await draft.get(key, ClassesRecord) or ClassesRecord()
        if old.hot != hot:
            draft.put(key, replace(old, hot=hot))

    await session.catalog.records.commit(decide)
    return await get_hot_class(session)


async def _pools_in_use(session: Session) -> set[int]:
    """Return the pools that have layers, else the default one: the map keeps unused pools."""
    prefix = session.keys.layers
    pools = await session.catalog.records.read_all(
        prefix, lambda kv: pool_of_layer(int(kv.key.removeprefix(prefix)))
    )
    following = {pool for pool in pools if not class_of_pool(pool)}
    return following or {await session.catalog.vdis.default_copies()}


def _shortfalls(found: ClusterMap, hot: str, pools: Collection[int]) -> list[str]:
    if hot and not candidates(found, hot):
        return [f"no {hot} node takes data"]
    return [why for copies in sorted(pools) if (why := hot_shortfall(found, hot, copies))]


async def _lack_of_room(session: Session, found: ClusterMap, hot: str) -> str:
    """Return why the data of the other nodes does not fit on a class; empty if it does."""
    known = await session.reports(found)
    taking = candidates(found, hot)
    data = sum(s.used for n, s in known.items() if n not in taking)
    # The disks that chose the other class stay there.
    disks = (record for _, record, _ in await session.catalog.vdis.all())
    data -= sum(d.allocated * d.copies for d in disks if d.device_class not in ("", hot))
    free = together(portions_of({n: s for n, s in known.items() if n in taking}).values()).free
    if data <= free:
        return ""
    return f"{format_size(data)} would move to {hot} nodes, which have {format_size(free)} free"
