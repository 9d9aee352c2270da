"""Checks of drives and links that still work, but keep pausing or wear out."""

from __future__ import annotations

from collections.abc import Iterator

from sheepfs.admin.base.finding import Finding, finding, some
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.admin.nodes.drive_states import WORN_PERCENT, replacement_command
from sheepfs.core.pausing_nodes import PausingNode, find_pausing


def check_pauses(facts: Facts) -> Iterator[Finding]:
    """Name the nodes that keep pausing. If their peers do so too, blame none of them."""
    pausing = [
        each
        for each in find_pausing(facts.map, facts.answers)
        if each.node in facts.up and not facts.map.sickness(each.node)
    ]
    yield from (_outlier(facts, each) for each in pausing if each.is_outlier)
    alike = [each for each in pausing if not each.is_outlier]
    if nodes := some(str(each.node) for each in alike if each.is_drive):
        text = f"drives keep pausing, and no comparable drive does better (node {nodes})"
        remedy = "limit the busiest disks (`sheepctl top`), or use drives that are made for servers"
        yield finding("pauses-widespread", "drives", text, remedy)
    if nodes := some(str(each.node) for each in alike if not each.is_drive):
        text = f"nodes keep falling silent, and no one host stands out (node {nodes})"
        remedy = "check the switch and its ports, and whether the hosts lack processors or memory"
        yield finding("pauses-widespread", "network", text, remedy)


def _outlier(facts: Facts, found: PausingNode) -> Finding:
    node = found.node
    text = f"writes wait for node {node}: {found.reason}"
    if found.is_drive:
        remedy = f"look for errors in `dmesg`. If it goes on, {_replace(facts, node)}"
        return finding("drive-pauses", node, text, remedy)
    host = facts.drives[node].host if node in facts.drives else facts.map.nodes[node].zone
    remedy = (
        f"check the cable and the switch port of {host}. If they are sound, see whether that host"
        " is overloaded, or its drive blocks the daemon"
    )
    return finding("node-pauses", node, text, remedy)


def check_wear(facts: Facts) -> Iterator[Finding]:
    """Pass on what SMART says of each drive."""
    for node, report in facts.answers.items():
        if report.node not in (node, None):  # Its successor answers at its address.
            continue
        if report.smart_problems:
            text = f"SMART warns of the drive of node {node}: {some(report.smart_problems)}"
            remedy = _replace(facts, node)
            yield finding("drive-smart-warning", node, text, remedy, amounts=report.smart_amounts)
        if (wear := report.wear_percent or 0) >= WORN_PERCENT:
            text = f"the drive of node {node} has used {wear} % of its rated life"
            amounts = {"percent": wear, "life_is_over": int(wear >= 100)}
            yield finding("drive-worn", node, text, _replace(facts, node), amounts=amounts)


def _replace(facts: Facts, node: int) -> str:
    drive = facts.drives.get(node)
    return f"replace {drive.label if drive else 'it'}: {replacement_command(node, drive)}"
