"""`sheepctl scrub`: the nodes' background check of all replicas."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from sheepctl.output import answer, print_facts, print_json, print_table
from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.settings import DAY_S, MIN_RATE, SCRUB, SCRUB_DAYS
from sheepfs.admin.base.text import excerpt, moment, printable
from sheepfs.admin.repair import scrub
from sheepfs.admin.repair.scrub import DamagedObject, NodeScrub
from sheepfs.core.errors import UsageError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.records import SCRUB_RATE, SCRUB_RATE_AS_LIMIT
from sheepfs.runtime.units import format_size, parse_duration, parse_rate


async def scrub_status(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        found = await scrub.get_scrub_status(client)
    if arguments.json:
        rows = [{"node": one.node, "problem": one.problem, **one.report} for one in found.nodes]
        print_json({"nodes": rows, "unrepairable": [asdict(one) for one in found.unrepairable]})
    else:
        _print_nodes(found.nodes)
        for item in found.unrepairable:
            print()
            _print_damaged(item)
    return 1 if found.unrepairable else 0


async def scrub_start(arguments: Namespace) -> int:
    light, deep = arguments.light or not arguments.deep, arguments.deep or not arguments.light
    async with open_client(arguments) as client:
        done = await scrub.start_scrub(client, light=light, deep=deep, node=arguments.node)
    asked = sorted({*done.nodes, *done.failed})
    answer(arguments, asdict(done), *(f"node {n}: {done.failed.get(n, 'started')}" for n in asked))
    return 1 if done.failed else 0


async def scrub_pause(arguments: Namespace) -> int:
    return await _change(arguments, enabled=False)


async def scrub_resume(arguments: Namespace) -> int:
    return await _change(arguments, enabled=True)


async def scrub_set(arguments: Namespace) -> int:
    changes: dict[str, Any] = {}
    if arguments.rate == "auto":
        changes["rate"] = SCRUB_RATE
    elif arguments.rate is not None:
        rate = parse_rate(arguments.rate, "--rate", MIN_RATE)
        changes["rate"] = SCRUB_RATE_AS_LIMIT if rate == SCRUB_RATE else rate
    for name in ("deep_days", "light_days"):
        text = getattr(arguments, name)
        if text is not None:
            changes[name] = _days(f"--{name.replace('_', '-')}", text)
    return await _change(arguments, **changes)


def _days(option: str, text: str) -> float:
    days = round(parse_duration(text, option, unit="d") / DAY_S, 9)
    least, most = SCRUB_DAYS
    if not least <= days <= most:
        raise UsageError(f"{option} {excerpt(text)}: use a number of days, {least} to {most}")
    return days


async def _change(arguments: Namespace, **changes: Any) -> int:
    """Apply any changes to the settings, and show them."""
    async with open_client(arguments) as client:
        new = await SCRUB.change(client, **changes)
    rate = SCRUB_RATE if new.rate == SCRUB_RATE_AS_LIMIT else new.rate
    if arguments.json:
        print_json(new.content() | {"rate": rate})
    else:
        bound = "or what the intervals need" if new.is_automatic else "at most"
        print_facts(
            (
                ("scrubbing", "goes on" if new.enabled else "is paused"),
                ("rate", f"{format_size(rate)}/s {bound}, on each node"),
                ("deep", f"all bytes of each copy every {new.deep_days:g} days"),
                ("light", f"copies compared every {new.light_days:g} days"),
            )
        )
    return 0


# -- showing --------------------------------------------------------------------------------


def _print_nodes(nodes: Sequence[NodeScrub]) -> None:
    columns = (
        *("NODE", "STATE", ">RATE", ">CHECKED", "LAST DEEP", "LAST LIGHT"),
        *(">FOUND", ">REPAIRED", ">UNREPAIRABLE", ">IN USE, DIFFER"),
    )
    now = time.time()
    rows = []
    for one in nodes:
        node, status = one.node, one.report
        if one.problem is not None:
            rows.append((node, one.problem, *[""] * 8))
            continue
        last = {
            kind: "never"
            if done["finished_s_ago"] is None
            else moment(now - done["finished_s_ago"])
            for kind, done in status["passes"].items()
        }
        rows.append(
            (
                *(node, scrub.scrub_state(status), f"{format_size(status['rate'])}/s"),
                *(format_size(status["checked_bytes"]), last["deep"], last["light"]),
                *(status["found"], status["repaired"]),
                *(status["unrepairable"], status["left_to_holders"]),
            )
        )
    print_table(columns, rows)


def _print_damaged(item: DamagedObject) -> None:
    print(f"{printable(item.object)} cannot be repaired:")
    for node, status in item.nodes.items():
        print(f"  node {node}: {printable(status.detail)}")
    for user in item.used_by:
        where = ", ".join(str(offset) for offset in user.offsets[:8])
        more = ", …" if len(user.offsets) > 8 else ""
        at = f" at offset {where}{more}, {BLOCK_SIZE} bytes each" if where else ""
        print(f"  used by {printable(user.name)}{at}")
    if not item.used_by:
        print("  no disk or snapshot was found that uses it")
