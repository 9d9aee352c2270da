"""Uploads blocks to a pending snapshot. Several services may do so at once, in turns.

Always holds:
- A VDI has one writer. A service that receives blocks holds it for a few seconds at most, so that
  other services can write theirs, and etcd records when the last block arrived.
- An acknowledged block is durable: the next holder finds it, however the previous turn ended.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import trio

from sheepfs.admin.base.client import with_cluster
from sheepfs.admin.platforms.ebs.pending_snapshots import (
    BLOCK,
    DIGEST,
    Pending,
    PendingSnapshots,
    whole_size,
)
from sheepfs.admin.platforms.ebs.records import PENDING, PendingFacts, facts_of
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.errors import (
    HeldElsewhereError,
    NoSpaceError,
    RetryableError,
    UsageError,
    VdiNotFoundError,
)
from sheepfs.core.records import LockRecord
from sheepfs.runtime.callbacks import OperationError, completion, read_bytes
from sheepfs.runtime.tasks import first_error
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)

TURN_S = 5.0
IDLE_S = 0.5
"""Without blocks a turn ends sooner."""
PAUSE_S = 0.1
"""Pause after a turn that ran out of time; waiting services poll more often than this."""
POLL_S = 0.02
WAIT_S = 20.0
"""How long to wait for another holder; a dead host's lock expires after 10 s."""
TABLE_PIECE = 256 << 10
PROGRAM = "sheepfs-ebs"
NOT_FOR_CLIENTS = ("copying", "failed", "removed")
"""States in which clients may not upload blocks."""
COMPLETING = "Another request is completing the snapshot"


class NotPendingError(UsageError):
    """The snapshot accepts no blocks: it is complete, removed, a copy, or was never started."""

    def __init__(self) -> None:
        super().__init__("There is no pending snapshot of this ID")


class WriterTurn:
    """The time in which this service holds a pending snapshot.

    Attributes:
        pending: what is known of it.
        volume: its VDI, which is attached.
        is_over: new requests must wait for the next turn.
    """

    pending: Pending
    volume: Volume

    def __init__(self) -> None:
        self.users = 0
        self.used_at = trio.current_time()
        self.is_over = False
        self.failed: BaseException | None = None
        self.ready, self.ended = trio.Event(), trio.Event()
        self._left = trio.lowlevel.ParkingLot()
        self._is_claimed = False

    def leave(self) -> None:
        """One user less."""
        self.users -= 1
        self.used_at = trio.current_time()
        self._left.unpark_all()

    async def until_left(self, users: int) -> None:
        """Wait until at most `users` users remain."""
        while self.users > users:
            await self._left.park()

    async def put(self, index: int, data: bytes, digest: bytes) -> None:
        """Store a block. Raises SheepError.

        Durability: it is durable, and counted, on return.
        """
        place = self.pending.facts.size + index * DIGEST
        try:
            await completion(partial(self.volume.write, index * BLOCK, data))
            # Digest after data, so that a crash never leaves a half-written block counted.
            await completion(partial(self.volume.write, place, digest))
            await completion(self.volume.flush)
        except OperationError as error:
            self.is_over = True
            if error.errno == errno.ENOSPC:
                raise NoSpaceError("The cluster has no room for the block") from error
            raise RetryableError(f"The block could not be written now: {error}") from error

    async def alone(self) -> None:
        """Admit no more users, and wait for the others to leave. Raises RetryableError."""
        if self._is_claimed:
            raise RetryableError(COMPLETING)
        self._is_claimed = self.is_over = True
        await self.until_left(1)

    async def count(self) -> tuple[int, bytes]:
        """Return how many blocks there are, and the SHA-256 of all their digests in order."""
        count, total = 0, hashlib.sha256()
        place, end = self.pending.facts.size, whole_size(self.pending.facts.size)
        while (data_at := await self.volume.seek_data(place)) is not None and data_at < end:
            piece = await read_bytes(self.volume, data_at, min(TABLE_PIECE, end - data_at))
            digests = await trio.to_thread.run_sync(_without_gaps, piece)
            count += len(digests) // DIGEST
            total.update(digests)
            place = data_at + len(piece)
        return count, total.digest()


def _without_gaps(table: bytes) -> bytes:
    """Return the digests in a piece of the table, skipping the slots of unwritten blocks."""
    digests = (table[place : place + DIGEST] for place in range(0, len(table), DIGEST))
    return b"".join(digest for digest in digests if any(digest))


def _has_died(owner: str) -> bool:
    """Return whether a holder is a service that was killed on this host.

    A false positive loses nothing: the holder acknowledged only durable blocks.
    """
    host, _, rest = owner.partition(":")
    pid, _, program = rest.partition(":")
    return (
        program == PROGRAM
        and host == socket.gethostname()
        and pid.isdecimal()
        and not Path("/proc", pid).exists()
    )


@with_cluster
async def take_from_dead(cluster: Cluster, vdi: int, owner: str) -> None:
    """Take a VDI from a killed service, unless another service took it first.

    Args:
        owner: who had it a moment ago.
    """
    catalog = cluster.catalog
    lock = await catalog.store.get(catalog.keys.lock(vdi))
    if lock is not None:
        owner = LockRecord.decode(lock.value).owner
    if _has_died(owner):
        with suppress(HeldElsewhereError):
            seen = lock.create_revision if lock else 0
            await cluster.attachments.take_from_holder(vdi, seen)


class SnapshotUploads:
    """The pending snapshots that this service holds."""

    def __init__(self, cluster: Cluster, pending: PendingSnapshots) -> None:
        self._cluster = cluster
        self._pending = pending
        self._turns: dict[int, WriterTurn] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Hold them until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def take(self, snapshot: int) -> AbstractAsyncContextManager[WriterTurn]:
        """Join or start this service's turn on a pending snapshot, for the `with` block.

        Raises:
            NotPendingError: there is none of that number.
            HeldElsewhereError: another service did not release it in time.
            SheepError: it cannot be held.
        """
        return self._join(snapshot)

    @asynccontextmanager
    async def _join(self, snapshot: int) -> AsyncIterator[WriterTurn]:
        while (turn := self._turns.get(snapshot)) is not None and turn.is_over:
            await turn.ended.wait()
        if turn is None:
            assert self._nursery is not None, "run() first"
            turn = self._turns[snapshot] = WriterTurn()
            self._nursery.start_soon(self._hold, snapshot, turn)
        turn.users += 1
        try:
            await turn.ready.wait()
            if turn.failed is not None:
                raise turn.failed
            yield turn
        finally:
            turn.leave()

    async def complete(self, snapshot: int, verify: Callable[[int, bytes], None]) -> None:
        """Turn a pending snapshot into a real one. Does nothing if none is pending.

        Args:
            verify: gets the result of `WriterTurn.count`. If it raises, the upload stays open.

        Raises: SheepError.
        """
        pending = await self._pending.find(snapshot)
        if pending is not None and pending.facts.state != "sealed":
            try:
                async with self._join(snapshot) as turn:
                    await turn.alone()
                    verify(*await turn.count())
                    pending = await self._pending.seal(turn.pending)
            except NotPendingError:
                return  # It is complete by now, or removed.
            await turn.ended.wait()
        if pending is not None:
            await self._pending.finish(pending)

    async def _hold(self, snapshot: int, turn: WriterTurn) -> None:
        try:
            found = await self._pending.find(snapshot)
            if found is None or found.facts.state in NOT_FOR_CLIENTS:
                raise NotPendingError()
            async with self._cluster.opened(found.record.id) as volume:
                assert isinstance(volume, Volume)
                await self._attach(volume)
                # Check again, now that nobody else can seal or remove it.
                facts = facts_of(volume.record.attributes, PendingFacts, PENDING)
                if facts is None or facts.state in NOT_FOR_CLIENTS:
                    raise NotPendingError()
                if facts.state == "sealed":
                    raise RetryableError(COMPLETING)
                turn.pending, turn.volume = Pending(found.name, volume.record, facts), volume
                turn.ready.set()
                others_may_wait = await _until_over(turn)
            if others_may_wait:
                await trio.sleep(PAUSE_S)
        except Exception as raised:
            # Even a bug fails only the requests that wait for this turn, not the service.
            turn.failed = first_error(raised)
            if isinstance(turn.failed, VdiNotFoundError):
                # Another service completed it while this one waited.
                turn.failed = NotPendingError()
            if turn.ready.is_set():
                log.warning("a pending snapshot was not closed cleanly", exc_info=raised)
        finally:
            del self._turns[snapshot]
            turn.is_over = True
            turn.ready.set()
            turn.ended.set()

    async def _attach(self, volume: Volume) -> None:
        """Become the holder, as soon as another service lets the VDI go. Raises SheepError."""
        give_up = trio.current_time() + WAIT_S
        while True:
            try:
                await volume.attach()
                return
            except HeldElsewhereError as error:
                if trio.current_time() > give_up:
                    raise
                await take_from_dead(self._cluster, volume.record.id, error.owner)
            await trio.sleep(POLL_S)


async def _until_over(turn: WriterTurn) -> bool:
    """Wait until a turn is over and its users have left; return whether it ran out of time."""
    give_up = trio.current_time() + TURN_S
    while not turn.is_over:
        await trio.sleep(POLL_S)
        now = trio.current_time()
        if now > give_up or (not turn.users and now > turn.used_at + IDLE_S):
            turn.is_over = True
    await turn.until_left(0)
    return trio.current_time() > give_up
