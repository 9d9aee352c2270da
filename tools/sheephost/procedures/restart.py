"""`sheepctl host restart`: restart this host's outdated programs when the cluster can spare them.

Always holds:
- A program is restarted only if the cluster was found well after this host had taken the turn.
- A node or mount is restarted only after the installed version has passed a trial start (I21).
- The turn passes on only when the restarted programs stay up, and the cluster has recovered.
- Until the command has succeeded, a record shows that this host's restart is unfinished.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from fnmatch import fnmatch
from functools import partial
from hashlib import sha256
from typing import NamedTuple

import trio

from sheepfs import __version__
from sheepfs.admin.base.finding import some
from sheepfs.admin.base.session import Session, Where
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.identity.roles import Role
from sheepfs.metadata.store import NO_ANSWER
from sheepfs.metadata.transactions import patiently
from sheepfs.metadata.work_records import RESTART
from sheepfs.runtime.feedback import note
from sheepfs.runtime.units import format_duration
from sheephost.machine.locks import lock_file, try_to_lock
from sheephost.machine.machine import Machine
from sheephost.plan.guard import run_plan
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.plan.unfinished import LAST_WORD_S, Work, record_on
from sheephost.procedures import upgrade
from sheephost.system import running_programs, trial_start
from sheephost.system.etcd_restart import EtcdRestart
from sheephost.system.known_cluster import with_current_members
from sheephost.system.restart_check import check_restart
from sheephost.system.restart_turn import Turn
from sheephost.system.running_programs import ETCD, MOUNTS, NODES, STAGES, Program

POLL_S = 2.0
STEADY_S = 5.0
"""How long all must stay well after a restart. Health may take this long to notice (I20)."""
SHORTEST_TURN_S = 3600.0
"""Unused, since a turn no longer expires."""
STARTING_S = 30.0
"""How long an enabled service that this command has not restarted may take to come up."""
NOTE_EVERY_S = 15.0
Obstacle = Callable[[], Awaitable[str]]
"""Returns what is in the way; an empty string if nothing is."""


class Restarted(NamedTuple):
    """The units that were restarted, or would be in a dry run, and lines about the upgrade."""

    units: Sequence[str]
    notes: Sequence[str] = ()


async def restart_host(
    machine: Machine,
    operator: Operator,
    where: Where,
    *,
    timeout_s: float,
    everything: bool = False,
    mistakes: Sequence[str] = (),
) -> Restarted:
    """Restart this host's programs. See `HostRestart` for the other arguments. Raises SheepError.

    Args:
        mistakes: in the host's settings. Only the programs' own parsers can find them.
    """
    if not machine.is_root():
        raise UsageError("run this as root, on the host whose programs are to restart")
    if operator.is_dry_run:
        return Restarted(_all_due(machine, everything))
    if mistakes:
        raise UsageError(f"nothing was restarted, because a setting is wrong: {mistakes[0]}")
    with lock_file(machine.restart_lock) as lock:
        await _wait("another restart to end", partial(_other_restart, lock), timeout_s)
        if machine.role is Role.MONITOR:
            return await _restart_without_turn(machine, operator, timeout_s, everything)
        async with AsyncExitStack() as stack:

            async def connect() -> Session:
                current = await with_current_members(machine, where)
                return await stack.enter_async_context(machine.open_session(current))

            session = await patiently(connect)  # Another host may be restarting its etcd.
            restart = HostRestart(machine, session, machine.name(), timeout_s, everything)
            lines = await restart.run_for(operator)
    return Restarted(restart.restarted, lines)


async def _restart_without_turn(
    machine: Machine, operator: Operator, timeout_s: float, everything: bool
) -> Restarted:
    """For a monitor, which may not write in etcd, and runs nothing that a VM depends on."""
    units: list[str] = []

    async def restart() -> None:
        await _wait("the installation to end", partial(_installation, machine), timeout_s)
        units.extend(_due(machine, STAGES[-1], everything))
        if units:
            await running_programs.restart(machine, units)
            await _wait("the services", partial(_look_twice, machine, units), timeout_s)

    await run_plan(operator, Plan([Step("restart the services", restart)]))
    await _check_host(machine, timeout_s)
    return Restarted(units)


async def _check_host(machine: Machine, timeout_s: float) -> None:
    """Raise TerminalError unless all enabled services run, and none is outdated."""
    patience_s = min(timeout_s, STARTING_S)
    await _wait("all enabled services", partial(_absent_service, machine), patience_s)
    if again := _all_due(machine, everything=False):
        raise TerminalError(f"an update has outdated {some(again)} meanwhile: run this again")


async def _absent_service(machine: Machine) -> str:
    units = [unit for stage in STAGES for unit in running_programs.enabled(machine, stage)]
    pids = dict(running_programs.programs(machine, units))
    if absent := [unit for unit in units if not pids.get(unit)]:
        return (
            f"{absent[0]} is enabled, but does not run (see journalctl -u '{absent[0]}')."
            " Start it, or disable it"
        )
    return ""


class HostRestart:
    """One run on one host.

    Args:
        timeout_s: the limit of each wait.
        everything: also restart the programs that are not outdated.
    """

    def __init__(
        self, machine: Machine, session: Session, host: str, timeout_s: float, everything: bool
    ) -> None:
        self._machine = machine
        self._session = session
        self._timeout_s = timeout_s
        self._everything = everything
        self._may_administer = machine.role is not Role.MOUNT
        self._work = Work(session, record_on(host, RESTART))
        self._turn = Turn(session, host, _machine_id(machine))
        self._patience = trio.CancelScope()
        self._last_holder = ("", "")
        self._stall = ""
        self.restarted: list[str] = []

    async def run_for(self, operator: Operator) -> list[str]:
        """Do it all; return lines about the upgrade of the whole cluster. Raises SheepError."""
        async with self._work.running():
            await patiently(self._work.take)
            try:
                lines = await self._run_in_turn(operator)
            except (KeyboardInterrupt, trio.Cancelled):
                if not (self.restarted or self._work.is_resumed):
                    await _last_word(self._work.end)  # The operator has changed their mind.
                raise
            await _check_host(self._machine, self._timeout_s)
        return lines

    async def _run_in_turn(self, operator: Operator) -> list[str]:
        async with self._turn.running():
            try:
                await run_plan(operator, self._plan())
            except BaseException:
                await _last_word(self._free_unused_turn)
                raise
            try:
                # If another host has the turn, that host will finish.
                is_mine = await patiently(self._turn.take)
                return await patiently(self._finish_upgrade) if is_mine else []
            except BaseException:
                await _last_word(self._turn.end)  # This host's programs work, so others may go on.
                raise

    async def _free_unused_turn(self) -> None:
        """A host that has restarted nothing must not hold the others up."""
        holder = await self._turn.holder()
        if holder and not holder.units:
            await self._turn.end()

    def _plan(self) -> Plan:
        """Each step finds its own units, because the waits before it may be long."""
        begin = Step("finish what an installation or an earlier run has begun", self._begin)
        stages = [
            Step(f"restart {', '.join(stage)}", partial(self._restart_stage, stage))
            for stage in STAGES
        ]
        return Plan([begin, *stages])

    async def _begin(self) -> None:
        await self._wait("the installation to end", partial(_installation, self._machine))
        earlier = await patiently(self._turn.holder)
        if earlier and self._turn.is_mine(earlier):
            await self._resume(earlier.units.split())

    async def _restart_stage(self, stage: Sequence[str]) -> None:
        if not _due(self._machine, stage, self._everything):
            return
        await self._wait("this host's turn", self._take_turn)
        if await self._try_starts(stage):
            # The trials take time, in which a node may have failed.
            await self._wait("this host's turn", self._take_turn)
        if not self.restarted:
            await patiently(partial(upgrade.begin, self._session, self._may_administer))
        # Listed anew, because the wait may have been long.
        if units := _due(self._machine, stage, self._everything):
            await self._restart(units)
            await self._wait_recovered(units)

    async def _try_starts(self, stage: Sequence[str]) -> bool:
        """Give a stage's nodes or mounts a trial start. Return whether there were any.

        Before the first restart, all are tried, so that a broken update changes nothing.
        """
        patterns = [each for each in (NODES, MOUNTS) if each in stage or not self.restarted]
        units = _due(self._machine, patterns, self._everything)
        for unit in units:
            await trial_start.try_unit(self._machine, unit)
        return bool(units)

    async def _resume(self, begun: Sequence[str]) -> None:
        """Bring up the units that an earlier run has restarted."""
        await patiently(self._turn.take)
        # An operator may have stopped or removed a service since then.
        found = running_programs.programs(self._machine, begun)
        if failed := [each.unit for each in found if not each.pid]:
            # They serve nothing. One that hangs in its start may still run the broken version.
            await self._restart(failed)
        wanted = {*(each.unit for each in found), *running_programs.enabled(self._machine, begun)}
        await self._wait_recovered(sorted(wanted))

    async def _take_turn(self) -> str:
        """Try once; return what is in the way. Raises TerminalError: another host has failed."""
        holder = await self._turn.holder()
        if holder and not self._turn.is_mine(holder):
            if holder.failure:
                what = "the restart" if holder.command == RESTART else f"`{holder.command_line}`"
                raise TerminalError(
                    f"{what} on {holder.host} has failed: {holder.failure}. Mend that, and run"
                    f" `{holder.command_line}` there first. If it cannot run there any more:"
                    f" sheepctl host dismiss {holder.host}"
                )
            if (holder.host, holder.machine) != self._last_holder:
                # The queue moves, and may be of any length.
                self._last_holder = holder.host, holder.machine
                self._patience.deadline = trio.current_time() + self._timeout_s
            return f"{holder.unfinished} (see `sheepctl cluster status`)"
        # A host that cannot begin must not keep the turn from one that can.
        if holder is None and (obstacle := await self._obstacle()):
            return obstacle
        if not await self._turn.take():
            return "another host was quicker"
        return await self._obstacle()

    async def _obstacle(self) -> str:
        check = await check_restart(self._machine, self._session)
        self._stall = check.stall
        obstacles = [*check.troubles, *check.objections]
        return obstacles[0] if obstacles else await _installation(self._machine)

    async def _restart(self, units: list[str]) -> None:
        if not await patiently(partial(self._turn.take, units)):
            raise TerminalError("this host has lost its turn: run this again")
        note(f"restarting {', '.join(units)}")
        if self._stall and fnmatch(units[0], NODES):
            note(f"until they are back, {self._stall}")
        self.restarted += units
        with trio.move_on_after(self._timeout_s):
            if units == [ETCD] and self._machine.identity is not None:
                # A rotation of the authority restarts etcd too, under the lock that this takes.
                await EtcdRestart(self._machine, self._session, self._machine.identity.me).do()
            else:
                await running_programs.restart(self._machine, units)
            return
        raise TerminalError(f"waited {format_duration(self._timeout_s)} for {some(units)} to start")

    async def _wait_recovered(self, units: Sequence[str]) -> None:
        async def trouble() -> str:
            return next(iter((await check_restart(self._machine, self._session)).troubles), "")

        obstacle = partial(_look_twice, self._machine, units, trouble)
        await self._wait("the cluster to recover", obstacle)

    async def _wait(self, what: str, obstacle: Obstacle) -> None:
        self._patience = trio.CancelScope()
        await _wait(what, obstacle, self._timeout_s, self._patience)

    async def _finish_upgrade(self) -> list[str]:
        reports = await self._session.reports(await self._session.cluster_map())
        if left := [str(n) for n in sorted(reports) if reports[n].version != __version__]:
            return [f"These nodes do not run version {__version__}: {some(left)}."]
        sealing = await upgrade.finish(self._session) if self._may_administer else []
        return [f"All storage daemons have version {__version__}.", *sealing]


async def _last_word(change: Callable[[], Awaitable[None]]) -> None:
    """Try a change in etcd while the command is failing or being interrupted."""
    with trio.move_on_after(LAST_WORD_S, shield=True), suppress(SheepError):
        await change()


async def _wait(
    what: str, obstacle: Obstacle, timeout_s: float, patience: trio.CancelScope | None = None
) -> None:
    """Poll until nothing is in the way. Raises TerminalError after the timeout.

    Args:
        patience: an unused scope, whose deadline `obstacle` may put off.
    """
    reason, told, next_note = "the cluster answers too slowly", "", trio.current_time()
    with patience or trio.CancelScope() as scope:
        scope.deadline = trio.current_time() + timeout_s
        while True:
            try:
                reason = await obstacle()
            except NO_ANSWER as error:
                reason = str(error)
            if not reason:
                return
            if reason != told and trio.current_time() >= next_note:
                note(f"waiting for {what}: {reason}")
                told, next_note = reason, trio.current_time() + NOTE_EVERY_S
            await trio.sleep(POLL_S)
    raise TerminalError(f"waited {format_duration(timeout_s)} for {what}: {reason}")


async def _look_twice(
    machine: Machine, units: Sequence[str], other_trouble: Obstacle | None = None
) -> str:
    """Return what is wrong now or STEADY_S later. A unit that has ended is wrong, too."""
    first: dict[str, int] = {}
    for pause_s in (0, STEADY_S):
        await trio.sleep(pause_s)
        pids = dict(running_programs.programs(machine, units))
        for unit in units:
            if not (pid := pids.get(unit)):
                return f"{unit} does not run (see journalctl -u '{unit}')"
            if pid != first.setdefault(unit, pid):
                return f"{unit} does not stay up (see journalctl -u '{unit}')"
            if worker := running_programs.lagging_worker(machine, Program(unit, pid)):
                return f"the worker {worker} is not replaced (see journalctl -u '{unit}')"
        if other_trouble and (found := await other_trouble()):
            return found
    return ""


def _due(machine: Machine, stage: Sequence[str], everything: bool) -> list[str]:
    """Return the units of a stage that are to restart. What does not run is left alone."""
    running = [each for each in running_programs.programs(machine, stage) if each.pid]
    is_outdated = partial(running_programs.is_outdated, machine)
    return [each.unit for each in running if everything or is_outdated(each)]


def _all_due(machine: Machine, everything: bool) -> list[str]:
    return [unit for stage in STAGES for unit in _due(machine, stage, everything)]


async def _other_restart(lock: int) -> str:
    """Take this host's lock, or say who has it."""
    if try_to_lock(lock):
        return ""
    return "`sheepctl host restart` or sheepfs-restart.service is running here"


async def _installation(machine: Machine) -> str:
    return "apt or dpkg is running here" if machine.is_installing() else ""


def _machine_id(machine: Machine) -> str:
    """Return an id that survives a reboot. A certificate's differs even between cloned systems."""
    if machine.identity is not None:
        return machine.identity.me.id
    try:
        # Source: machine-id(5), which asks that the id itself stay on its host.
        return sha256(b"sheepfs" + machine.machine_id.read_bytes()).hexdigest()[:16]
    except OSError:
        return ""
