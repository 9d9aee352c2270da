"""`sheepctl host remove`: the cluster gives up a host that is dead."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.terminal import Terminal, machine_of, where_of
from sheephost.procedures import host_remove as procedure


async def host_remove(arguments: Namespace) -> int:
    machine, where = machine_of(arguments), where_of(arguments)
    removed = await procedure.host_remove(machine, Terminal(arguments), where, arguments.host)
    if removed.token:
        replaces = f" --replaces {removed.replaces}" if removed.replaces else ""
        print("To replace it, run this line on the new host, with --drive DEVICE (or --witness):")
        print(f"\nsheepctl join {removed.token}{replaces}")
    return 0
