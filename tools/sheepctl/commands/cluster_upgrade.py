"""The command `sheepctl cluster upgrade`."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.output import answer
from sheepctl.terminal import Terminal, machine_of, where_of
from sheepfs import __version__
from sheephost.procedures import upgrade


async def cluster_upgrade(arguments: Namespace) -> int:
    machine, terminal = machine_of(arguments), Terminal(arguments, is_quiet=True)
    if arguments.json:
        async with machine.open_session(arguments) as session:
            left = await upgrade.hosts_behind(session)
        return answer(arguments, {"version": __version__, "left": left})
    done = await upgrade.upgrade_cluster(machine, terminal, where_of(arguments))
    return answer(
        arguments,
        None,
        f"All storage daemons have version {__version__}. Now the mounts, on each host, in any"
        " order; VMs go on meanwhile:",
        "  systemctl restart 'sheepfs-mount@*'",
        *done.sealing,
    )
