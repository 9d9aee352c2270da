"""The command `sheepctl host restart`."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.commands.host_settings import fatal_mistakes
from sheepctl.output import answer
from sheepctl.terminal import Terminal, machine_of, where_of
from sheepfs import __version__
from sheephost.procedures import restart


async def host_restart(arguments: Namespace) -> int:
    machine, terminal = machine_of(arguments), Terminal(arguments, is_quiet=True)
    mistakes = [] if arguments.dry_run else fatal_mistakes(machine.settings_file)
    where, timeout_s = where_of(arguments), arguments.timeout
    done = await restart.restart_host(
        machine, terminal, where, timeout_s=timeout_s, everything=arguments.all, mistakes=mistakes
    )
    content = {"version": __version__, "units": done.units}
    nothing = "No program here is outdated."
    if arguments.dry_run:
        lines = [f"would restart {unit}" for unit in done.units] or [nothing]
        return answer(arguments, content, *lines)
    said = f"Restarted {', '.join(done.units)}." if done.units else nothing
    return answer(arguments, {**content, "notes": done.notes}, said, *done.notes)
