"""Restarting this host's etcd, which reads its trusted authorities only at startup.

Always holds: members restart one at a time, so that etcd keeps its quorum.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio

from sheepfs.admin.base.session import Session
from sheepfs.core.errors import SheepError, TerminalError, UnreachableError
from sheepfs.core.kv import Put, Transaction, Unchanged
from sheepfs.identity.credentials import Peer
from sheepfs.identity.files import AUTHORITY
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.metadata.store import leased
from sheephost.machine import config_files
from sheephost.machine.machine import Machine
from sheephost.system.host_etcd import READY_S

_POLL_S = 0.5


class EtcdRestart:
    """Restarts the member of etcd on this host.

    Args:
        me: this host, as its certificate says.
    """

    def __init__(self, machine: Machine, session: Session, me: Peer) -> None:
        self._machine = machine
        self._session = session
        self._me = me

    @staticmethod
    def is_needed(machine: Machine, identity: Path) -> bool:
        """Return whether this host's etcd uses the authorities in an identity's directory."""
        return str(identity / AUTHORITY) in config_files.read(machine.etcd_settings)

    async def do(self) -> None:
        """Wait for this host's turn, restart etcd, and wait until it answers.

        Raises TerminalError: too few others answer, or it does not start.
        """
        async with self._turn():
            await self._check_others()
            restart = "systemctl", "restart", "etcd"
            await trio.to_thread.run_sync(self._machine.run, *restart, abandon_on_cancel=True)
            await _until("etcd on this host to answer", self._answers)

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        """Hold the cluster-wide lock for restarting etcd."""
        store, key = self._session.store, self._session.keys.etcd_restart
        async with leased(store, round(READY_S)) as lease:

            async def take() -> bool:
                mine = Put(key, self._me.name.encode(), lease)
                return await store.commit(Transaction([Unchanged(key, 0)], [mine])) is not None

            try:
                await _until("etcd on another host to have restarted", take)
                yield
            finally:
                # If that fails, the lease expires by itself.
                with trio.CancelScope(shield=True), suppress(SheepError):
                    await store.revoke(lease)

    async def _check_others(self) -> None:
        members = await self._session.store.members()
        others = [member for member in members if not self._is_mine(member)]
        away = [member.name for member in others if not member.is_usable]
        # With one or two members none can be spared: a short outage is unavoidable.
        if len(members) > 2 and len(others) - len(away) <= len(members) // 2:
            raise TerminalError(
                f"etcd on this host has to be restarted, and {', '.join(away)} does not answer:"
                " etcd would stand still. Try again when it does"
            )

    async def _answers(self) -> bool:
        members = await self._session.store.members()
        return any(member.answers for member in members if self._is_mine(member))

    def _is_mine(self, member: EtcdMember) -> bool:
        return not {*member.hosts}.isdisjoint(self._me.addresses)


async def _until(what: str, attempt: Callable[[], Awaitable[bool]]) -> None:
    """Poll until `attempt` returns True. Raises TerminalError on timeout."""
    reason = "it takes too long"
    with trio.move_on_after(2 * READY_S):
        while True:
            try:
                if await attempt():
                    return
            except UnreachableError as error:
                reason = str(error)
            await trio.sleep(_POLL_S)
    raise TerminalError(f"waited {2 * READY_S:.0f} s for {what}: {reason}")
