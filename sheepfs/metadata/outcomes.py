"""Determining whether a transaction committed when etcd's reply was lost.

Always holds:
- Each transaction creates a key of its own, its *mark*, on condition that the key does not exist.
  If no answer comes, the client tries to create the same key with another value. If that succeeds,
  the transaction has not committed and never will, even if a delayed copy of it arrives. If it
  fails, the transaction has committed, and the mark carries its revision.
- A mark is removed soon only if its transaction was answered. All others stay until their lease
  ends, long after any delayed copy could arrive.
Cost: a key put and one removed with each transaction; a lease for each client every half hour.
Source: docs/internals/etcd.md.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from itertools import count
from typing import NamedTuple

import trio

from sheepfs.core.errors import ErrorCode, OutcomeUnknownError, SheepError, UnreachableError
from sheepfs.core.kv import Delete, Put, Transaction, Unchanged
from sheepfs.metadata.store import LeaseGoneError, Store, StoreFullError

log = logging.getLogger(__name__)

MARKS = "/sheepfs-transactions/"
"""Outside all clusters, so that listing or watching a cluster shows no marks."""
HAPPENED, NEVER = b"happened", b"never"
MARK_TTL_S = 3600
ASK_AGAIN_S = 0.2


class AnswerLostError(SheepError):
    """A transaction was sent, and no answer came. `Outcomes` alone ever sees this."""

    code = ErrorCode.OUTCOME_UNKNOWN


Send = Callable[[Transaction], Awaitable[int | None]]
"""Do a transaction as `Store.commit` does, at most once; may raise AnswerLostError."""


class _Mark(NamedTuple):
    key: str
    lease: int

    def make(self, txn: Transaction, spent: list[str]) -> Transaction:
        """Return the transaction with its mark added and the `spent` marks deleted."""
        return Transaction(
            [*txn.conditions, Unchanged(self.key, 0)],
            [*txn.changes, Put(self.key, HAPPENED, self.lease), *map(Delete, spent)],
        )


def marks_of(role: str) -> str:
    """Return the key prefix of a role's marks. The client's unique lease and a number follow it."""
    return f"{MARKS}{role}/" if role else MARKS


class Outcomes:
    """Commits the transactions of one client.

    Args:
        role: from the client's certificate, if any; etcd denies writes to other roles' marks.
        queue_s: how long a transaction waits while others ask for the lease of the marks.
    """

    def __init__(self, store: Store, send: Send, role: str = "", queue_s: float = math.inf) -> None:
        self._queue_s = queue_s
        self._marks = marks_of(role)
        self._store = store
        self._send = send
        self._numbers = count(1)
        self._lease = 0
        self._renew_at = 0.0
        self._granting = trio.Lock()
        self._spent: list[str] = []
        """Marks of transactions that were answered: the next ones remove them."""

    async def commit(self, txn: Transaction, patience_s: float) -> int | None:
        """See `Store.commit`."""
        give_up = 0.0
        is_new_lease = False
        while True:
            spent = [self._spent.pop()] if self._spent else []
            lease = await self._lease_of_marks()
            mark = _Mark(f"{self._marks}{lease:x}/{next(self._numbers)}", lease)
            try:
                revision = await self._send(mark.make(txn, spent))
            except LeaseGoneError:
                if is_new_lease:
                    raise
                # Either the marks' lease (the host slept) or one that the transaction names.
                if self._lease == lease:
                    self._lease = 0
                is_new_lease = True
                continue
            except StoreFullError as error:
                # Etcd may carry out the transaction that exceeds its quota, and report this anyway.
                if found := await self._look_up(mark, error):
                    return found
                raise
            except AnswerLostError as error:
                give_up = give_up or trio.current_time() + patience_s
                found = await self._settle(mark, give_up, error)
                log.info("%s; it %s", error, "has happened" if found else "has not happened")
                if found:
                    return found
                if trio.current_time() >= give_up:
                    raise UnreachableError(f"{error}; nothing was changed") from error
                continue
            self._spent += spent if revision is None else [mark.key]
            return revision

    async def _look_up(self, mark: _Mark, refusal: StoreFullError) -> int:
        """Return the revision in which an answered transaction committed; 0: it did not.

        Raises:
            OutcomeUnknownError: the store does not answer any more.
        """
        try:
            found = await self._store.get(mark.key)
        except UnreachableError as error:
            raise _unknown(refusal) from error
        return found.mod_revision if found is not None and found.value == HAPPENED else 0

    async def _settle(self, mark: _Mark, give_up: float, lost: AnswerLostError) -> int:
        """Return the revision in which a transaction committed; 0: it never will.

        Raises:
            OutcomeUnknownError: no answer before `give_up`, or the mark has expired.
        """
        never = Transaction([Unchanged(mark.key, 0)], [Put(mark.key, NEVER, mark.lease)])
        while True:
            try:
                if await self._send(never) is not None:
                    return 0
                found = await self._store.get(mark.key)
                if found is None:
                    raise LeaseGoneError("etcd no longer has that history")
                return found.mod_revision if found.value == HAPPENED else 0
            except LeaseGoneError as error:
                raise _unknown(lost) from error
            except StoreFullError as error:
                # Without a mark the transaction may yet arrive, when there is room again.
                if revision := await self._look_up(mark, error):
                    return revision
                if trio.current_time() >= give_up:
                    raise _unknown(error) from error
            except (AnswerLostError, UnreachableError) as error:
                if trio.current_time() >= give_up:
                    raise _unknown(lost) from error
            await trio.sleep(ASK_AGAIN_S)

    async def _lease_of_marks(self) -> int:
        """Return a lease that outlasts any transaction in flight. Raises UnreachableError."""
        with trio.move_on_after(self._queue_s) as queue:
            async with self._granting:
                queue.deadline = math.inf  # The store has a deadline of its own.
                now = trio.current_time()
                if not self._lease or now >= self._renew_at:
                    self._lease = await self._store.grant(MARK_TTL_S)
                    self._renew_at = now + MARK_TTL_S / 2
                return self._lease
        raise UnreachableError("etcd does not answer (earlier changes still wait for it)")


def _unknown(lost: SheepError) -> OutcomeUnknownError:
    return OutcomeUnknownError(
        f"{lost}. It is unknown whether the change was made: check before you repeat it"
    )
