"""`sheepctl units`: the systemd units, for an installation without the Debian packages."""

from __future__ import annotations

import re
import sysconfig
from argparse import Namespace
from pathlib import Path

from sheepctl.output import answer
from sheepctl.terminal import machine_of
from sheepfs.core.errors import UsageError
from sheephost.machine.files import write
from sheephost.machine.machine import Machine
from sheephost.system import host_etcd
from sheephost.system.host_plan import EXPORT, FOLLOW

_SOURCE = Path(host_etcd.__file__).with_name("units")
_PROGRAMS_IN_SOURCE = "/opt/sheepfs/.venv/bin"


def units(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    programs = Path(sysconfig.get_path("scripts"))
    if not re.fullmatch(r"[\w./+-]+", str(programs), re.ASCII):
        raise UsageError(f"a unit cannot name {str(programs)!r}: install sheepfs in /opt/sheepfs")
    is_for_systemd = arguments.directory is None
    if is_for_systemd:
        _check_usable(machine, programs)
    directory = machine.local_units if is_for_systemd else Path(arguments.directory)
    had_exports = (directory / EXPORT).exists()
    written = []
    for unit in sorted(_SOURCE.glob("sheepfs[-.]*")):
        written.append(directory / unit.name)
        write(written[-1], unit.read_text().replace(_PROGRAMS_IN_SOURCE, str(programs)))
    if is_for_systemd:
        if host_etcd.is_ours(machine):
            host_etcd.add_drop_in(machine)
            host_etcd.settle(machine)
        machine.run("systemctl", "daemon-reload")
        # Only once: the operator may turn them off.
        if host_etcd.is_ours(machine) and not had_exports:
            machine.run("systemctl", "enable", "--now", EXPORT)
        elif (directory / "timers.target.wants" / EXPORT).is_symlink():
            # The timer starts it only when the timer itself starts.
            machine.run("systemctl", "restart", "--no-block", FOLLOW)
    facts = {"files": [str(path) for path in written], "programs": str(programs)}
    return answer(arguments, facts, f"Wrote {len(written)} units to {directory}")


def _check_usable(machine: Machine, programs: Path) -> None:
    for directory in machine.unit_dirs[1:]:
        if any(directory.glob("sheepfs-*.service")):
            raise UsageError(f"the package's units are in {directory}: copies would hide updates")
    if any(programs.is_relative_to(hidden) for hidden in machine.hidden_dirs):
        raise UsageError(f"the services cannot see {programs}: install sheepfs in /opt/sheepfs")
