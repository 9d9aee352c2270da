"""`sheepctl scrub`: the nodes' background check of all replicas."""

from __future__ import annotations

import math
import time
from argparse import Namespace
from collections.abc import Mapping, Sequence
from typing import Any

import trio

from sheepctl.output import answer, print_facts, print_json, print_table
from sheepfs.api.analysis.object_users import User, users_of
from sheepfs.api.session import Answers, Session, open_cluster, open_session
from sheepfs.api.text import moment, printable
from sheepfs.api.units import format_size, parse_size
from sheepfs.core.clustermap import Node, NodeState
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.records import ScrubRecord
from sheepfs.core.wire import Op

USERS_TIMEOUT_S = 10.0
MIN_RATE = 1 << 16


async def scrub_status(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        answers = await ask_scrubbers(session)
    damaged = _damaged(answers)
    await _find_users(arguments, damaged)
    if arguments.json:
        print_json({"nodes": _rows(answers), "unrepairable": damaged})
    else:
        _print_nodes(answers)
        for item in damaged:
            print()
            _print_damaged(item)
    return 1 if damaged else 0


async def scrub_start(arguments: Namespace) -> int:
    both = arguments.deep == arguments.light
    kinds = [
        k for k, wanted in (("light", arguments.light), ("deep", arguments.deep)) if both or wanted
    ]
    async with open_session(arguments) as session:
        if not (await session.setting("scrub", ScrubRecord())).enabled:
            raise SheepError("scrubbing is paused: sheepctl scrub resume lets it go on")
        nodes = await _nodes(session, arguments.node)
        answers = await session.ask(nodes, Op.SCRUB, {"start": kinds})
    failed = {node: found for node, found in answers.items() if isinstance(found, str)}
    answer(
        arguments,
        {"started": kinds, "nodes": sorted(answers.keys() - failed), "failed": failed},
        *(f"node {node}: {failed.get(node, 'started')}" for node in sorted(answers)),
    )
    return 1 if failed else 0


async def scrub_pause(arguments: Namespace) -> int:
    return await _change(arguments, enabled=False)


async def scrub_resume(arguments: Namespace) -> int:
    return await _change(arguments, enabled=True)


async def scrub_set(arguments: Namespace) -> int:
    changes: dict[str, Any] = {}
    if arguments.rate is not None:
        changes["rate"] = parse_size(arguments.rate, "--rate", MIN_RATE)
    for name in ("deep_days", "light_days"):
        text = getattr(arguments, name)
        if text is not None:
            changes[name] = _days(f"--{name.replace('_', '-')}", text)
    return await _change(arguments, **changes)


def _days(option: str, text: str) -> float:
    try:
        days = float(text)
    except ValueError:
        days = math.nan
    if not 0.001 <= days <= 3650:
        raise UsageError(f"{option} {printable(text)}: use a number of days, 0.001 to 3650")
    return days


async def _change(arguments: Namespace, **changes: Any) -> int:
    """Apply any changes to the settings, and show them."""
    async with open_session(arguments) as session:
        new = await session.change_setting("scrub", ScrubRecord(), **changes)
    if arguments.json:
        print_json(new.content())
    else:
        print_facts(
            (
                ("scrubbing", "goes on" if new.enabled else "is paused"),
                ("rate", f"{format_size(new.rate)}/s at most, on each node"),
                ("deep", f"all bytes of every replica every {new.deep_days:g} days"),
                ("light", f"replicas compared every {new.light_days:g} days"),
            )
        )
    return 0


# -- asking nodes ---------------------------------------------------------------------------


async def ask_scrubbers(session: Session) -> Answers:
    """Ask all nodes that are not down what their scrubbing has found."""
    return await session.ask(await _nodes(session, None), Op.SCRUB, {})


async def _nodes(session: Session, only: int | None) -> Sequence[Node]:
    nodes = (await session.cluster_map()).nodes
    if only is None:
        return [node for node in nodes.values() if node.state is not NodeState.DOWN]
    if only not in nodes:
        raise UsageError(f"there is no node {only}: sheepctl node list shows all")
    return [nodes[only]]


def _damaged(answers: Answers) -> list[dict[str, Any]]:
    """Group the problems that nodes report by object."""
    damaged: dict[int, dict[str, Any]] = {}
    for node, found in sorted(answers.items()):
        for problem in [] if isinstance(found, str) else found["problems"]:
            oid = problem["oid"]
            item = damaged.setdefault(oid, {"object": problem["object"], "oid": oid, "nodes": {}})
            item["nodes"][node] = {key: problem[key] for key in ("what", "detail", "blocks")}
    return list(damaged.values())


async def _find_users(arguments: Namespace, damaged: list[dict[str, Any]]) -> None:
    """Add the VDIs and snapshots that use each object, where they can be found."""
    users: dict[int, list[User]] = {}
    if damaged:
        with trio.move_on_after(USERS_TIMEOUT_S):
            try:
                async with open_cluster(arguments) as cluster:
                    users = await users_of(cluster, [item["oid"] for item in damaged])
            except* SheepError:
                pass  # The cluster is in trouble: the objects are listed all the same.
    for item in damaged:
        blocks = sorted({b for status in item["nodes"].values() for b in status["blocks"]})
        item["used_by"] = [
            {
                "name": name,
                "offsets": [] if offset is None else [offset + b * BLOCK_SIZE for b in blocks],
            }
            for name, offset in users.get(item["oid"], [])
        ]


# -- showing --------------------------------------------------------------------------------


def _rows(answers: Answers) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    for node, found in sorted(answers.items()):
        if isinstance(found, str):
            rows.append({"node": node, "problem": found})
        else:
            rows.append({"node": node, "problem": None, **found})
            del rows[-1]["problems"]
    return rows


def _print_nodes(answers: Answers) -> None:
    columns = (
        *("NODE", "STATE", ">RATE", ">CHECKED", "LAST DEEP", "LAST LIGHT"),
        *(">FOUND", ">REPAIRED", ">UNREPAIRABLE", ">IN USE, DIFFER"),
    )
    now = time.time()
    rows = []
    for node, status in sorted(answers.items()):
        if isinstance(status, str):
            rows.append((node, status, *[""] * 8))
            continue
        last = {
            kind: "never"
            if done["finished_s_ago"] is None
            else moment(now - done["finished_s_ago"])
            for kind, done in status["passes"].items()
        }
        rows.append(
            (
                *(node, scrub_state(status), f"{format_size(status['rate'])}/s"),
                *(format_size(status["checked_bytes"]), last["deep"], last["light"]),
                *(status["found"], status["repaired"]),
                *(status["unrepairable"], status["left_to_holders"]),
            )
        )
    print_table(columns, rows)


def scrub_state(status: Mapping[str, Any]) -> str:
    """Say in a few words what a node's scrubbing does now."""
    running = [
        f"{kind} {int(done['progress'] * 100)} %"
        for kind, done in status["passes"].items()
        if done["running"]
    ]
    if not status["enabled"]:
        return "paused" + (f" ({', '.join(running)})" if running else "")
    return ", ".join(running) or "idle"


def _print_damaged(item: dict[str, Any]) -> None:
    print(f"{printable(item['object'])} cannot be repaired:")
    for node, status in item["nodes"].items():
        print(f"  node {node}: {printable(status['detail'])}")
    for user in item["used_by"]:
        where = ", ".join(str(offset) for offset in user["offsets"][:8])
        more = ", …" if len(user["offsets"]) > 8 else ""
        at = f" at offset {where}{more}, {BLOCK_SIZE} bytes each" if where else ""
        print(f"  used by {printable(user['name'])}{at}")
    if not item["used_by"]:
        print("  no VDI or snapshot was found that uses it")
