"""`sheepctl join`: this host becomes a member of a cluster."""

from __future__ import annotations

import sys
from argparse import Namespace

from sheepctl.terminal import Terminal, machine_of
from sheepfs.admin.base.text import printable
from sheephost.procedures import join as procedure
from sheephost.system.token import Token


async def join(arguments: Namespace) -> int:
    words = "".join(arguments.token)
    token = Token.read(sys.stdin) if words == "-" else Token.decode(words)
    options = procedure.Options(
        mount=arguments.mount,
        disk=arguments.disk,
        replaced=arguments.replaces,
        is_witness=arguments.witness,
        rack=arguments.rack,
        network=arguments.network or "",
    )
    joined = await procedure.join(machine_of(arguments), Terminal(arguments), token, options)
    for line in joined.report:
        print(printable(line))
    return 0
