"""`sheepctl units`: the systemd units, for an installation without the Debian packages."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from sheepfs.core.errors import UsageError
from sheephost.machine.files import write
from sheephost.machine.machine import Machine
from sheephost.plan.guard import run_plan
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.system import host_etcd
from sheephost.system.host_plan import EXPORT, FOLLOW

_SOURCE = Path(host_etcd.__file__).with_name("units")
_PROGRAMS_IN_SOURCE = "/opt/sheepfs/.venv/bin"


class Installed(NamedTuple):
    """Where the units were written, and their files."""

    directory: Path
    files: Sequence[Path]


async def install_units(
    machine: Machine, operator: Operator, programs: Path, directory: Path | None = None
) -> Installed:
    """Write the units, and have systemd load them. Raises SheepError.

    Args:
        programs: the directory of the programs that the units run.
        directory: only write the units there, and leave systemd alone.
    """
    if not re.fullmatch(r"[\w./+-]+", str(programs), re.ASCII):
        raise UsageError(f"a unit cannot name {str(programs)!r}: install sheepfs in /opt/sheepfs")
    if directory is None:
        _check_usable(machine, programs)
    place = directory or machine.local_units
    files = [place / unit.name for unit in sorted(_SOURCE.glob("sheepfs[-.]*"))]
    write_units = Step(f"write the units to {place}", partial(_write_units, files, programs))
    plan = Plan([write_units] if directory else list(_for_systemd(machine, write_units)))
    await run_plan(operator, plan)
    return Installed(place, files)


def _write_units(files: Sequence[Path], programs: Path) -> None:
    for file in files:
        write(file, (_SOURCE / file.name).read_text().replace(_PROGRAMS_IN_SOURCE, str(programs)))


def _for_systemd(machine: Machine, write_units: Step) -> Iterator[Step]:
    systemctl, is_member = partial(machine.run, "systemctl"), host_etcd.is_ours(machine)
    # Exports are turned on only when their timer is new, because the operator may turn them off.
    # The reminder tells the next attempt that a timer which is already written is still new.
    reminder = machine.local_units / f".{EXPORT}.to-enable"
    starts_exports = is_member and (reminder.exists() or not reminder.with_name(EXPORT).exists())
    if starts_exports:
        yield Step("note that the exports are to start", partial(write, reminder, ""))
    yield write_units
    if is_member:
        yield Step("etcd's wait for the network at boot", partial(host_etcd.add_drop_in, machine))
        yield Step("keep etcd from starting without data", partial(host_etcd.settle, machine))
    yield Step("reload systemd", partial(systemctl, "daemon-reload"))
    if starts_exports:
        yield Step("hourly metadata exports", partial(systemctl, "enable", "--now", EXPORT))
        yield Step("note that the exports have started", reminder.unlink)
    elif (machine.local_units / "timers.target.wants" / EXPORT).is_symlink():
        # The timer starts it only when the timer itself starts.
        yield Step(f"restart {FOLLOW}", partial(systemctl, "restart", "--no-block", FOLLOW))


def _check_usable(machine: Machine, programs: Path) -> None:
    for directory in machine.unit_dirs[1:]:
        if any(directory.glob("sheepfs-*.service")):
            raise UsageError(f"the package's units are in {directory}: copies would hide updates")
    if any(programs.is_relative_to(hidden) for hidden in machine.hidden_dirs):
        raise UsageError(f"the services cannot see {programs}: install sheepfs in /opt/sheepfs")
