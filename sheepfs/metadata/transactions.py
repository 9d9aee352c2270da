"""Changing records in etcd: read, decide, then write everything at once.

Always holds:
- A change is one transaction on the revisions that were read (I9); a lost race reads again.
Source: docs/internals/etcd.md.
"""

from __future__ import annotations

import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple, TypeVar

import trio

from sheepfs.core.counters import COUNTERS
from sheepfs.core.errors import ProtocolError, SheepError, UnreachableError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, KeyValue, Put, Transaction, Unchanged
from sheepfs.core.records import Record
from sheepfs.metadata.clocks import CompareClocks, assume_agreement
from sheepfs.metadata.merged_calls import MergedCalls
from sheepfs.metadata.store import PATIENCE_S, Store
from sheepfs.runtime.tasks import wall_clock
from sheepfs.runtime.turns import in_turns

log = logging.getLogger(__name__)

FIRST_NUMBER = 2
"""Where every counter starts. Inode 1 is the mount's root, and layer 0 means a hole."""
FIRST_BACKOFF_S = 0.002
MAX_BACKOFF_S = 0.1
AWAY_PATIENCE_S = 30.0
AWAY_POLL_S = 0.2
_MOST_MERGED = 30
"""Transactions in one. Each has about four conditions, and etcd takes 128 without nesting."""

_R = TypeVar("_R", bound=Record)
_T = TypeVar("_T")


class Charge(NamedTuple):
    """What a transaction may add to the folders above a name."""

    name: str
    adds_size: bool
    adds_snapshots: bool


class Draft:
    """A transaction being built: the reads that it depends on, and its changes.

    Attributes:
        is_retry: an earlier draft of the same change has lost a race.
        charges: tell `Records.commit` which quotas to check.
        ends_exemption: a user takes over a snapshot that no quota has checked.
        later: what further transactions are bound to do after this one. Quotas count it now.
    """

    def __init__(self, store: Store, *, is_retry: bool = False) -> None:
        self.is_retry = is_retry
        self.charges: list[Charge] = []
        self.ends_exemption = False
        self.later = Transaction((), ())
        self._store = store
        self._conditions: list[Unchanged] = []
        self._changes: list[Put | Delete] = []

    @property
    def is_empty(self) -> bool:
        """Whether nothing is to be changed."""
        return not self._changes

    @property
    def transaction(self) -> Transaction:
        """What was drafted so far."""
        return Transaction(list(dict.fromkeys(self._conditions)), self._changes)

    async def read(self, key: str) -> KeyValue | None:
        """Read a key; the transaction happens only if it is still the same then."""
        found = await self._store.get(key)
        self.unchanged(key, 0 if found is None else found.mod_revision)
        return found

    async def get(self, key: str, kind: type[_R]) -> _R | None:
        """Read a record as `read` does. Raises ProtocolError."""
        found = await self.read(key)
        return None if found is None else kind.decode(found.value)

    async def peek(self, keys: Sequence[str]) -> dict[str, KeyValue]:
        """Read those of some keys that exist, at one revision, without depending on them."""
        return {kv.key: kv for kv in (await self._store.read(keys, (), 0)).found}

    async def is_outdated(self) -> bool:
        """Return whether a key that it depends on has changed, so that it would not commit."""
        found = await self.peek([each.key for each in self._conditions])
        revisions = {key: kv.mod_revision for key, kv in found.items()}
        return any(revisions.get(each.key, 0) != each.mod_revision for each in self._conditions)

    def charge(self, name: str, *, adds_size: bool = True, adds_snapshots: bool = True) -> None:
        """Have the transaction checked against the quotas of the folders above a name."""
        self.charges.append(Charge(name, adds_size, adds_snapshots))

    def unchanged(self, key: str, mod_revision: int) -> None:
        """Demand that a key is as it was read elsewhere; 0: that it does not exist."""
        self._conditions.append(Unchanged(key, mod_revision))

    def put(self, key: str, value: Record | bytes = b"", lease: int = 0) -> None:
        """Set a key; some are marks, and have no value."""
        content = value.encode() if isinstance(value, Record) else value
        # etcd refuses a transaction that names a key twice, as two requests for a reclaim would.
        if (put := Put(key, content, lease)) not in self._changes:
            self._changes.append(put)

    def delete(self, key: str) -> None:
        """Remove a key."""
        self._changes.append(Delete(key))

    def cancel_delete(self, key: str) -> None:
        """Undo any `delete` of a key that is to be set: etcd refuses to do both."""
        self._changes = [change for change in self._changes if change != Delete(key)]

    async def last_number(self, counter: str) -> int:
        """Read a counter, as `read` does. Raises ProtocolError."""
        found = await self.read(counter)
        try:
            last = 0 if found is None else int(found.value)
        except ValueError as error:
            raise ProtocolError(f"etcd key {counter} holds no number") from error
        return max(last, FIRST_NUMBER - 1)

    async def next_number(self, counter: str, count: int = 1) -> int:
        """Allocate `count` fresh numbers and return the first. Raises ProtocolError, UsageError."""
        first = await self.last_number(counter) + 1
        if limit := COUNTERS.get(counter.rpartition("/")[2]):
            limit.checked(first + count - 1)
        self.put(counter, b"%d" % (first + count - 1))
        return first


Decide = Callable[[Draft], Awaitable[_T]]


def merge(transactions: Sequence[Transaction]) -> Transaction | None:
    """Return one transaction with the effect of all, or None if their order would matter."""
    conditions = list(dict.fromkeys(each for txn in transactions for each in txn.conditions))
    changes = list(dict.fromkeys(each for txn in transactions for each in txn.changes))
    changed = {each.key for each in changes}
    if len(changed) < len(changes):
        return None  # Two of them give a key different values.
    users: Counter[str] = Counter()
    for txn in transactions:
        users.update({each.key for each in txn.conditions} | {each.key for each in txn.changes})
    if any(each.key in changed and users[each.key] > 1 for each in conditions):
        return None  # One depends on a key that another changes, such as a counter.
    return Transaction(conditions, changes)


async def _assume_current() -> None:
    """Without links to the nodes, the caller checks etcd (`Session.refuse_restored`)."""


class Records:
    """Reads the records of one cluster, and changes them by compare-and-swap.

    Args:
        clock: returns Unix time in seconds, for timestamps.

    Attributes:
        admit: checks each draft that has charges; see `Quotas.admit`.
        compare_clocks: asked before a date allows a deletion. Whoever connects to nodes sets it.
        confirm_current: raises if etcd may be rolled back, and so must issue no new id.
    """

    def __init__(self, store: Store, keys: Keys, clock: Callable[[], float] = wall_clock) -> None:
        self.store = store
        self.keys = keys
        self.clock = clock
        self.admit: Decide[bool] | None = None
        self.compare_clocks: CompareClocks = assume_agreement
        self.confirm_current: Callable[[], Awaitable[None]] = _assume_current
        self._complained: set[str] = set()
        self._repeatable = MergedCalls(self._commit_one, self._commit_many, _MOST_MERGED)

    async def get(self, key: str, kind: type[_R]) -> _R | None:
        """Read one record. Raises ProtocolError."""
        found = await self.store.get(key)
        return None if found is None else kind.decode(found.value)

    async def read_all(self, prefix: str, parse: Callable[[KeyValue], _T]) -> list[_T]:
        """Read all keys below a prefix; what `parse` refuses is left out (`leave_out`)."""
        found, _ = await self.store.list(prefix)
        items = await in_turns(lambda kv: self.parsed(kv, parse), found)
        return [item for item in items if item is not None]

    def parsed(self, kv: KeyValue, parse: Callable[[KeyValue], _T]) -> _T | None:
        """Return `parse(kv)`, or None if that fails, which is logged once."""
        try:
            return parse(kv)
        except (UsageError, ProtocolError, ValueError) as error:
            self.leave_out(kv.key, error)
            return None

    def leave_out(self, key: str, error: SheepError | ValueError) -> None:
        """Say once in the log that a key cannot be read or shown."""
        if key not in self._complained:
            self._complained.add(key)
            log.warning("etcd key %r is left out: %s", key, error)

    async def commit_repeatable(self, txn: Transaction) -> int | None:
        """Like `Store.commit`, but the transactions of a burst share calls, and so revisions.

        If the outcome of a shared call is unknown, each is sent again by itself. So it must depend
        on a key that it changes, and it may have happened even if this raises or returns None.
        """
        return await self._repeatable.call(txn)

    async def _commit_one(self, txn: Transaction) -> int | None:
        return await self.store.commit(txn)

    async def _commit_many(self, transactions: Sequence[Transaction]) -> Sequence[int | None]:
        merged = merge(transactions)
        revision = None if merged is None else await self.store.commit(merged)
        return [] if revision is None else [revision] * len(transactions)

    async def commit(self, decide: Decide[_T], patience_s: float = PATIENCE_S) -> _T:
        """Have `decide` draft a transaction, and retry until one commits or is empty.

        Args:
            patience_s: see `Store.commit`.

        Raises:
            QuotaExceededError: the transaction would exceed a folder's quota.
        """
        backoff = Backoff()
        while True:
            draft = Draft(self.store, is_retry=backoff.has_waited)
            result = await decide(draft)
            if draft.is_empty:
                return result
            is_admitted = not draft.charges or self.admit is None or await self.admit(draft)
            if is_admitted and await self.store.commit(draft.transaction, patience_s) is not None:
                return result
            await backoff.wait()


async def patiently(change: Callable[[], Awaitable[_T]]) -> _T:
    """Retry a change for up to half a minute while etcd does not answer.

    For the last step of work that took long. UnreachableError means that nothing was changed.
    """
    give_up = trio.current_time() + AWAY_PATIENCE_S
    while True:
        try:
            return await change()
        except UnreachableError as error:
            if trio.current_time() > give_up:
                raise
            log.info("retrying: %s", error)
        await trio.sleep(AWAY_POLL_S)


class Backoff:
    """Random, growing pauses between attempts of a compare-and-swap, so that rivals spread out."""

    def __init__(self) -> None:
        self._limit_s = FIRST_BACKOFF_S

    @property
    def has_waited(self) -> bool:
        """Whether the first attempt is over."""
        return self._limit_s > FIRST_BACKOFF_S

    async def wait(self) -> None:
        """Wait a random while, on average longer each time."""
        await trio.sleep(random.uniform(0, self._limit_s))
        self._limit_s = min(2 * self._limit_s, MAX_BACKOFF_S)
