"""Which of this host's services run, and which of those run code that has been replaced."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import trio

import sheepfs
from sheepctl.setup.host_etcd import HostEtcd
from sheepctl.setup.steps import run
from sheepfs.core.errors import TerminalError

ETCD = "etcd.service"
NODES = "sheepfs-storaged@*.service"
_SERVICES = ("follow", "scheduler", "alerts", "console", "ebs", "csi")
STAGES = (
    (ETCD,),
    (NODES,),
    ("sheepfs-mount@*.service",),
    tuple(f"sheepfs-{name}.service" for name in _SERVICES),
)
"""Patterns of units, in the order of their restart. Each stage needs those before it."""
APT_LOCK = Path("/var/lib/dpkg/lock-frontend")
_DELETED = " (deleted)"
_INSTALLATION = Path(sheepfs.__file__).parent


class Program(NamedTuple):
    """A service that nobody has stopped.

    Attributes:
        pid: its main process; 0 if it has failed, or is starting or stopping.
    """

    unit: str
    pid: int


def programs(patterns: Sequence[str]) -> list[Program]:
    """Return the services with such names. An etcd that the operator has set up is left out."""
    patterns = [each for each in patterns if each != ETCD or HostEtcd.is_ours()]
    if not patterns:
        return []
    shown = run("systemctl", "show", "--property=Id,ActiveState,MainPID", "--", *patterns)
    found = []
    for block in filter(str.strip, shown.split("\n\n")):
        unit = dict(line.split("=", 1) for line in block.splitlines())
        if unit["ActiveState"] != "inactive":
            pid = int(unit["MainPID"]) if unit["ActiveState"] == "active" else 0
            found.append(Program(unit["Id"], pid))
    return sorted(found)


def is_outdated(program: Program) -> bool:
    """Return whether a running program's code has been replaced. Raises TerminalError.

    Only the main process counts, since a mount's keeper outlives every restart.
    """
    process = Path(f"/proc/{program.pid}")
    try:
        return _uses_deleted_code(process) or (program.unit != ETCD and _predates_source(process))
    except (FileNotFoundError, ProcessLookupError):
        return False  # It has just ended, and its successor gets the installed code.
    except OSError as error:
        raise TerminalError(f"cannot inspect {program.unit}: {error.strerror}") from error


def _uses_deleted_code(process: Path) -> bool:
    """This needs no clock, and finds every upgrade of a package: ours contain libraries too."""
    if os.readlink(process / "exe").endswith(_DELETED):
        return True
    mappings = (process / "maps").read_text(errors="replace").splitlines()
    return any(line.endswith(_DELETED) and ".so" in line.rpartition("/")[2] for line in mappings)


def _predates_source(process: Path) -> bool:
    """This finds an upgrade by pip, which may replace nothing but Python files."""
    # Source: proc(5), field 22 of stat: clock ticks from the boot to the process's start.
    ticks = int((process / "stat").read_text().rpartition(")")[2].split()[19])
    age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    installed_s_ago = time.time() - (_INSTALLATION / "version.py").stat().st_ctime
    # A time in the future comes from a wrong clock, and no restart would catch up with it.
    return 0 <= installed_s_ago < age_s


def is_installing() -> bool:
    """Return whether apt or dpkg runs. A program that started now might find half of its files."""
    try:
        with APT_LOCK.open("rb") as lock:
            os.lockf(lock.fileno(), os.F_TEST, 0)
    except FileNotFoundError:
        return False
    except (BlockingIOError, PermissionError):
        return True
    return False


async def restart(units: Sequence[str]) -> None:
    """Restart services together, and wait until they are ready. Raises TerminalError.

    Cancellation: systemd goes on with the restart.
    """
    line = ["systemctl", "restart", "--", *units]
    done = await trio.run_process(line, capture_stderr=True, check=False)
    if done.returncode:
        raise TerminalError(" ".join(done.stderr.decode(errors="replace").split()).rstrip("."))
