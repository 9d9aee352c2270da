"""`sheepctl host linger`: a host that shuts down waits for the guests that need it.

Always holds:
- A host announces its shutdown before it reads who else did, and counts those as gone. So of two
  hosts that shut down at once, at least one knows that it cannot rely on the other.
- The announcement outlives the command, until the host's services have stopped.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import trio

from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.nodes.host_states import etcd_without, is_at
from sheepfs.admin.nodes.hosts import hosts_with
from sheepfs.admin.nodes.node_groups import without
from sheepfs.admin.nodes.nodes import silent_nodes
from sheepfs.admin.nodes.shard_gaps import ShardGaps
from sheepfs.core.errors import UnreachableError, VdiNotFoundError
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import Purpose
from sheepfs.core.stripes import COLD_POOLS
from sheepfs.metadata.store import NO_ANSWER, LeaseGoneError, leased
from sheepfs.runtime.feedback import note
from sheepfs.runtime.units import format_duration
from sheephost.machine.machine import Machine
from sheephost.plan.guard import run_plan
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.system.known_cluster import this_host, with_current_members

LONGEST_S = 900.0
"""Below TimeoutStopSec of sheepfs-linger.service."""
WITHOUT_ETCD_S = 30.0
ANNOUNCED_S = 30
POLL_S = 1.0
LAST_LOOK_S = 3.0
"""For other waiting hosts to see that the guests are gone, before etcd loses its quorum."""


class Lingered(NamedTuple):
    """The disks that still need this host. With any, the time has run out."""

    disks: Sequence[str]


async def linger(machine: Machine, operator: Operator, where: Where, longest_s: float) -> Lingered:
    """Wait until no disk in use needs this host. Raises UnreachableError: that is not known."""
    wait = _Wait(machine, longest_s)
    await run_plan(operator, Plan([Step("wait for the guests", partial(wait.run, where))]))
    return Lingered(wait.disks)


class _Wait:
    """One host's wait.

    Attributes:
        disks: those that needed this host at the last look.
        patience: ends when etcd has not answered for too long.
    """

    def __init__(self, machine: Machine, longest_s: float) -> None:
        self._machine = machine
        self._longest_s = longest_s
        self.disks: list[str] = []
        self.patience = trio.move_on_after(WITHOUT_ETCD_S)

    async def run(self, where: Where) -> None:
        """Wait, through any change of etcd's leader. Raises UnreachableError."""
        with trio.move_on_after(self._longest_s), self.patience:
            while True:
                with suppress(*NO_ANSWER, LeaseGoneError):
                    current = await with_current_members(self._machine, where)
                    async with self._machine.open_session(current) as session:
                        await self._until_unneeded(session)
                    self.disks = []
                    return
                await trio.sleep(POLL_S)
        if self.patience.cancelled_caught or not self.disks:
            raise UnreachableError(
                "etcd does not answer: whether disks need this host is not known"
            )

    async def _until_unneeded(self, session: Session) -> None:
        """Return once no disk in use needs this host. Raises NO_ANSWER, LeaseGoneError."""
        async with leased(session.store, ANNOUNCED_S) as lease:
            is_last_of_etcd = await self._update(session, lease)
            if self.disks:
                await self._follow(session, lease)
            if is_last_of_etcd:
                await trio.sleep(LAST_LOOK_S)

    async def _follow(self, session: Session, lease: int) -> None:
        async def until_released() -> None:
            # A whole look waits for hosts that are off, and etcd may be gone before it ends.
            while await session.catalog.vdis.locks():  # noqa: ASYNC110
                await trio.sleep(POLL_S)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(until_released)
            while self.disks:
                await trio.sleep(POLL_S)
                await self._update(session, lease)
            nursery.cancel_scope.cancel()

    async def _update(self, session: Session, lease: int) -> bool:
        """Look again; return whether etcd loses its quorum with this host."""
        disks, is_last_of_etcd = await _look(self._machine, session, lease)
        self.patience.deadline = trio.current_time() + WITHOUT_ETCD_S
        if disks and disks != self.disks:
            longest = format_duration(self._longest_s)
            note(f"waiting for the users of {', '.join(disks)}, for {longest} at most")
        self.disks = disks
        return is_last_of_etcd


async def _look(machine: Machine, session: Session, lease: int) -> tuple[list[str], bool]:
    """Announce the shutdown; return the disks that need this host, and whether etcd does."""
    found = await session.cluster_map()
    hosts = await hosts_with(session, found, await session.statuses(found), names={})
    me = this_host(machine, [host for host in hosts if host.address])
    if not me.address:
        return [], False
    stopping = session.keys.stopping
    announcement = Put(stopping + me.address, me.address.encode(), lease)
    await session.store.commit(Transaction([], [announcement]))
    announced = {kv.value.decode() for kv in (await session.store.list(stopping))[0]}
    going = [host for host in hosts if host.address in announced]
    # Who answers is asked afterwards: an announcement ends when its host has stopped.
    found = await session.cluster_map()
    statuses = await session.statuses(found)
    gone = silent_nodes(found, statuses)
    gone.update(node for host in going for node in host.nodes)
    pools = without(found, me.nodes, gone, ShardGaps.of(statuses)).stopped
    members = [
        member._replace(answers=False) if any(is_at(member, host) for host in going) else member
        for member in await session.store.members()
    ]
    is_last_of_etcd = me.keeps_metadata and bool(etcd_without(members, me))
    # Without etcd no node can be voted out, so each one that stops would stall all its groups.
    # Any disk may read cold data.
    stalls_all = is_last_of_etcd or any(pool in COLD_POOLS for pool in pools)
    return await _in_use(session, found.pools if stalls_all else pools), is_last_of_etcd


async def _in_use(session: Session, pools: Collection[int]) -> list[str]:
    """Return the names of the VDIs that somebody holds and that have data in these pools."""
    vdis = session.catalog.vdis
    names = []
    for vdi, lock in (await vdis.locks()).items() if pools else ():
        with suppress(VdiNotFoundError):
            if lock.purpose != Purpose.RESYNC and await vdis.pools_of(vdi) & {*pools}:
                names.append((await vdis.find(vdi))[0])
    return sorted(names)
