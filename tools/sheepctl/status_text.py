"""The text of `sheepctl status`.

Always holds: after its first line, it fits `WIDTH` columns, or a narrower terminal. Only a single
word or command that is wider than that sticks out.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator, Sequence

from sheepctl.findings import print_health
from sheepctl.output import or_dash, print_facts, print_table, size_or_dash, table_width
from sheepfs.admin.backup.schedules.status import Report
from sheepfs.admin.base.finding import some
from sheepfs.admin.health.checks.verdict import Health
from sheepfs.admin.health.health import ClusterStatus
from sheepfs.admin.nodes.nodes import NodeStatus
from sheepfs.runtime.units import format_size

WIDTH = 100
_OPTIONAL_COLUMNS = ("CLASS", "RACK", "ADDRESS", ">OBJECTS")
"""Of the table of nodes, the most useful first. Each is shown if there is room left for it."""


def print_status(cluster: str, found: ClusterStatus, backups: Report) -> None:
    """Print the health, the cluster's figures, its pools and its nodes."""
    width = WIDTH
    if sys.stdout.isatty():
        width = min(WIDTH, shutil.get_terminal_size((WIDTH, 0)).columns)
    print_health(found.health, width)
    print_facts(_facts(cluster, found, backups), width)
    print()
    if found.health.pools:
        _print_pools(found.health, width)
        print()
    _print_nodes(found.nodes, width)


def _facts(cluster: str, found: ClusterStatus, backups: Report) -> Iterator[tuple[str, object]]:
    health = found.health
    answering = sum(node.answers for node in found.nodes)
    silent = len(found.nodes) - answering

    def reported(figure: str) -> str:
        """Keep nodes that are all silent from passing for empty ones."""
        return "unknown" if silent and not answering else figure

    yield "cluster", f"{cluster} ({found.uuid}), epoch {found.epoch}"
    yield "disks", found.vdis
    if silent and answering:
        counted = f"{answering} of {len(found.nodes)}"
        yield "nodes", f"the figures below count only the nodes that answer: {counted}"
    space = _free_of(health.free_bytes, health.total_bytes)
    yield "space", reported(f"{space} (all copies counted)")
    if len(health.classes) > 1:
        for each in health.classes:
            yield f"on {each.device_class}", _free_of(each.free_bytes, each.total_bytes)
    yield "provisioned", _provisioned(found)
    stored = f"{format_size(found.stored_bytes)} with all copies, snapshots and the trash"
    yield "stored", reported(stored)
    if health.hot_class != "any":
        hot = f"{health.hot_class}, with {format_size(health.hot_free_bytes)} free"
        yield "hot class", reported(hot)
    yield "blocks", reported(_blocks(health))
    waiting = some(each.subject for each in health.findings if each.code == "disk-stalled")
    yield "stalled", waiting or ("see above" if health.stalled else reported("no disk"))
    if backups.ages:
        yield "backups", backups
    for line in health.activity:
        yield "activity", line


def _free_of(free_bytes: int, total_bytes: int) -> str:
    return f"{format_size(free_bytes)} free of {format_size(total_bytes)}"


def _provisioned(found: ClusterStatus) -> str:
    raw, total = found.provisioned_raw_bytes, found.health.total_bytes
    text = f"{format_size(found.provisioned_bytes)}, {format_size(raw)} with all copies"
    if total and all(node.answers for node in found.nodes):
        text += f" ({100 * raw / total:.0f} % of the space)"
    return text


def _blocks(health: Health) -> str:
    return (
        f"{health.corrupt_blocks} found corrupt, {health.repaired_blocks} repaired,"
        f" {health.restored_objects} missing objects restored,"
        f" {health.suspects} objects to be compared"
    )


def _print_pools(health: Health, width: int) -> None:
    titles = ("POOL", ">GROUPS", ">WHOLE", ">DEGRADED", ">STOPPED", ">RESYNCING", ">WRITABLE")
    rows = (
        (
            *(pool.name, pool.groups, pool.whole, pool.degraded, pool.stopped, pool.joining),
            format_size(pool.writable) if health.total_bytes else "unknown",
        )
        for pool in health.pools
    )
    print_table(titles, rows, width)


def _print_nodes(nodes: Sequence[NodeStatus], width: int) -> None:
    columns: dict[str, Sequence[object]] = {
        "NODE": [node.node for node in nodes],
        "STATE": [node.state for node in nodes],
        "ADDRESS": [node.address for node in nodes],
        "ZONE": [node.zone for node in nodes],
        "RACK": [node.rack or "-" for node in nodes],
        "CLASS": [node.device_class for node in nodes],
        ">OBJECTS": [or_dash(node.objects) for node in nodes],
        ">USED": [size_or_dash(node.used) for node in nodes],
        ">FREE": [size_or_dash(node.free) for node in nodes],
        ">JOINING": [or_dash(node.joining) for node in nodes],
        "": [_remark(node) for node in nodes],
    }
    if not any(node.rack for node in nodes):
        del columns["RACK"]
    if len({node.device_class for node in nodes}) < 2:
        del columns["CLASS"]
    shown = {title: cells for title, cells in columns.items() if title not in _OPTIONAL_COLUMNS}
    for title in _OPTIONAL_COLUMNS:
        if title in columns and table_width(shown | {title: columns[title]}) <= width:
            shown[title] = columns[title]
    titles = [title for title in columns if title in shown]
    print_table(titles, zip(*(shown[title] for title in titles), strict=True), width)
    if len(shown) < len(columns):
        print("\n`sheepctl node list` has more columns.")


def _remark(node: NodeStatus) -> str:
    """Leave a node's troubles out: the findings tell them, and `node list` has the details."""
    roles = {"leader": node.leader, "converting": node.conversion}
    return ", ".join(role for role, has_it in roles.items() if has_it)
