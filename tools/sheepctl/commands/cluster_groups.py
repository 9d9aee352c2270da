"""The command `sheepctl cluster groups`."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict, astuple

from sheepctl.output import answer, print_table
from sheepfs.admin.base.session import open_session
from sheepfs.admin.nodes.placement import set_groups
from sheepfs.core.pools import ANY


async def cluster_groups(arguments: Namespace) -> int:
    auto = None if arguments.auto is None else arguments.auto == "on"
    async with open_session(arguments) as session:
        found = await set_groups(session, arguments.count, arguments.copies, auto)
    if found.pools and not arguments.json:
        heads = (">COPIES", ">GROUPS", ">PER NODE", ">ADVISED", ">TARGET")
        shown = (*heads, "CLASS") if any(p.device_class != ANY for p in found.pools) else heads
        print_table(shown, (astuple(pool)[: len(shown)] for pool in found.pools))
    lines = ["pools split as the cluster grows" if found.auto else "pools split only when asked"]
    if any(pool.target > pool.groups for pool in found.pools):
        lines.append("a split is due; if it has to wait, see sheepctl cluster status")
    return answer(arguments, asdict(found), *lines)
