"""Which of this host's services run, and which of those run code that has been replaced."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

import sheepfs
from sheepfs.core.errors import TerminalError
from sheepfs.mount import worker_paths
from sheephost.machine.machine import Machine
from sheephost.system import host_etcd

ETCD = "etcd.service"
NODES = "sheepfs-storaged@*.service"
MOUNTS = "sheepfs-mount@*.service"
SERVICES = ("follow", "scheduler", "alerts", "console", "ebs", "csi")
STAGES = ((ETCD,), (NODES,), (MOUNTS,), tuple(f"sheepfs-{name}.service" for name in SERVICES))
"""Patterns of units, in the order of their restart. Each stage needs those before it."""
_DELETED = " (deleted)"
_INSTALLATION = Path(sheepfs.__file__).parent


class Program(NamedTuple):
    """A service that nobody has stopped.

    Attributes:
        pid: its main process; 0 if it has failed, or is starting or stopping.
    """

    unit: str
    pid: int


def programs(machine: Machine, patterns: Sequence[str]) -> list[Program]:
    """Return the services with such names. An etcd that the operator has set up is left out."""
    patterns = [each for each in patterns if each != ETCD or host_etcd.is_ours(machine)]
    if not patterns:
        return []
    shown = machine.run("systemctl", "show", "--property=Id,ActiveState,MainPID", "--", *patterns)
    found = []
    for block in filter(str.strip, shown.split("\n\n")):
        unit = dict(line.split("=", 1) for line in block.splitlines())
        if unit["ActiveState"] != "inactive":
            pid = int(unit["MainPID"]) if unit["ActiveState"] == "active" else 0
            found.append(Program(unit["Id"], pid))
    return sorted(found)


def enabled(machine: Machine, patterns: Sequence[str]) -> list[str]:
    """Return the services with such names that start at boot."""
    patterns = [each for each in patterns if each != ETCD or host_etcd.is_ours(machine)]
    # Masking a unit leaves its link.
    names, masked = machine.enabled_units(*patterns), Path(os.devnull)
    return sorted(name for name in names if (machine.local_units / name).resolve() != masked)


def is_outdated(machine: Machine, program: Program) -> bool:
    """Return whether a running program's code has been replaced. Raises TerminalError.

    A mount's workers count. Its keepers do not, since they outlive every restart.
    """
    pids = program.pid, *filter(None, _workers_of(machine, program.unit).values())
    return any(_runs_replaced_code(machine, program.unit, pid) for pid in pids)


def mounts_with_outdated_keepers(machine: Machine) -> list[str]:
    """Return the paths of the mounts whose keepers use a library that has been replaced.

    No restart renews a keeper. But needrestart looks at every process of a unit, and so goes on
    listing the mount.
    """
    paths = {connection: path for path, connection in machine.disk_mounts().items()}
    found = []
    for process in machine.proc.glob("[0-9]*"):
        with suppress(OSError):  # It has ended, or is another user's.
            if (path := paths.get(_kept_connection(process))) and _uses_deleted_code(process):
                found.append(path)
    return sorted(found)


def _kept_connection(process: Path) -> str:
    """Return the connection that `keeper.start` gave a process; empty if it is no keeper."""
    # Not the command lines of all: reading that of a VM could wait for its hung disk.
    if not (process / "comm").read_bytes().startswith(b"python"):
        return ""
    match os.fsdecode((process / "cmdline").read_bytes()).split("\0"):
        case [_, _, script, connection, *_] if script.endswith("keeper.py"):
            return connection
    return ""


def lagging_worker(machine: Machine, program: Program) -> str:
    """Return the path of a worker that a restarted mount has not replaced yet; empty if none.

    A mount reports that it is ready even if a worker has kept its old process.
    """
    mount = machine.proc / str(program.pid)
    for path, pid in _workers_of(machine, program.unit).items():
        try:
            if not pid or _start_ticks(machine.proc / str(pid)) < _start_ticks(mount):
                return path
        except (FileNotFoundError, ProcessLookupError):
            return path  # One of the two has just ended, so look again.
    return ""


def _workers_of(machine: Machine, unit: str) -> dict[str, int]:
    """Return the process of each worker of a mount, by its path; 0 if none is known."""
    if not fnmatch(unit, MOUNTS):
        return {}
    front, found = _mount_point_of(unit), {}
    for path, connection in sorted(machine.disk_mounts().items()):
        if path != front and worker_paths.front_of(path) == front:
            found[path] = machine.server_of(connection)
    return found


def _mount_point_of(unit: str) -> str:
    """Source: systemd.unit(5), "String escaping for inclusion in unit names"."""
    escaped = unit.removesuffix(".service").partition("@")[2].replace("-", "/").encode()
    plain = re.sub(rb"\\x([0-9a-f]{2})", lambda found: bytes([int(found[1], 16)]), escaped)
    return f"/{os.fsdecode(plain)}"


def _runs_replaced_code(machine: Machine, unit: str, pid: int) -> bool:
    process = machine.proc / str(pid)
    try:
        return _uses_deleted_code(process) or (unit != ETCD and _predates_source(process))
    except (FileNotFoundError, ProcessLookupError):
        return False  # It has just ended, and its successor gets the installed code.
    except OSError as error:
        raise TerminalError(f"cannot inspect {unit}: {error.strerror}") from error


def _uses_deleted_code(process: Path) -> bool:
    """This needs no clock, and finds every upgrade of a package: ours contain libraries too."""
    if os.readlink(process / "exe").endswith(_DELETED):
        return True
    mappings = (process / "maps").read_text(errors="replace").splitlines()
    return any(line.endswith(_DELETED) and ".so" in line.rpartition("/")[2] for line in mappings)


def _predates_source(process: Path) -> bool:
    """This finds an upgrade by pip, which may replace nothing but Python files."""
    ticks = _start_ticks(process)
    age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    installed_s_ago = time.time() - (_INSTALLATION / "version.py").stat().st_ctime
    # A time in the future comes from a wrong clock, and no restart would catch up with it.
    return 0 <= installed_s_ago < age_s


def _start_ticks(process: Path) -> int:
    """Return the ticks from the boot to a process's start. Source: proc(5), stat, field 22."""
    return int((process / "stat").read_text().rpartition(")")[2].split()[19])


async def restart(machine: Machine, units: Sequence[str]) -> None:
    """Restart services together, and wait until they are ready. Raises TerminalError.

    Cancellation: systemd goes on with the restart.
    """
    await _systemctl(machine, "restart", units)


async def start(machine: Machine, units: Sequence[str]) -> None:
    """Like `restart`, but it leaves alone what runs or is starting."""
    await _systemctl(machine, "start", units)


async def _systemctl(machine: Machine, verb: str, units: Sequence[str]) -> None:
    done = await machine.execute_async(["systemctl", verb, "--", *units])
    if done.returncode:
        raise TerminalError(" ".join(done.stderr.split()).rstrip("."))
