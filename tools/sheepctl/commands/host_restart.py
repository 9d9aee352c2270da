"""The command `sheepctl host restart`."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.commands.host_settings import fatal_mistakes
from sheepctl.output import answer
from sheepctl.terminal import Terminal, machine_of, where_of
from sheepfs import __version__
from sheephost.procedures import restart
from sheephost.system import running_programs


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
    notes = list(done.notes)
    if mounts := running_programs.mounts_with_outdated_keepers(machine):
        notes.append(
            f"The keeper of {', '.join(mounts)} still uses a replaced library, so needrestart goes"
            " on listing the mount. A keeper only holds its mount open, and the next reboot"
            " renews it."
        )
    return answer(arguments, {**content, "notes": notes}, said, *notes)
