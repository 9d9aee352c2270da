"""A holder's proof that nobody else has written, which it needs for reading (I6).

Every member checks the token of a write. A read may reach no node at all (a hole, a file on this
host), or one that was voted out and does not know it. So reads need a lease.

Always holds:
- A read begins within `READ_LEASE_S` after a successful check of the token began, or before one.
- Whoever attaches a VDI that was not detached cleanly waits that long before using it.
- A VDI that is not read is not checked.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count

import trio

from sheepfs.core.errors import FencedError, SheepError
from sheepfs.net.fencing import is_token_accepted
from sheepfs.replication.replicator import Replicator
from sheepfs.replication.stalls import why_silent

READ_LEASE_S = 0.5
ASK_ETCD_AFTER_S = 0.1
RETRY_S = 0.05
ETCD_RETRY_S = 0.5


class ReadLease:
    """The lease of one attach.

    Args:
        pool: one that the VDI uses.
        generation: returns the VDI's generation in etcd, which decides if a member is silent.
        since: a time before the attach.

    Attributes:
        renew_at: from this time on, reads must call `admit`.
    """

    def __init__(
        self,
        replicator: Replicator,
        nursery: trio.Nursery,
        pool: int,
        generation: Callable[[], Awaitable[int]],
        since: float,
    ) -> None:
        self._replicator = replicator
        self._nursery = nursery
        self._pool = pool
        self._generation = generation
        self._waiting: list[Callable[[], None]] = []
        self._is_renewing = False
        self._begin(since)
        replicator.watch(self)

    def _begin(self, checked_at: float) -> None:
        # Renewed halfway, so that a busy disk never waits.
        self.renew_at = checked_at + READ_LEASE_S / 2
        self._ends_at = checked_at + READ_LEASE_S

    def admit(self, read: Callable[[], None]) -> None:
        """Renew the lease; call `read` as soon as it may begin, or the attach is over."""
        self._renew_soon()
        if trio.current_time() < self._ends_at:
            read()
        else:
            self._waiting.append(read)

    async def confirm(self) -> None:
        """Check the token now; if it was replaced, the holder is fenced on return."""
        checked = trio.Event()
        self._waiting.append(checked.set)
        self._renew_soon()
        await checked.wait()

    @property
    def oldest(self) -> object:
        """What has waited longest; None if nothing waits."""
        return next(iter(self._waiting), None)

    def why_stalled(self) -> str:
        """Return why the token cannot be checked."""
        why = why_silent(self._replicator.router, (self._pool, 0))
        return f"a read waits: {why}, and etcd does not answer"

    def _renew_soon(self) -> None:
        if not self._is_renewing:
            self._is_renewing = True
            self._nursery.start_soon(self._renew)

    async def _renew(self) -> None:
        began, covered = trio.current_time(), len(self._waiting)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._ask_etcd, nursery.cancel_scope)
            await self._ask_members()
            nursery.cancel_scope.cancel()
        self._begin(began)
        self._is_renewing = False
        ready, self._waiting = self._waiting[:covered], self._waiting[covered:]
        if self._waiting:
            self._renew_soon()
        for read in ready:
            read()

    async def _ask_members(self) -> None:
        holder = self._replicator
        for attempt in count():
            try:
                if holder.is_over or await is_token_accepted(
                    holder.router, holder.vdi, holder.token, self._pool, attempt
                ):
                    return
            except FencedError as error:
                holder.fence(str(error))
                return
            await trio.sleep(RETRY_S)

    async def _ask_etcd(self, check: trio.CancelScope) -> None:
        await trio.sleep(ASK_ETCD_AFTER_S)
        while True:
            with suppress(SheepError):
                generation = await self._generation()
                if generation > self._replicator.generation:
                    self._replicator.fence("another mount took it over")
                if generation >= self._replicator.generation:
                    check.cancel()
            await trio.sleep(ETCD_RETRY_S)
