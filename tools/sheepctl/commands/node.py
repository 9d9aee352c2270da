"""The commands of `sheepctl node`."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from sheepctl.output import answer, or_dash, print_facts, print_json, print_table, size_or_dash
from sheepctl.terminal import Terminal, has_flag, machine_of, where_of
from sheepctl.watch import watch
from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.settings import DAY_S, FLAPPING, HUNG_DISKS, QUARANTINE
from sheepfs.admin.base.text import moment, time_of_day
from sheepfs.admin.nodes.classes import AUTO, set_node_class
from sheepfs.admin.nodes.drive_states import removal_command
from sheepfs.admin.nodes.nodes import (
    drain,
    list_nodes,
    node_details,
    ok_to_stop,
    quarantined_objects,
    set_weight,
    undrain,
    why_silent,
)
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import UsageError
from sheepfs.core.node_status import NodeReport
from sheepfs.core.outliers import SLOW_FACTOR
from sheepfs.core.records import MAX_WEIGHT
from sheepfs.runtime.units import format_duration, parse_count, parse_duration, parse_number
from sheephost.drives.node_work import node_subject
from sheephost.plan.unfinished import forget
from sheephost.procedures import node_remove as removal


def print_nodes(rows: list[dict[str, Any]]) -> None:
    """Print nodes, given as JSON, as a table."""
    # The table fills 80 columns without the class, so it has one only where that tells nodes apart.
    mixed = len({row.get("device_class") for row in rows}) > 1
    has_racks = any(row.get("rack") for row in rows)
    where = ("ADDRESS", "ZONE", *["RACK"] * has_racks, *["CLASS"] * mixed)
    print_table(
        ("NODE", "STATE", *where, ">OBJECTS", ">USED", ">FREE", ">JOINING", ""),
        (
            (
                *(row["node"], row["state"], row["address"], row["zone"]),
                *([row["rack"] or "-"] if has_racks else []),
                *([row["device_class"]] if mixed else []),
                or_dash(row["objects"]),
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
        return f"its drive hangs, for {row['disk_hangs_s']:.0f} s now"
    if conversion := row.get("conversion"):
        waits = f"; waits: {conversion['problem']}" if conversion["problem"] else ""
        role = "leader, " if row["leader"] else ""
        return f"{role}{conversion['files_left']} files to convert{waits}"
    return "leader" if row["leader"] else row["problem"] or ""


async def node_list(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        if arguments.ids:
            print("\n".join(map(str, sorted((await client.session.cluster_map()).nodes))))
            return 0

        async def look() -> list[dict[str, Any]]:
            return [asdict(node) for node in await list_nodes(client)]

        def show(rows: list[dict[str, Any]]) -> int:
            if arguments.json:
                print_json(rows, in_one_line=arguments.watch is not None)
            else:
                print_nodes(rows)
            return 0

        return await watch(arguments.watch, look, show)


async def node_info(arguments: Namespace) -> int:
    (node_id,) = _ids([arguments.node])
    async with open_client(arguments) as client:
        found = await node_details(client, node_id)
    node, wanted, held, status = found.node, found.wish, found.groups, found.status
    report = NodeReport.decode(status)
    problem, sick = found.removal_problem, found.sick
    if arguments.json:
        content = {**asdict(node), "wish": wanted.content(), "groups": held._asdict()}
        content["sick"] = sick or None
        content["drive"] = found.drive and asdict(found.drive)
        print_json(
            {**content, "removable": not problem, "why_not": problem or None, "status": status}
        )
        return 0
    state = str(node.state)
    if node.state is NodeState.DOWN:
        state += f" since {moment(node.down_since)}"
    total, free = (size_or_dash(size if report.answers else None) for size in report.room)
    facts = [
        ("node", node_id),
        ("state", state),
        ("address", f"{node.address}, incarnation {node.incarnation}"),
        *([("drive", found.drive.label)] if found.drive else []),
        *([("unit", found.drive.unit)] if found.drive and found.drive.unit else []),
        ("zone", node.zone),
        *([("rack", node.rack)] if node.rack else []),
        ("class", node.device_class + (" (set)" if wanted.device_class else "")),
        ("weight", f"{node.weight:g}" + (" (set)" if wanted.has_weight else "")),
        ("groups", f"{held.sync} whole, {held.joining} resyncing, {held.away} expected back"),
        ("objects", report.objects if report.answers else "-"),
        ("space", f"{free} free of {total}"),
    ]
    if node.share < 1:
        facts.append(("share", f"{node.share:.0%} of its weight counts: its drive was nearly full"))
    if node.is_full:
        facts.append(("full", "writes go on without it until it has room"))
    if sick:
        facts.append(("sick", sick))
    if held.waiting:
        facts.append(("needed", f"{held.waiting} groups wait for it or another that is down"))
    if node.returns:
        facts.append(("returns", f"{node.returns} within a short time"))
    if node.state is NodeState.DOWN and node.held_until > node.down_since:
        facts.append(
            ("held out", f"until {moment(node.held_until)}, because it keeps leaving and rejoining")
        )
    if wanted.leaves:
        facts.append(("wanted", "removed" if wanted.removed else "drained"))
    if not report.answers:
        facts.append(("problem", why_silent(status, found.drive)))
    facts.append(("to remove", problem or removal_command(node_id, found.drive)))
    print_facts(facts)
    return 0


async def node_ok_to_stop(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        check = await ok_to_stop(client, _ids(arguments.node), wait=arguments.wait)
    nodes, after = check.nodes, check.groups
    names = f"node{'s' * (len(nodes) > 1)} {', '.join(map(str, nodes))}"
    if after.stopped:
        line = f"no: without {names}, {check.problems[0]}"
    elif check.problems:
        line = f"no: {check.problems[0]}"
    else:
        line = f"yes: all disks work on without {names}"
        if after.single:
            line += f"; {after.single} groups have one copy until then, so stop nothing else"
    content = {"nodes": nodes, "ok": check.ok, "stopped": after.stopped}
    answer(arguments, {**content, "single": after.single}, line)
    return 0 if check.ok else 1


async def node_drain(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        if arguments.undo:
            found = await undrain(client, _ids(arguments.node))
            # This is how an operator cancels a removal.
            await forget(client.session, subjects=[node_subject(n) for n in found.groups_left])
        else:
            found = await drain(client, _ids(arguments.node), wait=arguments.wait)
    left, problem = found.groups_left, found.problem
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
    machine, where, ids = machine_of(arguments), where_of(arguments), _ids(arguments.node)
    terminal = Terminal(arguments, is_quiet=not has_flag(arguments, "dry_run"))
    nodes, is_done = await removal.remove_nodes(
        machine, terminal, where, ids, drains=arguments.drain, announces=not arguments.json
    )
    return answer(arguments, [{"node": node, "removed": is_done} for node in nodes])


async def node_weight(arguments: Namespace) -> int:
    (node,), weight = _ids([arguments.node]), _weight(arguments.weight)
    async with open_client(arguments) as client:
        await set_weight(client, node, weight)
    if weight is None:
        text = f"node {node} gets data by the size of its drive, or as its daemon says"
    else:
        text = f"node {node} has weight {weight:g}; data moves soon"
    return answer(arguments, {"node": node, "weight": weight}, text)


async def node_class(arguments: Namespace) -> int:
    (node,), is_auto = _ids([arguments.node]), arguments.device_class == AUTO
    async with open_client(arguments) as client:
        found = await set_node_class(client, node, arguments.device_class)
    text = f"node {node} is {found}" + (", until its daemon says otherwise" if is_auto else "")
    return answer(arguments, {"node": node, "device_class": found, "auto": is_auto}, text)


async def node_flapping(arguments: Namespace) -> int:
    changes: dict[str, Any] = {}
    if arguments.returns is not None:
        changes["returns"] = _within("--returns", arguments.returns)
    if arguments.longest is not None:
        changes["longest_s"] = float(_within("--longest", arguments.longest))
    if arguments.slow is not None:
        changes["slow_s"] = _within("--slow", arguments.slow) / 1000
    disk_changes: dict[str, Any] = {}
    if arguments.disk is not None:
        disk_changes["limit_s"] = float(_within("--disk", arguments.disk, least=1))
    async with open_client(arguments) as client:
        nodes = await FLAPPING.change(client, **changes)
        disks = await HUNG_DISKS.change(client, **disk_changes)
    return answer(
        arguments,
        {**nodes.content(), "disk_limit_s": disks.limit_s},
        f"a node that comes back more than {nodes.returns} times within a short time is held"
        f" out for longer each time, up to {nodes.longest_s:g} s",
        f"a node whose drive completes no pending request for {disks.limit_s:g} s is out until the"
        " drive works again",
        f"a node that takes {nodes.slow_s * 1000:g} ms more than {SLOW_FACTOR:g} times its peers'"
        " time, or that a mount cannot reach, is out until it passes its probes again"
        if nodes.slow_s
        else "sick nodes are reported, and never taken out",
    )


async def node_quarantine(arguments: Namespace) -> int:
    changes: dict[str, Any] = {}
    if arguments.keep is not None:
        changes["keep_s"] = parse_duration(arguments.keep, "--keep")
    async with open_client(arguments) as client:
        setting = await QUARANTINE.change(client, **changes)
        counts = await quarantined_objects(client)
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


def _within(option: str, value: float, least: int = 0) -> float:
    if not least <= value <= DAY_S:
        raise UsageError(f"{option} {value:g}: use {least} to {DAY_S}")
    return value


def _weight(text: str) -> float | None:
    try:
        return None if text == "auto" else parse_number(text, "weight", 0, MAX_WEIGHT)
    except UsageError as error:
        raise UsageError(f"{error}, or auto") from None


def _ids(texts: Sequence[str]) -> list[int]:
    """Parse node ids (UsageError)."""
    try:
        return [parse_count(text, "node") for text in texts]
    except UsageError as error:
        raise UsageError(f"{error}; give its number, see sheepctl node list") from None
