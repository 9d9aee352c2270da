"""`sheepctl units`: the systemd units, for an installation without the Debian packages."""

from __future__ import annotations

import re
import sysconfig
from argparse import Namespace
from pathlib import Path

from sheepctl.output import answer
from sheepfs.core.errors import UsageError
from sheephost.plan import steps
from sheephost.system import host_etcd
from sheephost.system.host_plan import EXPORT, FOLLOW

_SOURCE = Path(steps.__file__).with_name("units")
_PROGRAMS_IN_SOURCE = "/opt/sheepfs/.venv/bin"
_HIDDEN = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
"""From the services, by ProtectHome and PrivateTmp."""


def units(arguments: Namespace) -> int:
    programs = Path(sysconfig.get_path("scripts"))
    if not re.fullmatch(r"[\w./+-]+", str(programs), re.ASCII):
        raise UsageError(f"a unit cannot name {str(programs)!r}: install sheepfs in /opt/sheepfs")
    is_for_systemd = arguments.directory is None
    if is_for_systemd:
        _check_usable(programs)
    directory = steps.UNITS[0] if is_for_systemd else Path(arguments.directory)
    had_exports = (directory / EXPORT).exists()
    written = []
    for unit in sorted(_SOURCE.glob("sheepfs[-.]*")):
        written.append(directory / unit.name)
        steps.write(written[-1], unit.read_text().replace(_PROGRAMS_IN_SOURCE, str(programs)))
    if is_for_systemd:
        if host_etcd.HostEtcd.is_ours():
            host_etcd.add_drop_in()
            host_etcd.HostEtcd.settle()
        steps.run("systemctl", "daemon-reload")
        # Only once: the operator may turn them off.
        if host_etcd.HostEtcd.is_ours() and not had_exports:
            steps.run("systemctl", "enable", "--now", EXPORT)
        elif (directory / "timers.target.wants" / EXPORT).is_symlink():
            # The timer starts it only when the timer itself starts.
            steps.run("systemctl", "restart", "--no-block", FOLLOW)
    facts = {"files": [str(path) for path in written], "programs": str(programs)}
    return answer(arguments, facts, f"Wrote {len(written)} units to {directory}")


def _check_usable(programs: Path) -> None:
    for directory in steps.UNITS[1:]:
        if any(directory.glob("sheepfs-*.service")):
            raise UsageError(f"the package's units are in {directory}: copies would hide updates")
    if any(programs.is_relative_to(hidden) for hidden in _HIDDEN):
        raise UsageError(f"the services cannot see {programs}: install sheepfs in /opt/sheepfs")
