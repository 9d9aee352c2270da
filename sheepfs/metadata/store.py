"""The metadata store's interface, and the keeper of a lease.

`sheepfs.metadata.etcd.Etcd` and the fake of the tests implement `Store` and pass the same tests
(tests/unit/sheepfs/metadata/test_etcd_conformance.py).

Always holds:
- Watches only hint (I9): a decision is a transaction, and every hint means "list again".
- A lease that cannot be renewed is not yet lost: only the store says that it is gone (I10).
- A store that forgot what it had answered (restored from older data) counts as unreachable.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Protocol

import trio

from sheepfs.core.errors import (
    ErrorCode,
    OutcomeUnknownError,
    RetryableError,
    UnreachableError,
    UsageError,
)
from sheepfs.core.kv import KeyValue, Transaction
from sheepfs.core.seen import EtcdMemory, LastWrite
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.monitoring.logs import Complaint
from sheepfs.runtime.tasks import plain_errors, sleep_about

log = logging.getLogger(__name__)

Hints = trio.MemoryReceiveChannel[None]
"""`await hints.receive()` or `async for _ in hints`: something may have changed, list again."""

RETRY_S = 1.0
"""Pause between attempts while the store does not answer."""
PATIENCE_S = 30.0
NO_ANSWER = (UnreachableError, OutcomeUnknownError)
"""Safe to catch for callers that reread all state, whatever their last transaction's outcome."""
MAKE_ROOM = "`sheepctl metadata compact` makes room"


class StoreFullError(UnreachableError):
    """The store is at its quota, and takes no changes and no new leases; nothing was changed.

    Routine work treats this as an unreachable store, and goes on once there is room.
    """

    code = ErrorCode.NO_SPACE
    errno = errno.ENOSPC


class LeaseGoneError(RetryableError):
    """A transaction needed a lease that has ended; nothing was changed."""


class Reading(NamedTuple):
    """The result of `Store.read`.

    Attributes:
        found: those of the keys that are there.
        changed: what has changed and is there, in any order.
        revision: of the snapshot.
        total: keys below the prefixes, changed or not.
    """

    found: list[KeyValue]
    changed: list[KeyValue]
    revision: int
    total: int


class Revision(NamedTuple):
    """All that one transaction, or the end of one lease, has changed."""

    number: int
    put: list[KeyValue]
    deleted: list[str]


class Store(Protocol):
    """Keys with revisions, transactions, leases and watches; all errors are SheepError.

    Every method but `watch` raises UnreachableError within the deadline when the store does not
    answer (`commit` may take longer). From the detection of a rollback until the store is vouched
    for, the error is `sheepfs.metadata.history.WentBackError`, and watches only poll.
    """

    identity: Path | None
    """The directory of the certificate that this client acts with, if it has one."""

    def trust(self, key: str) -> None:
        """Name the record of `fencing` that vouches for a store that went back.

        To be called before anything else. Without it such a store is never used again.
        """
        ...

    def stay_on(self, timeline: str) -> None:
        """Refuse a store on another timeline, unless that has all that this client has seen.

        This is for programs that keep maps or tokens in memory.
        """
        ...

    def memory(self) -> EtcdMemory:
        """Return the last write that this client has seen, and whether it refuses the store."""
        ...

    async def last_write(self, revision: int = 0) -> LastWrite | None:
        """Read the last counted transaction (`history.py`) as of a revision; 0: as of now.

        Returns None if the store does not have that revision, or does not tell this program.
        """
        ...

    async def get(self, key: str) -> KeyValue | None:
        """Read one key, linearizably; None when it is not there."""
        ...

    async def list(self, prefix: str) -> tuple[list[KeyValue], int]:
        """Read all keys that start with `prefix`, by key, and the revision of this snapshot."""
        ...

    async def read(
        self,
        keys: Sequence[str],
        prefixes: Sequence[str],
        after: int,
        known: KeyValue | None = None,
    ) -> Reading:
        """Read some keys, and all below prefixes that changed after a revision, in one snapshot.

        Args:
            known: one of `keys` as it was read before. It is sent only if it has changed since.
        """
        ...

    async def replay(self, first: int, last: int) -> Sequence[Revision]:
        """Read the past revisions `first` to `last` of the whole store, in order.

        Any may be missing: they are compacted, too large, or this client may not read all keys.
        """
        ...

    async def commit(self, txn: Transaction, patience_s: float = PATIENCE_S) -> int | None:
        """Do a transaction, once or not at all (`sheepfs.metadata.outcomes`).

        Args:
            patience_s: How long to keep trying to learn the outcome if the reply is lost.

        Returns:
            The revision in which it happened, or None when a condition did not hold.

        Raises:
            UnreachableError: the store does not answer. Nothing was changed, and nothing will be.
                Also its subclass StoreFullError.
            OutcomeUnknownError: it does not answer any more. The transaction **may have happened,
                or may yet happen**. Callers that reread everything before deciding can catch
                `NO_ANSWER`; all others must not assume an outcome.
            LeaseGoneError: a lease that a `Put` names has ended; nothing was changed.
            UsageError: the store refuses the transaction as such (a key put twice, too large).

        Cancellation: it may have happened, or may yet happen.
        """
        ...

    async def grant(self, ttl_s: int) -> int:
        """Make a lease that ends `ttl_s` seconds after its last renewal; return its id."""
        ...

    async def keep_alive(self, lease: int) -> bool:
        """Renew a lease; False: it has ended, and its keys are gone for good."""
        ...

    async def revoke(self, lease: int) -> None:
        """End a lease and remove its keys; no error if it has ended already."""
        ...

    async def members(self) -> Sequence[EtcdMember]:
        """Return the store's members, with their alarms and what they use."""
        ...

    def watch(self, *prefixes: str, poll_s: float = 5.0) -> AbstractAsyncContextManager[Hints]:
        """Return hints about changes below any of `prefixes`.

        Hints are coalesced: any number of changes before `receive` is one hint. One comes at the
        start, after each reconnect, and every `poll_s` seconds whatever happens. It never ends
        by itself.
        """
        ...

    async def aclose(self) -> None:
        """Close the store; calls in flight raise UnreachableError. Idempotent."""
        ...


class Endpoint(NamedTuple):
    """An address of etcd; `is_secure`: it speaks TLS there."""

    host: str
    port: int
    is_secure: bool = False


def parse_endpoints(text: str) -> list[Endpoint]:
    """Split "HOST:PORT[,https://HOST:PORT]" ("[::1]:2379" for IPv6). Raises UsageError."""
    endpoints = []
    for part in text.split(","):
        is_secure = part.strip().startswith("https://")
        host, colon, port = part.strip().removeprefix("https://").rpartition(":")
        if not colon or not host or not (port.isascii() and port.isdigit()) or int(port) > 65535:
            raise UsageError(f"etcd address {part.strip()!r}: use HOST:PORT[,HOST:PORT]")
        endpoints.append(Endpoint(host, int(port), is_secure))
    return endpoints


@asynccontextmanager
async def hint_channel(
    poll_s: float, feed: Callable[[Callable[[], None]], Awaitable[None]]
) -> AsyncIterator[Hints]:
    """Run `feed(hint)` beside the block; yield the coalesced hints, and one every `poll_s`."""
    sender, hints = trio.open_memory_channel[None](1)

    def hint() -> None:
        # One is waiting already, the reader closed its end, or the watch is over.
        with suppress(trio.WouldBlock, trio.BrokenResourceError, trio.ClosedResourceError):
            sender.send_nowait(None)

    async def poll() -> None:
        while True:
            hint()
            await sleep_about(poll_s)

    failure: Exception | None = None
    async with trio.open_nursery() as nursery, sender, hints:
        nursery.start_soon(poll)
        nursery.start_soon(feed, hint)
        try:
            yield hints
        except Exception as error:  # of the caller's block: it must not come out as a group
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


class LeaseKeeper:
    """One lease, renewed every `renew_s` until it is revoked or gone.

    `async with trio.open_nursery() as n: await n.start(keeper.run)` has a lease on return. When
    the lease is gone, `lost` is set and `run` returns: the owner decides what that means (I10)
    and starts another keeper if it wants to go on.
    """

    def __init__(self, store: Store, ttl_s: int = 10, lease: int = 0, renew_s: float = 0) -> None:
        """`lease`: an existing one, or 0 to request one. `renew_s`: 0 is a third of `ttl_s`."""
        self.lost = trio.Event()
        """Set once the store said that the lease has ended, or `revoke` ended it."""
        self.while_certain = trio.CancelScope()
        """For work that must not outlast the lease: cancelled when `is_certain` ends."""
        self.ttl_s = ttl_s
        self._renew_s = renew_s or ttl_s / 3
        self.on_renewal: Callable[[], None] = lambda: None
        self._store = store
        self._lease = lease
        self._renewed = 0.0
        self._complaint = Complaint()
        self._resting = trio.CancelScope()

    @property
    def lease(self) -> int:
        """Id of the lease; 0 before `run` has granted it."""
        return self._lease

    @property
    def is_certain(self) -> bool:
        """Whether the lease cannot have ended yet, by this machine's monotonic clock.

        Counted from the moment the last answered renewal was *sent*: the store counts from later.
        """
        return (
            self._lease != 0
            and not self.lost.is_set()
            and trio.current_time() < self._renewed + self.ttl_s
        )

    async def confirm(self) -> bool:
        """Return whether the lease is alive, asking the store if it may have expired.

        Otherwise, until the next renewal, only a failed transaction would reveal an expiry.

        Raises:
            UnreachableError: the store does not answer.
        """
        if not self.is_certain and not self.lost.is_set():
            sent = trio.current_time()
            if await self._store.keep_alive(self._lease):
                self._renewed = sent
                self.while_certain.deadline = sent + self.ttl_s
            else:
                self.lost.set()
        return not self.lost.is_set()

    async def run(self, *, task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED) -> None:
        """Grant the lease (trying until the store answers), report its id, keep it alive."""
        wait_s = 0.0
        while not self._lease:
            if self.lost.is_set():
                return
            try:
                await self._grant()
            except UnreachableError as error:
                await trio.sleep(self._note_failure(error))
            else:
                wait_s = self._renew_s
        task_status.started(self._lease)
        with plain_errors():
            async with trio.open_nursery() as nursery:
                while not self.lost.is_set():
                    with trio.move_on_after(wait_s) as self._resting:
                        await self.lost.wait()
                        break
                    # Beside one that hangs: a call sent during etcd's election may outlast a lease.
                    nursery.start_soon(self._renew)
                    wait_s = self._renew_s
                self.while_certain.cancel()
                nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def held(self) -> AsyncIterator[int]:
        """Grant the lease, and keep it alive during the block. Raises UnreachableError."""
        await self._grant()
        with plain_errors():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.run)
                yield self._lease
                nursery.cancel_scope.cancel()

    async def _grant(self) -> None:
        sent = trio.current_time()
        self._lease = await self._store.grant(self.ttl_s)
        self._note_renewal(sent)

    async def _renew(self) -> None:
        sent = trio.current_time()
        try:
            is_alive = await self._store.keep_alive(self._lease)
        except UnreachableError as error:
            retry = trio.current_time() + self._note_failure(error)
            self._resting.deadline = min(self._resting.deadline, retry)
            return
        if is_alive:
            self._note_renewal(sent)
        elif not self.lost.is_set():
            log.warning("lease %x has ended: it was not renewed in time, or revoked", self._lease)
            self.lost.set()

    def _note_renewal(self, sent: float) -> None:
        self._renewed = max(self._renewed, sent)
        self.while_certain.deadline = self._renewed + self.ttl_s
        self._complaint.end()
        self.on_renewal()

    def _note_failure(self, error: UnreachableError) -> float:
        """Log it; return the seconds until the next try."""
        if self._complaint.due():
            log.warning("lease not renewed, retrying: %s", error)
        return min(RETRY_S, self._renew_s)

    async def revoke(self) -> None:
        """End the lease now and stop renewing it (clean stop).

        Raises:
            UnreachableError: the store does not answer; the lease ends by itself after `ttl_s`.
        """
        self.lost.set()
        if self._lease:
            await self._store.revoke(self._lease)


def leased(store: Store, ttl_s: int = 10) -> AbstractAsyncContextManager[int]:
    """Hold a lease during the block; its keys are gone at most `ttl_s` afterwards.

    For work in progress: the lease ends whatever happens to the worker or the store.

    Raises:
        UnreachableError: the store does not answer.
    """
    return LeaseKeeper(store, ttl_s).held()
