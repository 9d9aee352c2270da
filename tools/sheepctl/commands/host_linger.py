"""The command `sheepctl host linger`."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.output import answer
from sheepctl.terminal import Terminal, machine_of, where_of
from sheepfs.core.errors import UsageError
from sheepfs.runtime.units import format_duration, parse_duration
from sheephost.procedures import linger


async def host_linger(arguments: Namespace) -> int:
    longest_s = parse_duration(arguments.length, "--for")
    if not 0 < longest_s <= linger.LONGEST_S:
        raise UsageError(f"--for {arguments.length}: use a time of up to 15m")
    machine, terminal = machine_of(arguments), Terminal(arguments, is_quiet=True)
    disks = (await linger.linger(machine, terminal, where_of(arguments), longest_s)).disks
    if not disks:
        return answer(arguments, {"ok": True, "disks": []}, "no disk needs this host")
    line = f"giving up after {format_duration(longest_s)}; still in use: {', '.join(disks)}"
    answer(arguments, {"ok": False, "disks": disks}, line)
    return 1
