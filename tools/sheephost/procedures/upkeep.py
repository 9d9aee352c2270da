"""The chores of `sheepctl host upkeep`.

Always holds: each chore is tried, whatever has become of those before it.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from sheepfs.admin.backup.targets.store import in_thread
from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.nodes.host_states import metadata_hosts
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheephost.drives import drive_sealing
from sheephost.machine.machine import Machine
from sheephost.plan.chores import outcome_of
from sheephost.plan.guard import run_plan
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.plan.unfinished import Work, record_on
from sheephost.restore.sealing import keep_sealed
from sheephost.system import host_etcd
from sheephost.system.enrollment import keep_renewed, refuse_expired
from sheephost.system.host_plan import change_settings

PATIENCE_S = 1200.0
"""For one chore. A rotation may wait twice for its turn to restart etcd."""


class Upkept(NamedTuple):
    """What an upkeep has done.

    Attributes:
        lines: what was done, for people.
        metadata: the hosts that run etcd.
        unsealed, locked: by node, why its drive lacks the cluster key, or will stay locked.
        failed: the errors, by chore.
        failure: the error of the whole run, if it has one.
    """

    lines: Sequence[str]
    is_renewed: bool
    metadata: Sequence[str]
    unsealed: Mapping[int, str]
    locked: Mapping[int, str]
    failed: Mapping[str, SheepError]
    failure: SheepError | None


async def keep_up(
    machine: Machine, operator: Operator, where: Where, *, renews_now: bool = False
) -> Upkept:
    """Try all chores. Raises SheepError only if none could begin."""
    if machine.identity is not None:
        refuse_expired(machine, machine.identity.directory)
    async with machine.open_session(where) as session:
        run = _Upkeep(machine, session, where)
        work, failure = Work(session, record_on(machine.name(), "host upkeep")), None
        try:
            async with work.running():
                # A full etcd takes no record, but some chores need no write.
                with suppress(SheepError):
                    await work.take()
                await run_plan(operator, run.plan(renews_now))
                run.raise_failures()
        except SheepError as error:
            failure = error
    return Upkept(
        run.lines, run.is_renewed, run.metadata, run.unsealed, run.locked, run.failed, failure
    )


class _Upkeep:
    """One run. It gathers the fields of `Upkept`. `where` is from the host's settings."""

    def __init__(self, machine: Machine, session: Session, where: Where) -> None:
        self._machine = machine
        self._session = session
        self._where = where
        self.lines: list[str] = []
        self.failed: dict[str, SheepError] = {}
        self.metadata = host_etcd.hosts_in(where)
        self.is_renewed = False
        self.unsealed: dict[int, str] = {}
        self.locked: dict[int, str] = {}

    def plan(self, renews_now: bool) -> Plan:
        """Return a step for each chore. None of them raises."""
        chores: list[tuple[str, Callable[[], Awaitable[None]], float]] = [
            ("etcd's members", self._follow_members, PATIENCE_S),
            ("the certificate", partial(self._renew, renews_now), PATIENCE_S),
            ("the secrets", self._seal_secrets, PATIENCE_S),
            # Each drive has its own limit. A common one would let hung drives starve the others.
            ("the drives' keys", self._seal_drives, math.inf),
            ("unlocking at boot", self._check_boot, math.inf),
        ]
        return Plan([Step(chore[0], partial(self._try, *chore)) for chore in chores])

    def raise_failures(self) -> None:
        """Raise an error that names each chore which has failed, if any has."""
        if self.failed:
            is_usage = all(isinstance(error, UsageError) for error in self.failed.values())
            kind = UsageError if is_usage else TerminalError
            raise kind("\n".join(f"{chore}: {error}" for chore, error in self.failed.items()))

    async def _try(self, chore: str, do: Callable[[], Awaitable[None]], patience_s: float) -> None:
        if error := await outcome_of(do, patience_s):
            self.failed[chore] = error

    async def _follow_members(self) -> None:
        known, members = self.metadata, await self._session.store.members()
        # Endpoints that `sheepctl join` did not write are the operator's: leave them alone.
        is_ours = host_etcd.is_set_up_by_sheepctl(self._where)
        hosts = metadata_hosts(known, members) if is_ours else known
        if hosts is not known:
            etcd = host_etcd.on_hosts(self._where, hosts).etcd
            await in_thread(change_settings, self._machine, {"SHEEPFS_ETCD": etcd})
            self.metadata = list(hosts)
            self.lines.append(f"metadata is on {', '.join(hosts)} now")

    async def _renew(self, now: bool) -> None:
        if (identity := self._machine.identity) is not None:
            self.is_renewed = await keep_renewed(self._machine, self._session, identity, now=now)
        renewed, not_due = "this host's certificate is renewed", "no certificate needs renewal"
        self.lines.append(renewed if self.is_renewed else not_due)

    async def _seal_secrets(self) -> None:
        self.lines += await keep_sealed(self._session)

    async def _seal_drives(self) -> None:
        self.unsealed = await drive_sealing.seal_drives(self._machine, self._session)
        if self.unsealed:
            raise TerminalError("; ".join(drive_sealing.describe_failures(self.unsealed)))

    async def _check_boot(self) -> None:
        found = await drive_sealing.check_boot(self._machine, self._session)
        self.lines += found.notes
        self.locked = found.locked
        if found.problems:
            raise TerminalError("; ".join(found.problems))
