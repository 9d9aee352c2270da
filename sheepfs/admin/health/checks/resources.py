"""Checks of what a node runs out of: space, inodes and file descriptors."""

from __future__ import annotations

from collections.abc import Iterator

from sheepfs.admin.base.finding import Finding, finding
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.node_status import (
    NodeReport,
)
from sheepfs.core.room import FULL, NEARLY_FULL, relievable

FEW_FILES_LEFT = 0.9
"""Share of the descriptors in use. A daemon's own budgets add up to 81 %."""
_TRASH = (
    "a deleted disk or snapshot keeps its space while it is in the trash: see"
    " `sheepctl trash list`, and free the space with `sheepctl trash purge ID`"
)


def check_space(facts: Facts) -> Iterator[Finding]:
    """Name the nodes that are full or nearly so, and say whether others can take their data."""
    rooms = {node: facts.answers[node].room for node in facts.rooms}
    tight = {node: room for node, room in rooms.items() if room.used > NEARLY_FULL}
    relieved = relievable(facts.map, rooms) if tight else set()
    for node, room in tight.items():
        code, what = "node-nearly-full", "nearly full"
        if room.used > FULL:
            code, what = "node-full", "full, writes that need room on it fail"
        then = "no other node has room for what is on it: add drives, or delete something"
        if node in relieved:
            then = "groups move to nodes that have room"
        text = f"node {node} is {what} ({room.free * 100 // room.total} % free); {then}"
        yield finding(code, node, text, _TRASH)


def check_limits(facts: Facts) -> Iterator[Finding]:
    """Name the nodes that are short of inodes or descriptors."""
    for node, report in facts.answers.items():
        if (inodes := report.inodes) and _lacks_inodes(report, inodes["total"], inodes["free"]):
            what = "few inodes" if inodes["free"] else "no inodes, so new objects are refused"
            text = f"node {node} has {what} ({inodes['free']} of {inodes['total']} are free)"
            remedy = "remove other files from its file system, grow it, or add drives"
            yield finding(
                "few-inodes", node, text, remedy, amounts=scarcity(inodes["free"], inodes["total"])
            )
        files = report.descriptors
        if files and is_above(files["open"], files["limit"], FEW_FILES_LEFT):
            told = few_files(f"node {node}", files["open"], files["limit"])
            yield finding(
                "few-descriptors",
                node,
                *told,
                amounts=scarcity(files["limit"] - files["open"], files["limit"]),
            )


def _lacks_inodes(report: NodeReport, total: int, free: int) -> bool:
    """Return whether a node's file system is nearly out of inodes, or they make it nearly full."""
    if total and report.room.used > NEARLY_FULL and report.free == free * OBJECT_SIZE > 0:
        return True
    return is_above(total - free, total, NEARLY_FULL)


def is_above(used: int, limit: int, share: float) -> bool:
    """Return whether more than a share of a known limit is used."""
    return limit > 0 and used > share * limit


def few_files(who: str, used: int, limit: int) -> tuple[str, str]:
    """Return the text and the remedy for a process that is short of descriptors."""
    text = f"{who} is running out of file descriptors ({used} of {limit} are open)"
    return text, "raise LimitNOFILE of its service, and restart it"


def scarcity(free: int, total: int) -> dict[str, float]:
    """Return an amount that grows as something runs out, until a thousandth is left."""
    return {"scarcity": total / max(free, total / 1000, 1)}
