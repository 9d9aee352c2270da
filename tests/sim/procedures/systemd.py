"""systemctl, on one host.

A storage daemon and etcd's member really start and stop. Any other unit is only active or not, and
no timer fires. A unit that has failed is not restarted, and a trial start always succeeds.
"""

from __future__ import annotations

import re
from contextlib import suppress
from fnmatch import fnmatch
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from sheephost.machine import config_files
from sim.procedures.daemons import Storaged
from sim.procedures.programs import ExitError, NotSimulatedError, parse

if TYPE_CHECKING:
    from sim.procedures.host import SimMachine

ETCD = "etcd.service"
_OPTIONS = "--now --no-block --quiet --plain --no-legend --state --property --signal"


class Systemd:
    """See the module.

    Attributes:
        daemons: by unit, the process that it started last.
    """

    def __init__(self, machine: SimMachine) -> None:
        self._machine = machine
        self._pids: dict[str, int] = {}
        self._next_pids = count(100)
        self._failed: set[str] = set()
        self.daemons: dict[str, Storaged] = {}

    def states(self) -> dict[str, str]:
        """Return the state of each unit that is not inactive."""
        found = dict.fromkeys(self._failed, "failed") | dict.fromkeys(self._pids, "active")
        for unit in self._pids:
            if unit in self.daemons and not self.daemons[unit].alive:
                found[unit] = "failed"
        if ETCD in self._pids and not self._machine.member.runs:
            found[ETCD] = "failed"
        return found

    def outdate(self) -> None:
        """Replace the code of all that runs, as an upgrade does."""
        for pid in (pid for unit, pid in self._pids.items() if unit.endswith(".service")):
            self._machine.write(self._machine.proc / f"{pid}/maps", "/usr/lib/a.so (deleted)\n")

    def is_outdated(self, unit: str) -> bool:
        maps = self._machine.proc / f"{self._pids.get(unit)}/maps"
        return maps.exists() and bool(maps.read_text())

    async def systemctl(self, arguments: list[str]) -> str:
        (verb, *names), options = parse(arguments, _OPTIONS)
        units, states = self._expand(names), self.states()
        match verb:
            case "daemon-reload":
                pass
            case "is-active":
                if states.get(units[0]) != "active":
                    raise ExitError("", 3)
            case "list-units":
                wanted = options["--state"].split(",")
                return "".join(
                    f"{u} loaded {states[u]}\n" for u in units if states.get(u) in wanted
                )
            case "show":
                return "\n\n".join(map(self._show, units))
            case "cat":
                return self._file(units[0]).read_text()
            case "reset-failed":
                for unit in (unit for unit in units if states.get(unit) == "failed"):
                    await self._stop(unit)
            case "enable" | "disable" | "start" | "stop" | "restart" | "kill":
                for unit in units:
                    await self._change(verb, unit, options)
            case _:
                raise NotSimulatedError(f"systemctl {verb}")
        return ""

    async def switch_off(self) -> None:
        for unit in list(self._pids):
            await self._stop(unit, at_once=True)

    def _expand(self, names: list[str]) -> list[str]:
        units = []
        for name in names:
            if "*" in name:
                units += sorted(unit for unit in self.states() if fnmatch(unit, name))
            else:
                units.append(name if name.endswith((".service", ".timer")) else f"{name}.service")
        return units

    def _show(self, unit: str) -> str:
        state = self.states().get(unit, "inactive")
        return f"Id={unit}\nActiveState={state}\nMainPID={self._pids.get(unit, 0)}"

    def _file(self, unit: str) -> Path:
        for directory in (self._machine.runtime_units, *self._machine.unit_dirs):
            for name in unit, re.sub("@.*", "@.service", unit):
                if (directory / name).exists():
                    return directory / name
        raise ExitError(f"Unit {unit} not found.", 5)

    async def _change(self, verb: str, unit: str, options: dict[str, str]) -> None:
        if verb in ("enable", "disable"):
            self._link(unit, is_enabled=verb == "enable")
            if "--now" not in options:
                return
            verb = "start" if verb == "enable" else "stop"
        if verb == "kill" and self.states().get(unit) != "active":
            raise ExitError(f"Failed to kill unit {unit}: No main process to kill")
        if "--no-block" in options:
            self._machine.site.nursery.start_soon(self._in_background, verb, unit)
            await trio.sleep(0.001)
        else:
            await self._do(verb, unit)

    def _link(self, unit: str, *, is_enabled: bool) -> None:
        target = "timers" if unit.endswith(".timer") else "multi-user"
        link, file = self._machine.local_units / f"{target}.target.wants" / unit, self._file(unit)
        link.unlink(missing_ok=True)
        if is_enabled:
            link.parent.mkdir(exist_ok=True)
            link.symlink_to(file)

    async def _in_background(self, verb: str, unit: str) -> None:
        with suppress(ExitError):
            await self._do(verb, unit)

    async def _do(self, verb: str, unit: str) -> None:
        if verb != "start":
            await self._stop(unit, at_once=verb == "kill")
        if verb in ("start", "restart") and self.states().get(unit) != "active":
            try:
                await self._start(unit)
            except ExitError:
                self._pids.pop(unit, None)
                self._failed.add(unit)
                raise

    async def _start(self, unit: str) -> None:
        machine, _ = self._machine, self._file(unit)
        if unit.startswith("sheepfs-trial@"):
            return
        self._failed.discard(unit)
        pid = self._pids[unit] = next(self._next_pids)
        # Its start is so late that no installation is newer.
        machine.write(machine.proc / f"{pid}/stat", f"{pid} (a){' 999999999999' * 20}")
        machine.write(machine.proc / f"{pid}/maps", "")
        (machine.proc / f"{pid}/exe").symlink_to("program")
        if unit == ETCD:
            machine.member.start()
        elif name := re.fullmatch(r"sheepfs-storaged@(.*)\.service", unit):
            place = machine.first_place.with_name(name[1])
            is_listed = any(row[1] == str(place) for row in config_files.rows(machine.fstab))
            if is_listed and place not in machine.drives.mounted:  # RequiresMountsFor
                machine.drives.mount([str(place)])
            self.daemons[unit] = Storaged(machine, unit, place)
            await self.daemons[unit].start()

    async def _stop(self, unit: str, *, at_once: bool = False) -> None:
        if unit == ETCD:
            self._machine.member.stop()
        elif unit in self.daemons:
            await self.daemons[unit].stop(at_once=at_once)
        self._pids.pop(unit, None)
        self._failed.discard(unit)
