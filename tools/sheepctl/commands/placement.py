"""The commands `sheepctl cluster groups` and `sheepctl node rack`."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict, astuple

from sheepctl.output import answer, print_table
from sheepfs.api.placement import set_groups, set_rack
from sheepfs.api.session import open_session
from sheepfs.units import parse_count


async def cluster_groups(arguments: Namespace) -> int:
    auto = None if arguments.auto is None else arguments.auto == "on"
    async with open_session(arguments) as session:
        found = await set_groups(session, arguments.count, arguments.copies, auto)
    if found.pools and not arguments.json:
        heads = (">COPIES", ">GROUPS", ">PER NODE", ">ADVISED", ">TARGET")
        print_table(heads, map(astuple, found.pools))
    lines = ["pools split as the cluster grows" if found.auto else "pools split only when asked"]
    if any(pool.target > pool.groups for pool in found.pools):
        lines.append("a split is due; if it has to wait, see sheepctl cluster status")
    return answer(arguments, asdict(found), *lines)


async def node_rack(arguments: Namespace) -> int:
    nodes = [parse_count(text, "node") for text in arguments.node]
    async with open_session(arguments) as session:
        racks = await set_rack(session, nodes, arguments.rack)
    return answer(
        arguments,
        {"nodes": [{"node": node, "rack": rack} for node, rack in racks.items()]},
        *(f"node {n} is in {f'rack {rack}' if rack else 'no rack'}" for n, rack in racks.items()),
    )
