"""Starting the installed version of a node or mount once, beside the process that still serves.

The trial is a copy of the service's own unit, with its drop-ins. So it has the real command line,
settings, user and sandbox. `sheepfs.runtime.service.trial_directory` tells the program that it is
a trial.

Always holds: a trial takes nothing from the running service, and leaves nothing behind.
"""

from __future__ import annotations

from contextlib import suppress
from fnmatch import fnmatch

import trio

from sheepfs.core.errors import TerminalError
from sheepfs.core.quoting import printable
from sheepfs.runtime.host_settings import TRIAL_VARIABLE
from sheephost.machine.files import write
from sheephost.machine.machine import Machine
from sheephost.system import running_programs

TIMEOUT_S = 180
_DIRECTORY = "sheepfs-trial"
"""Below /run. systemd makes and removes it."""


async def try_unit(machine: Machine, unit: str) -> None:
    """Return if a new process of this unit can start. Raises TerminalError with the cause."""
    # The same instance, so that %i and %f mean the same.
    trial = f"sheepfs-trial@{unit.partition('@')[2]}"
    file = machine.runtime_units / trial
    _remove(machine, trial)  # A killed command may have left it.
    try:
        write(file, trial_unit(machine, unit, machine.run("systemctl", "cat", "--", unit)))
        await running_programs.start(machine, [trial])
    except TerminalError as error:
        raise TerminalError(
            f"the installed version of {unit} does not start, so it was not restarted:"
            f" {_last_output(machine) or error}"
        ) from error
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(_remove, machine, trial)


def trial_unit(machine: Machine, unit: str, definition: str) -> str:
    """Return the text of a trial's unit.

    Args:
        definition: the files of `unit`, as `systemctl cat` prints them.
    """
    service, section = [], ""
    for line in definition.splitlines():
        if line.strip() in ("[Unit]", "[Service]", "[Install]"):
            section = line.strip()
        elif section == "[Service]":
            service.append(line)
    return "\n".join(
        [
            "[Unit]",
            f"Description=Trial start for {unit}",
            # Otherwise systemd would keep a failed trial, and not read the next one's file.
            "CollectMode=inactive-or-failed",
            "[Service]",
            *service,
            "",
            "Type=oneshot",
            "Restart=no",
            # These may act on the running service.
            *(f"Exec{step}=" for step in ("StartPre", "StartPost", "Stop", "StopPost")),
            f"TimeoutStartSec={TIMEOUT_S}",
            "KillMode=control-group",
            "SendSIGKILL=yes",
            # The trial's mount is invisible to the host, and ends with its processes.
            "PrivateMounts=yes",
            # An older program ignores the variable, and would take the real mount over.
            *(["InaccessiblePaths=-%f"] if fnmatch(unit, running_programs.MOUNTS) else []),
            "RuntimeDirectory=",
            f"RuntimeDirectory={_DIRECTORY}",
            f"Environment={TRIAL_VARIABLE}=/run/{_DIRECTORY}",
            # The program finds its settings files by this name.
            "Environment=SHEEPFS_UNIT=" + unit.partition("@")[0] + "@%i.service",
            f"StandardOutput=append:{machine.trial_log}",
            "StandardError=inherit",
            "",
        ]
    )


def _last_output(machine: Machine) -> str:
    """Return the trial's last line. A traceback and an error message both end with the cause."""
    with suppress(OSError):
        output = machine.trial_log.read_text(errors="replace")
        # Python draws a frame around the traceback of a group of exceptions.
        lines = [line.strip(" |+-") for line in output.splitlines()]
        return printable(next(filter(None, reversed(lines)), ""))
    return ""


def _remove(machine: Machine, trial: str) -> None:
    if (machine.runtime_units / trial).exists():
        with suppress(TerminalError):
            machine.run("systemctl", "stop", "--", trial)
        (machine.runtime_units / trial).unlink()
    machine.trial_log.unlink(missing_ok=True)
