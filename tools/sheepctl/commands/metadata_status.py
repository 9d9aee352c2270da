"""`sheepctl metadata status`: print what was found, and the next command."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.output import answer
from sheepctl.terminal import machine_of, where_of
from sheephost.restore import status


async def metadata_status(arguments: Namespace) -> int:
    where = where_of(arguments)
    members, lines, advice = await status.compare_metadata(machine_of(arguments), where)
    content = {
        "members": {host: state.name.lower() for host, state in members.states.items()},
        "found": lines,
        "next": advice._asdict() if advice.command else None,
    }
    answer(arguments, content, *members.describe(), *lines, "", *advice.describe())
    return 1 if advice.command else 0
