"""The commands of `sheepctl node`.

Always holds: a node's desired state is one record in etcd (`wishes/<node>`), changed by
compare-and-swap. A removal also requires that the map is unchanged since it was checked.
"""

from __future__ import annotations

import math
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

import trio

from sheepctl.output import answer, or_dash, print_facts, print_json, print_table, say, size_or_dash
from sheepctl.watch import watch
from sheepfs.api.analysis.health import held_until, sickness
from sheepfs.api.analysis.node_groups import (
    Stopping,
    holding,
    nowhere_to_go,
    removal_problem,
    without,
)
from sheepfs.api.analysis.shortages import etcd_alarms
from sheepfs.api.feedback import steps
from sheepfs.api.session import Answers, Session, open_session
from sheepfs.api.text import moment, time_of_day
from sheepfs.api.units import format_duration, parse_duration
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import TerminalError, UnreachableError, UsageError
from sheepfs.core.outliers import SLOW_FACTOR
from sheepfs.core.records import (
    BY_CAPACITY,
    MAX_WEIGHT,
    DiskPatience,
    NodeWish,
    Patience,
    QuarantineRecord,
)
from sheepfs.metadata.transactions import Draft

POLL_S = 0.3
LEADER_ACTS_S = 10.0
"""How long the leader may take to act upon a wish."""
_SHOWN = (
    *("leader", "objects", "used", "free", "total", "joining", "suspects"),
    *("corrupt_blocks", "repaired_blocks", "restored_objects", "pulled_objects", "pulled_bytes"),
    *("recovery", "connections", "version", "disk_hangs_s"),
)
"""The fields of a node's STATUS that a row includes."""


def rows_of(cluster_map: ClusterMap, statuses: Answers) -> list[dict[str, Any]]:
    """Return a row for each node."""
    rows = []
    for node in sorted(cluster_map.nodes.values(), key=lambda node: node.id):
        status = statuses[node.id]
        known = {} if isinstance(status, str) else status
        rows.append(
            {
                "node": node.id,
                "state": str(node.state),
                "address": node.address,
                "zone": node.zone,
                "weight": node.weight,
                "returns": node.returns,
                "held_until": held_until(node) or None,
                "sick": sickness(cluster_map, node, status) or None,
                "answers": bool(known),
                "problem": status if isinstance(status, str) else None,
                **{key: known.get(key) for key in _SHOWN},
            }
        )
    return rows


def print_nodes(rows: list[dict[str, Any]]) -> None:
    """Print the rows of `rows_of` as a table."""
    print_table(
        ("NODE", "STATE", "ADDRESS", "ZONE", ">OBJECTS", ">USED", ">FREE", ">JOINING", ""),
        (
            (
                *(row["node"], row["state"], row["address"], row["zone"], or_dash(row["objects"])),
                *(size_or_dash(row["used"]), size_or_dash(row["free"]), or_dash(row["joining"])),
                _remark(row),
            )
            for row in rows
        ),
    )


def _remark(row: dict[str, Any]) -> str:
    if row["held_until"]:
        until = time_of_day(row["held_until"])
        return f"held out until {until}: it came back {row['returns']} times"
    if row["sick"]:
        return f"sick: {row['sick']}"
    if row["disk_hangs_s"]:
        return f"its disk hangs, for {row['disk_hangs_s']:.0f} s now"
    return "leader" if row["leader"] else row["problem"] or ""


async def node_list(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        if arguments.ids:
            print("\n".join(map(str, sorted((await session.cluster_map()).nodes))))
            return 0

        async def look() -> list[dict[str, Any]]:
            cluster_map = await session.cluster_map()
            return rows_of(cluster_map, await session.statuses(cluster_map))

        def show(rows: list[dict[str, Any]]) -> int:
            if arguments.json:
                print_json(rows, in_one_line=arguments.watch is not None)
            else:
                print_nodes(rows)
            return 0

        return await watch(arguments.watch, look, show)


async def node_info(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        (node_id,), found = await _known(session, [arguments.node])
        wanted = await _read_wish(session, node_id)
        node = found.nodes[node_id]
        status = (await session.statuses(replace(found, nodes={node_id: node})))[node_id]
    known: dict[str, Any] = {} if isinstance(status, str) else status
    held = holding(found, node_id)
    problem = removal_problem(found, node_id)
    sick = sickness(found, node, status)
    if arguments.json:
        content = {**asdict(node), "wish": wanted.content(), "groups": held._asdict()}
        content["sick"] = sick or None
        print_json(
            {**content, "removable": not problem, "why_not": problem or None, "status": status}
        )
        return 0
    state = str(node.state)
    if node.state is NodeState.DOWN:
        state += f" since {moment(node.down_since)}"
    facts = [
        ("node", node_id),
        ("state", state),
        ("address", f"{node.address}, incarnation {node.incarnation}"),
        ("zone", node.zone),
        ("weight", f"{node.weight:g}" + (" (set)" if wanted.has_weight else "")),
        ("groups", f"{held.sync} whole, {held.joining} resyncing, {held.away} expected back"),
        ("objects", known.get("objects", "-")),
        ("space", f"{size_or_dash(known.get('free'))} free of {size_or_dash(known.get('total'))}"),
    ]
    if node.share < 1:
        facts.append(("share", f"{node.share:.0%} of its weight counts: its disk was nearly full"))
    if node.is_full:
        facts.append(("full", "writes go on without it until it has room"))
    if sick:
        facts.append(("sick", sick))
    if held.waiting:
        facts.append(("needed", f"{held.waiting} groups wait for it or another that is down"))
    if node.returns:
        facts.append(("returns", f"{node.returns} within a short time"))
    if node.state is NodeState.DOWN and node.held_until > node.down_since:
        facts.append(("held out", f"until {moment(node.held_until)}, as it comes and goes"))
    if wanted.leaves:
        facts.append(("wanted", "removed" if wanted.removed else "drained"))
    if isinstance(status, str):
        facts.append(("problem", status))
    facts.append(("to remove", problem or f"sheepctl node remove {node_id}"))
    print_facts(facts)
    return 0


async def node_ok_to_stop(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        nodes, _ = await _known(session, arguments.node)
        after = await check_stop(session, nodes, wait=arguments.wait)
        alarms = etcd_alarms(await session.store.members())
    names = f"node{'s' * (len(nodes) > 1)} {', '.join(map(str, nodes))}"
    is_ok = not (after.stopped or alarms)
    if after.stopped:
        line = f"no: without {names}, {say_without(after)}"
    elif alarms:
        line = f"no: {alarms[0]}"
    else:
        line = f"yes: all disks work on without {names}"
        if after.single:
            line += f"; {after.single} groups have one copy until then, so stop nothing else"
    content = {"nodes": nodes, "ok": is_ok, "stopped": after.stopped}
    answer(arguments, {**content, "single": after.single}, line)
    return 0 if is_ok else 1


async def check_stop(session: Session, nodes: Sequence[int], *, wait: bool) -> Stopping:
    """Like `look_without`; with `wait`, only after resyncs that could change the answer."""
    after = await look_without(session, nodes)
    if after.may_change and wait:
        say("waiting until other nodes have the data, too")
        while after.may_change:
            await trio.sleep(POLL_S)
            after = await look_without(session, nodes)
    return after


def say_without(after: Stopping) -> str:
    """Say which placement groups stop."""
    groups = " and ".join(f"{n} groups of {c} copies" for c, n in after.stopped.items())
    return f"{groups} take no writes, and disks there stand still"


async def look_without(session: Session, nodes: Sequence[int]) -> Stopping:
    """Return what happens to placement groups if these nodes stop now."""
    found = await session.cluster_map()
    return without_now(found, await session.statuses(found), nodes)


def without_now(found: ClusterMap, statuses: Answers, nodes: Sequence[int]) -> Stopping:
    """Like `look_without`, from statuses that were already fetched."""
    return without(found, nodes, silent_nodes(found, statuses))


def silent_nodes(found: ClusterMap, statuses: Answers) -> set[int]:
    """Return the nodes that do not answer as the run that the map names."""
    return {
        node
        for node, status in statuses.items()
        if isinstance(status, str) or status["incarnation"] != found.nodes[node].incarnation
    }


async def node_drain(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        nodes, found = await _known(session, arguments.node)
        for node in nodes:
            await wish(session, node, draining=not arguments.undo)
        if arguments.undo:
            problem = ""
        elif arguments.wait:
            problem = await _wait_empty(session, nodes)
        else:
            problem = nowhere_to_go(found, nodes)
        left = {node: holding(await session.cluster_map(), node).total for node in nodes}
    lines = []
    for node, count in left.items():
        if arguments.undo:
            lines.append(f"node {node} is no longer being drained")
        elif count:
            lines.append(f"node {node} is being drained: {count} groups are to move")
        else:
            lines.append(f"node {node} is empty: sheepctl node remove {node}")
    rows = [
        {"node": node, "draining": not arguments.undo, "groups_left": count}
        for node, count in left.items()
    ]
    lines += [problem] * bool(problem)
    answer(arguments, {"nodes": rows, "problem": problem or None}, *lines)
    return 1 if problem else 0


async def node_remove(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        nodes, found = await _known(session, arguments.node)
        if arguments.drain:
            await empty(session, found, nodes)
        for node in nodes:
            await remove(session, node)
            if not arguments.json:
                print(f"node {node} is removed")
    return answer(arguments, [{"node": node, "removed": True} for node in nodes])


async def empty(session: Session, found: ClusterMap, nodes: Sequence[int]) -> None:
    """Drain those of the nodes that are up, and wait until they are empty.

    Raises TerminalError: the data has nowhere to go.
    """
    up = [n for n in nodes if found.nodes[n].state is not NodeState.DOWN]
    for node in up:
        await wish(session, node, draining=True)
    if problem := await _wait_empty(session, up):
        raise TerminalError(problem)


async def node_weight(arguments: Namespace) -> int:
    weight = _weight(arguments.weight)
    async with open_session(arguments) as session:
        (node,), _ = await _known(session, [arguments.node])
        await wish(session, node, weight=weight)
    by_capacity = weight == BY_CAPACITY
    text = f"node {node} has weight {weight:g}; data moves soon"
    if by_capacity:
        text = f"node {node} gets data by the size of its disk, or as its daemon says"
    return answer(arguments, {"node": node, "weight": None if by_capacity else weight}, text)


async def node_flapping(arguments: Namespace) -> int:
    changes: dict[str, Any] = {}
    if arguments.returns is not None:
        changes["returns"] = _count("--returns", arguments.returns)
    if arguments.longest is not None:
        changes["longest_s"] = float(_count("--longest", arguments.longest))
    if arguments.slow is not None:
        changes["slow_s"] = _count("--slow", arguments.slow) / 1000
    disk_changes: dict[str, Any] = {}
    if arguments.disk is not None:
        disk_changes["limit_s"] = float(_count("--disk", arguments.disk, least=1))
    async with open_session(arguments) as session:
        nodes = await session.change_setting("patience", Patience(), **changes)
        disks = await session.change_setting("disk-patience", DiskPatience(), **disk_changes)
    return answer(
        arguments,
        {**nodes.content(), "disk_limit_s": disks.limit_s},
        f"a node that comes back more than {nodes.returns} times within a short time is held"
        f" out for longer each time, up to {nodes.longest_s:g} s",
        f"a node whose disk does nothing for {disks.limit_s:g} s, though work waits for it, is"
        " out until the disk works again",
        f"a node that takes {nodes.slow_s * 1000:g} ms more than {SLOW_FACTOR:g} times its peers'"
        " time, or that a mount cannot reach, is out until probes find it well"
        if nodes.slow_s
        else "sick nodes are reported, and never taken out",
    )


async def node_quarantine(arguments: Namespace) -> int:
    changes: dict[str, Any] = {}
    if arguments.keep is not None:
        changes["keep_s"] = parse_duration(arguments.keep, "--keep")
    async with open_session(arguments) as session:
        setting = await session.change_setting("quarantine", QuarantineRecord(), **changes)
        statuses = await session.statuses(await session.cluster_map())
    counts = {n: int(s["quarantined"]) for n, s in statuses.items() if not isinstance(s, str)}
    lines = [
        f"node {node} has {count} objects in quarantine"
        for node, count in sorted(counts.items())
        if count
    ]
    return answer(
        arguments,
        {**setting.content(), "objects": {str(n): c for n, c in sorted(counts.items())}},
        *(lines or ["no node that answers has anything in quarantine"]),
        f"objects are kept for {format_duration(setting.keep_s)}, then deleted unless needed",
    )


def _count(option: str, value: int, least: int = 0) -> int:
    if not least <= value <= 86400:
        raise UsageError(f"{option} {value}: use {least} to 86400")
    return value


def _weight(text: str) -> float:
    if text == "auto":
        return BY_CAPACITY
    try:
        weight = float(text)
    except ValueError:
        weight = math.nan
    if not 0 <= weight < MAX_WEIGHT:
        raise UsageError(f"weight {text!r}: give a number from 0 on, or auto")
    return weight


async def _known(session: Session, texts: Sequence[str]) -> tuple[list[int], ClusterMap]:
    """Parse node ids; return them and the map. Raises UsageError: one is not in the map."""
    for text in texts:
        if not (text.isascii() and text.isdigit() and len(text) < 10):
            raise UsageError(f"node {text!r}: give its number, see sheepctl node list")
    nodes = list(dict.fromkeys(map(int, texts)))
    cluster_map, _ = await session.known_map()
    for node in nodes:
        if node in cluster_map.nodes:
            continue
        if (await _read_wish(session, node)).removed:
            raise UsageError(f"node {node} was removed already")
        known = ", ".join(map(str, sorted(cluster_map.nodes)))
        raise UsageError(f"there is no node {node}; there are {known}")
    return nodes, cluster_map


async def _read_wish(session: Session, node: int) -> NodeWish:
    key = session.keys.wish(node)
    return await session.catalog.records.get(key, NodeWish) or NodeWish(node)


async def wish(session: Session, node: int, **changes: Any) -> None:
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


async def remove(session: Session, node: int) -> None:
    """Take a node out of the cluster for good.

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

    await session.catalog.records.commit(decide)
    with trio.move_on_after(LEADER_ACTS_S):
        async with session.store.watch(session.keys.map) as hints:
            async for _ in hints:
                if node not in (await session.cluster_map()).nodes:
                    return
    raise UnreachableError(
        f"node {node} is to be removed, but no leader acts upon it: see sheepctl cluster status"
    )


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
                return ""
            if problem := nowhere_to_go(found, nodes):
                return problem
            for node, each in held.items():
                if each.waiting:
                    return removal_problem(found, node) or f"{each.waiting} groups are down"
            await trio.sleep(POLL_S)
