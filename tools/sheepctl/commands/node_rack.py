"""The command `sheepctl node rack`."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.output import answer
from sheepfs.admin.base.session import open_session
from sheepfs.admin.nodes.placement import set_rack
from sheepfs.runtime.units import parse_count


async def node_rack(arguments: Namespace) -> int:
    nodes = [parse_count(text, "node") for text in arguments.node]
    async with open_session(arguments) as session:
        racks = await set_rack(session, nodes, arguments.rack)
    return answer(
        arguments,
        {"nodes": [{"node": node, "rack": rack} for node, rack in racks.items()]},
        *(f"node {n} is in {f'rack {rack}' if rack else 'no rack'}" for n, rack in racks.items()),
    )
