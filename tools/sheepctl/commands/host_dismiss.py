"""`sheepctl host dismiss`: end the records of work that can no longer be finished."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.output import answer
from sheepfs.admin.base.session import Session, open_session
from sheepfs.admin.nodes.hosts import all_hosts
from sheepfs.core.errors import TerminalError
from sheepfs.core.quoting import excerpt
from sheepfs.metadata.work_records import read_work
from sheephost.plan.unfinished import forget


async def host_dismiss(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        host = await _name_of(session, arguments.host)
        found = [w for w in await read_work(session.catalog.records) if w.record.host == host]
        if not found:
            raise TerminalError(f"{excerpt(host)} has no unfinished work: see `sheepctl status`")
        if all(work.is_running for work in found):
            raise TerminalError(f"`{found[0].record.command_line}` still runs on {host}")
        dismissed = sorted({record.command_line for record in await forget(session, host=host)})
    content = {"host": host, "dismissed": dismissed}
    lines = (f"`{line}` on {host} is no longer reported" for line in dismissed)
    return answer(arguments, content, *lines)


async def _name_of(session: Session, given: str) -> str:
    """Accept an address too. A name may be one that no host has any more."""
    return next((host.name for host in await all_hosts(session) if host.address == given), given)
