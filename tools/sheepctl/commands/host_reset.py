"""`sheepctl host reset`: erase all that sheepfs has set up and stored on this host."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.terminal import Terminal, machine_of
from sheephost.procedures import host_reset as procedure


async def host_reset(arguments: Namespace) -> int:
    await procedure.host_reset(machine_of(arguments), Terminal(arguments))
    if not arguments.dry_run:
        print("This host is reset. It can create or join a cluster, or you can uninstall sheepfs.")
    return 0
