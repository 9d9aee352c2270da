"""The chores of `sheepctl host upkeep`.

Always holds: each chore is tried, whatever has become of those before it.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from functools import partial

from sheepfs.admin.backup.targets.store import in_thread
from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes.host_states import metadata_hosts
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.metadata.store import parse_endpoints
from sheephost.drives import drive_sealing
from sheephost.machine.machine import Machine
from sheephost.plan.chores import outcome_of
from sheephost.restore.sealing import keep_sealed
from sheephost.system.enrollment import keep_renewed
from sheephost.system.host_etcd import endpoints
from sheephost.system.host_plan import change_settings

PATIENCE_S = 1200.0
"""For one chore. A rotation may wait twice for its turn to restart etcd."""


class Upkeep:
    """One run on this host.

    Args:
        etcd: the endpoints in this host's settings.

    Attributes:
        lines: what was done, for people.
        failed: the errors, by chore.
        metadata: the hosts that run etcd.
        unsealed, locked: by node, why its drive lacks the cluster key, or will stay locked.
    """

    def __init__(self, machine: Machine, session: Session, etcd: str) -> None:
        self._machine = machine
        self._session = session
        self._etcd = etcd
        self.lines: list[str] = []
        self.failed: dict[str, SheepError] = {}
        self.metadata = [endpoint.host.strip("[]") for endpoint in parse_endpoints(etcd)]
        self.is_renewed = False
        self.unsealed: dict[int, str] = {}
        self.locked: dict[int, str] = {}

    async def run(self, *, renews_now: bool) -> None:
        """Try all chores."""
        await self._try("etcd's members", self._follow_members, PATIENCE_S)
        await self._try("the certificate", partial(self._renew, renews_now), PATIENCE_S)
        await self._try("the secrets", self._seal_secrets, PATIENCE_S)
        # Each drive has a limit of its own. A common one would let hung drives starve the others.
        await self._try("the drives' keys", self._seal_drives, math.inf)
        await self._try("unlocking at boot", self._check_boot, math.inf)

    def failure(self) -> SheepError | None:
        """Return an error that names each chore which has failed, if any has."""
        if not self.failed:
            return None
        is_usage = all(isinstance(error, UsageError) for error in self.failed.values())
        kind = UsageError if is_usage else TerminalError
        return kind("\n".join(f"{chore}: {error}" for chore, error in self.failed.items()))

    async def _try(self, chore: str, do: Callable[[], Awaitable[None]], patience_s: float) -> None:
        if error := await outcome_of(do, patience_s):
            self.failed[chore] = error

    async def _follow_members(self) -> None:
        known, port = self.metadata, parse_endpoints(self._etcd)[0].port
        members = await self._session.store.members()
        # Endpoints that `sheepctl join` did not write are the operator's: leave them alone.
        is_ours = self._etcd == endpoints(known, port)
        hosts = metadata_hosts(known, members) if is_ours else known
        if hosts is not known:
            await in_thread(
                change_settings, self._machine, {"SHEEPFS_ETCD": endpoints(hosts, port)}
            )
            self.metadata = list(hosts)
            self.lines.append(f"metadata is on {', '.join(hosts)} now")

    async def _renew(self, now: bool) -> None:
        if self._machine.identity is not None:
            self.is_renewed = await keep_renewed(
                self._machine, self._session, self._machine.identity, now=now
            )
        self.lines.append(
            "this host's certificate is renewed"
            if self.is_renewed
            else "no certificate needs renewal"
        )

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
