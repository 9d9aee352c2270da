"""An etcd in memory on trio's clock: passes test_etcd_conformance.py like the real one.

server = FakeServer()
one, other = server.client(), server.client()     # each a sheepfs.metadata.store.Store
one.partition()                                   # its calls raise UnreachableError
one.lose_next_reply()                             # its next commit happens, and no answer comes
one.lose_next_reply(for_good=True)                # ... and none to whatever it asks, until `heal`
older = server.save(); ...; server.restore(older) # as from a snapshot
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple, Self

import trio

from sheepfs.core.errors import UnreachableError, UsageError
from sheepfs.core.kv import KeyValue, Put, Transaction
from sheepfs.core.seen import EtcdMemory, LastWrite
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.metadata.history import (
    LAST_WRITE,
    History,
    RevisionGuard,
    WentBackError,
    fencing_of,
    is_counted,
)
from sheepfs.metadata.outcomes import AnswerLostError, Outcomes
from sheepfs.metadata.store import (
    PATIENCE_S,
    Hints,
    LeaseGoneError,
    Reading,
    Revision,
    hint_channel,
)

MAX_OPERATIONS = 62 * 64 + 1  # Nested: see sheepfs.metadata.etcd_transaction.
FIRST_LEASE = 0x7000
KEPT_REVISIONS = 500


class Saved(NamedTuple):
    """What a snapshot has: the leases, too, which begin anew when it is restored."""

    revision: int
    keys: dict[str, KeyValue]
    leases: dict[int, int]
    last_write: LastWrite = LastWrite()


class FakeServer:
    """Keys, revisions and leases, shared by all clients."""

    def __init__(self) -> None:
        self.revision = 1
        self.last_write = LastWrite()
        """Stands for the key `LAST_WRITE`, whose earlier revisions count as compacted."""
        self.keys: dict[str, KeyValue] = {}
        self.history: dict[int, Revision] = {}
        self.members = [EtcdMember("host1", ("10.0.0.1",), True)]
        self._leases: dict[int, tuple[int, float]] = {}
        self._clock: trio.abc.Clock | None = None
        self._ids = count(FIRST_LEASE)
        self._listeners: list[Callable[[Iterable[str]], None]] = []

    def client(self) -> FakeEtcd:
        """Return another client of this server."""
        return FakeEtcd(self)

    def commit(self, txn: Transaction) -> int | None:
        self.expire()
        touched = [change.key for change in txn.changes]
        if len(set(touched)) < len(touched):
            raise UsageError("etcd refuses the request: duplicate key given in txn request")
        if max(len(touched), len(txn.conditions)) > MAX_OPERATIONS:
            raise UsageError("etcd refuses the request: too many operations in txn request")
        for condition in txn.conditions:
            found = self.keys.get(condition.key)
            if (found.mod_revision if found else 0) != condition.mod_revision:
                return None
        for change in txn.changes:
            if isinstance(change, Put) and change.lease and change.lease not in self._leases:
                raise LeaseGoneError("etcd: requested lease not found")
        changes = [c for c in txn.changes if isinstance(c, Put) or c.key in self.keys]
        self.revision += bool(changes)
        for change in changes:
            old = self.keys.pop(change.key, None)
            if isinstance(change, Put):
                created = old.create_revision if old else self.revision
                self.keys[change.key] = KeyValue(
                    change.key, bytes(change.value), created, self.revision, change.lease
                )
        if changes and is_counted(txn):
            self.last_write = LastWrite(self.last_write.number + 1, self.revision)
            self._notify([LAST_WRITE])
        if changes:
            self._record([change.key for change in changes])
        return self.revision

    def grant(self, ttl_s: int) -> int:
        lease = next(self._ids)
        self._leases[lease] = (ttl_s, self._now() + ttl_s)
        self._notify()  # who sleeps until the next lease ends has to look again
        return lease

    def keep_alive(self, lease: int) -> bool:
        self.expire()
        if lease not in self._leases:
            return False
        ttl_s, _ = self._leases[lease]
        self._leases[lease] = (ttl_s, self._now() + ttl_s)
        return True

    def revoke(self, lease: int) -> None:
        """End a lease now; a test may call it behind its holder's back."""
        if self._leases.pop(lease, None) is None:
            return
        gone = [key for key, kv in self.keys.items() if kv.lease == lease]
        for key in gone:
            del self.keys[key]
        if gone:
            self.revision += 1
            self._record(gone)

    def expire(self) -> None:
        """End the leases whose time is over."""
        now = self._now()
        for lease, (_, end) in list(self._leases.items()):
            if end <= now:
                self.revoke(lease)

    def next_expiry(self) -> float:
        """When the next lease ends, by trio's clock."""
        return min((end for _, end in self._leases.values()), default=float("inf"))

    def save(self) -> Saved:
        """Take a snapshot."""
        self.expire()
        leases = {lease: ttl_s for lease, (ttl_s, _) in self._leases.items()}
        return Saved(self.revision, dict(self.keys), leases, self.last_write)

    def restore(self, saved: Saved, bump: int = 0, *, is_hidden: bool = False) -> None:
        """Go back to a snapshot, `bump` revisions later than it (`--bump-revision`).

        `is_hidden`: the lost writes were not counted, like those of older versions.
        """
        if not is_hidden:
            self.last_write = saved.last_write
        now = self._now()
        self.revision = saved.revision + bump
        self.history.clear()
        former, self.keys = self.keys, dict(saved.keys)
        self._leases = {lease: (ttl_s, now + ttl_s) for lease, ttl_s in saved.leases.items()}
        self._notify([*former, *saved.keys])

    def listen(self, listener: Callable[[Iterable[str]], None]) -> Callable[[], None]:
        """Call `listener` with the keys of each change; returns what ends that."""
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    def _now(self) -> float:
        """Each `trio.run` has a clock with a random offset, so leases begin anew in each."""
        now, clock = trio.current_time(), trio.lowlevel.current_clock()
        if clock is not self._clock:
            self._clock = clock
            self._leases = {lease: (ttl, now + ttl) for lease, (ttl, _) in self._leases.items()}
        return now

    def _record(self, keys: Sequence[str]) -> None:
        put = [self.keys[key] for key in keys if key in self.keys]
        deleted = [key for key in keys if key not in self.keys]
        self.history[self.revision] = Revision(self.revision, put, deleted)
        self.history.pop(self.revision - KEPT_REVISIONS, None)
        self._notify(keys)

    def _notify(self, keys: Iterable[str] = ()) -> None:
        for listener in list(self._listeners):
            listener(keys)


class FakeEtcd:
    """A client of a `FakeServer` (of its own, unless one is given)."""

    def __init__(self, server: FakeServer | None = None, deadline_s: float = 5.0) -> None:
        self.server = server or FakeServer()
        self.deadline_s = deadline_s
        self.endpoints = "10.0.0.1:2379"
        self.identity: Path | None = None
        self.calls = 0
        """Calls made so far, for tests that count round trips."""
        self._history = History()
        self._guard = RevisionGuard("etcd (fake)", self._history)
        self._fencing = ""
        self._is_partitioned = False
        self._is_silent = False
        self._is_watching = True
        self._loses_reply = False
        self._fails_commit = False
        self._vanishes = False
        self._outcomes = Outcomes(self, self._send)
        self._healed: list[Callable[[], None]] = []

    def partition(self, silent: bool = False) -> None:
        """Cut this client off: calls are refused, or (`silent`) fail at the deadline only."""
        self._is_partitioned, self._is_silent = True, silent

    def heal(self) -> None:
        """End the partition; its watches give a hint."""
        self._is_partitioned = False
        self.watch_again()

    def lose_watches(self) -> None:
        """Let watches miss what happens, as after a compaction, until `watch_again`."""
        self._is_watching = False

    def watch_again(self) -> None:
        """Make the watches anew; each gives a hint."""
        self._is_watching = True
        for hint in list(self._healed):
            hint()

    def lose_next_reply(self, *, for_good: bool = False) -> None:
        """Let no answer come to the next transaction, which happens; `for_good`: and to no call."""
        self._loses_reply, self._vanishes = True, for_good

    def fail_next_commit(self, *, for_good: bool = False) -> None:
        """Let the next transaction get lost, as if it was sent; `for_good`: and all other calls."""
        self._fails_commit, self._vanishes = True, for_good

    def trust(self, key: str) -> None:
        self._fencing = key

    def stay_on(self, timeline: str) -> None:
        self._history.timeline = timeline

    def memory(self) -> EtcdMemory:
        known = self._guard.known
        return EtcdMemory(known.base, known.last_write, self._guard.went_back)

    async def last_write(self, revision: int = 0) -> LastWrite | None:
        await self._call()
        return None if revision else self.server.last_write

    async def get(self, key: str) -> KeyValue | None:
        await self._call()
        return self.server.keys.get(key)

    async def list(self, prefix: str) -> tuple[list[KeyValue], int]:
        await self._call()
        found = [kv for key, kv in self.server.keys.items() if key.startswith(prefix)]
        found.sort(key=lambda kv: kv.key.encode(errors="surrogateescape"))
        return found, self.server.revision

    async def read(
        self,
        keys: Sequence[str],
        prefixes: Sequence[str],
        after: int,
        known: KeyValue | None = None,
    ) -> Reading:
        await self._call()
        there = self.server.keys
        below = tuple(prefixes)
        every = [kv for key, kv in there.items() if key.startswith(below)] if below else []
        changed = [kv for kv in every if kv.mod_revision > after]
        found = [there[key] for key in keys if key in there]
        if known and known.key in there and there[known.key].mod_revision == known.mod_revision:
            found[found.index(there[known.key])] = known
        return Reading(found, changed, self.server.revision, len(every))

    async def replay(self, first: int, last: int) -> Sequence[Revision]:
        await self._call()
        history = self.server.history
        return [history[number] for number in range(first, last + 1) if number in history]

    async def commit(self, txn: Transaction, patience_s: float = PATIENCE_S) -> int | None:
        return await self._outcomes.commit(txn, patience_s)

    async def _send(self, txn: Transaction) -> int | None:
        await self._call()
        is_lost = self._fails_commit or self._loses_reply
        revision = None if self._fails_commit else self.server.commit(txn)
        if is_lost:
            self._fails_commit = self._loses_reply = False
            if self._vanishes:
                self.partition()
            raise AnswerLostError("etcd (fake) took a change and did not answer")
        self._guard.note(self.server.revision, self._guard.known)
        self._follow_writes()
        return revision

    async def grant(self, ttl_s: int) -> int:
        await self._call()
        return self.server.grant(ttl_s)

    async def keep_alive(self, lease: int) -> bool:
        await self._call()
        return self.server.keep_alive(lease)

    async def revoke(self, lease: int) -> None:
        await self._call()
        self.server.revoke(lease)

    async def members(self) -> Sequence[EtcdMember]:
        """See Etcd."""
        await self._call()
        return self.server.members

    def watch(self, *prefixes: str, poll_s: float = 5.0) -> AbstractAsyncContextManager[Hints]:
        return hint_channel(poll_s, lambda hint: self._watch(prefixes, hint))

    async def _watch(self, prefixes: tuple[str, ...], hint: Callable[[], None]) -> None:
        changed = trio.Event()
        is_news = False
        awaited = 0.0

        def look(keys: Iterable[str]) -> None:
            nonlocal is_news
            if self.server.next_expiry() < awaited:
                changed.set()
            is_news = is_news or any(key.startswith(prefixes) for key in keys)
            is_blind = self._is_partitioned or not self._is_watching
            if is_news and not is_blind:
                is_news = False
                hint()
                with suppress(WentBackError):
                    self._look()

        hint()
        stop_listening = self.server.listen(look)
        self._healed.append(hint)
        try:
            while True:
                awaited = self.server.next_expiry()
                with trio.move_on_at(awaited):
                    await changed.wait()
                changed = trio.Event()
                self.server.expire()
        finally:
            stop_listening()
            self._healed.remove(hint)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()

    async def _hang(self, seconds: float) -> None:
        await trio.sleep(seconds)

    async def _call(self) -> None:
        self.calls += 1
        await trio.lowlevel.checkpoint()
        if self._is_partitioned:
            if self._is_silent:
                await self._hang(self.deadline_s)
            raise UnreachableError("etcd (fake) does not answer (partitioned)")
        self.server.expire()
        self._look()

    def _look(self) -> None:
        # As the read over a new connection: nothing is changed in a server that went back.
        found = self.server.keys.get(self._fencing)
        fencing = fencing_of([found] if found else [])
        self._guard.check_timeline(fencing, self.server.revision)
        self._guard.look(fencing.base, self.server.revision, self._guard.known)
        self._follow_writes()

    def _follow_writes(self) -> None:
        if (known := self._guard.known).last_write != self.server.last_write:
            self._guard.note_write(self.server.last_write, self.server.revision, known)
