"""A mount's proof that nobody else has written, which it needs for reading (I6).

Every member checks the token of a write. A read may reach no node at all (a hole, a file on this
host), or one that was voted out and does not know it. So reads need a lease.

Always holds:
- A read begins within the lease's length after a successful check of its token began, or before
  one.
- Whoever attaches a VDI waits out the leases that its fence may have missed: the holder's if that
  has not detached, and those of other readers (stored_reads.py) if a node is out.
- A VDI that is not read is not checked.
- While several VDIs are read, their leases first try a *quick check* together. It asks the same
  question of the same members. If it fails or is late, the full check follows.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from functools import partial
from weakref import WeakKeyDictionary

import trio

from sheepfs.core.errors import FencedError
from sheepfs.net.epoch_checks import ask_members_or_etcd, try_group
from sheepfs.net.fencing import is_token_accepted
from sheepfs.replication.replicator import Replicator
from sheepfs.replication.stalls import why_silent

READ_LEASE_S = 0.5
READER_LEASE_S = 0.2
"""Of a mount that does not hold the VDI. Shorter, because far more attaches wait for it."""
MOST_TOGETHER = 32
"""No further lease is renewed early once so many share a step of the event loop."""
QUICK_CHECK_S = 0.1


class Lease:
    """The time for which a check of a token lets reads begin.

    Attributes:
        renew_at: from this time on, a read starts the next check.
        ends_at: from this time on, it also waits for it.
    """

    def __init__(self, length_s: float) -> None:
        self._length_s = length_s
        self.renew_at = self.ends_at = -math.inf

    def begin(self, checked_at: float) -> None:
        """Note when a successful check began. Its end would count a pause of this host too."""
        # Renewed halfway, so that a busy disk never waits.
        self.renew_at = checked_at + self._length_s / 2
        self.ends_at = checked_at + self._length_s


class _Renewals:
    """What the leases of one mount share."""

    def __init__(self) -> None:
        self.used: WeakKeyDictionary[ReadLease, None] = WeakKeyDictionary()
        """Those that the read lane has used since their last check began."""
        self.due: list[ReadLease] = []
        """Those whose quick checks are about to begin."""
        self.last_vdi: int | None = None
        """Whose read has started the latest check."""


_renewals: WeakKeyDictionary[trio.Nursery, _Renewals] = WeakKeyDictionary()


class ReadLease(Lease):
    """The lease of one attach.

    Args:
        pool: returns the VDI's pool, which changes when the VDI moves.
        generation: returns the VDI's generation in etcd, which decides if a member is silent.
        since: a time before the attach.

    Attributes:
        renew_at: from this time on, reads must call `admit`.
    """

    def __init__(
        self,
        replicator: Replicator,
        nursery: trio.Nursery,
        pool: Callable[[], int],
        generation: Callable[[], Awaitable[int]],
        since: float,
    ) -> None:
        super().__init__(READ_LEASE_S)
        self._replicator = replicator
        self._nursery = nursery
        self._pool = pool
        self._generation = generation
        self._waiting: list[Callable[[], None]] = []
        self._is_renewing = False
        self._is_unanswered = False
        """A member has yet to answer the latest quick check, so another would only lose time."""
        self._renewals = _renewals.setdefault(nursery, _Renewals())
        self.begin(since)
        replicator.watch(self)

    def admit(self, read: Callable[[], None]) -> None:
        """Renew the lease; call `read` as soon as it may begin, or the attach is over."""
        self._renew_soon()
        if trio.current_time() < self.ends_at:
            read()
        else:
            self._waiting.append(read)

    def note_use(self) -> None:
        """Note that the read lane uses the lease, so that it may be renewed along with others."""
        self._renewals.used[self] = None

    @property
    def free_until(self) -> float:
        """Until this time, `admit` would do nothing but let a read begin."""
        return self.ends_at if self._is_renewing else self.renew_at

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
        why = why_silent(self._replicator.router, (self._pool(), 0))
        return f"a read waits: {why}, and etcd does not answer"

    def _renew_soon(self) -> None:
        if self._is_renewing:
            return
        renewals, vdi = self._renewals, self._replicator.vdi
        renewals.used.pop(self, None)
        is_alone = not renewals.used and renewals.last_vdi in (None, vdi)
        renewals.last_vdi = vdi
        self._is_renewing = True
        if is_alone:
            self._nursery.start_soon(self._renew)
            return
        if not renewals.due:
            self._nursery.start_soon(self._renew_together)
        renewals.due.append(self)
        soon = trio.current_time() + self._length_s / 4
        for other in [each for each in renewals.used if each.renew_at < soon]:
            del renewals.used[other]
            is_wanted = not (other._is_renewing or other._replicator.is_over)
            if is_wanted and len(renewals.due) < MOST_TOGETHER:
                other._is_renewing = True
                renewals.due.append(other)

    async def _renew_together(self) -> None:
        """Full checks would each take two tasks, and end several runs of the read lane."""
        due, self._renewals.due = self._renewals.due, []
        left = {lease: len(lease._waiting) for lease in due}
        began, ended = trio.current_time(), trio.Event()

        def checked(lease: ReadLease, is_accepted: bool) -> None:
            lease._is_unanswered = False
            if is_accepted and lease in left:
                lease._renewed(began, left.pop(lease))
            if not (is_accepted and left):
                ended.set()

        try:
            for lease in due:
                if not lease._check_quickly(partial(checked, lease)):
                    del left[lease]
                    self._nursery.start_soon(lease._renew)
            with trio.move_on_after(QUICK_CHECK_S if left else 0):
                await ended.wait()
            for lease in left:
                self._nursery.start_soon(lease._renew)
        finally:
            left.clear()  # Later answers renew nothing.

    def _check_quickly(self, done: Callable[[bool], None]) -> bool:
        """Return whether a quick check has begun."""
        holder = self._replicator
        if self._is_unanswered or holder.is_over:
            return False
        self._is_unanswered, pool = True, self._pool()
        group = pool, holder.vdi % len(holder.router.map.pools[pool])
        try_group(holder.router, group, holder.vdi, holder.token, done)
        return True

    async def _renew(self) -> None:
        began, covered = trio.current_time(), len(self._waiting)
        await ask_members_or_etcd(self._ask_members, self._ask_etcd)
        self._renewed(began, covered)

    def _renewed(self, began: float, covered: int) -> None:
        """End a check, which began when the first `covered` reads were waiting."""
        self.begin(began)
        self._is_renewing = False
        ready, self._waiting = self._waiting[:covered], self._waiting[covered:]
        if self._waiting:
            self._renew_soon()
        for read in ready:
            read()

    async def _ask_members(self, attempt: int) -> bool:
        holder = self._replicator
        try:
            return holder.is_over or await is_token_accepted(
                holder.router, holder.vdi, holder.token, self._pool(), attempt
            )
        except FencedError as error:
            holder.fence(str(error))
            return True

    async def _ask_etcd(self) -> bool:
        generation = await self._generation()
        if generation > self._replicator.generation:
            self._replicator.fence("another mount took it over")
        return generation >= self._replicator.generation
