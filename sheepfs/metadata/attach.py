"""Exclusive attach: one holder per VDI (I6), by a leased lock, a generation and a token.

Always holds:
- The lock key and the record's generation change in one transaction. After that, a lock is ours
  exactly when it carries our generation, whatever revision it got from a commit whose reply was
  lost. Before that, another mount may get the same generation, so only the owner's name identifies
  us.
- `attach` returns only after the storage nodes have fenced every older token.
- The token is the revision of the transaction that attached (plus the base that an import sets), so
  it only grows; taking the lock back after a lost lease keeps it, since nobody else attached in
  between.
- A holder cut off from etcd remains the holder until etcd names another one (I10).
- Whether a VDI without a lock may be taken is decided in claims.py.
Source: docs/internals/etcd.md.
"""

from __future__ import annotations

import dataclasses
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

import trio

from sheepfs.core.counters import COUNTERS
from sheepfs.core.doubt import check_not_doubtful
from sheepfs.core.errors import (
    FencedError,
    HeldElsewhereError,
    ProtocolError,
    SheepError,
    TerminalError,
    UnreachableError,
    VdiNotFoundError,
)
from sheepfs.core.features import FEATURES
from sheepfs.core.file_times import shown_time
from sheepfs.core.geometry import most_bytes_in, pool_of_layer, serial_of
from sheepfs.core.kv import KeyValue
from sheepfs.core.metadata_export import least_layer_gap
from sheepfs.core.records import FencingRecord, HolderRecord, LockRecord, Purpose, VdiRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.quotas import Quotas
from sheepfs.metadata.store import NO_ANSWER, PATIENCE_S, RETRY_S, LeaseGoneError, LeaseKeeper
from sheepfs.metadata.transactions import Backoff, Draft
from sheepfs.metadata.vdi_records import VdiChange
from sheepfs.runtime.journal import Journal

log = logging.getLogger(__name__)

Fence = Callable[[int, int], Awaitable[None]]
"""`await fence(vdi, token)`: every storage node that may serve refuses older tokens, durably."""

DraftMore = Callable[[Draft], Awaitable[None]]
"""Adds to a transaction, or raises; called again after a lost race."""

RELEASE_S = 5.0
LOCK_POLL_S = 0.1


class LockGoneError(LeaseGoneError):
    """Our lock expired with its lease. It is restored soon, unless the VDI was taken over."""


@dataclass(eq=False)
class Attachment:
    """The right to change a VDI, which one holder has at a time."""

    record: VdiRecord
    """As last read or written here."""
    token: int
    """Fencing number: goes with every write."""
    was_clean: bool
    """False: the previous holder did not detach cleanly, so replicas may differ (I2)."""
    owner: str
    purpose: Purpose
    catalog: Catalog = field(repr=False)
    lost: trio.Event = field(default_factory=trio.Event, repr=False)
    """Set, permanently, when somebody else takes over or deletes the VDI."""
    journal: Journal = field(default_factory=Journal, repr=False)
    """State that the holder's next process needs if this one dies."""
    _changing: trio.Lock = field(default_factory=trio.Lock, repr=False)
    """Held during each change: a holder makes one at a time."""
    _is_released: bool = field(default=False, repr=False)
    flush_error: SheepError | None = field(default=None, repr=False, kw_only=True)
    """Why the last flush before the detach failed."""
    is_restored: bool = field(default=False, kw_only=True)
    """No holder has checked the record since a restore of metadata, so it may be outdated."""
    stamp: float = field(default=0.0, kw_only=True)
    """The time of this holder's last change, or 0 (sheepfs.volume.stamping)."""
    assumed_time: float = field(default=0.0, kw_only=True)
    """The latest time that other hosts may have shown while our lock was gone, or 0."""
    quotas: Quotas | None = field(default=None, repr=False, kw_only=True)
    """Limit the VDI's growth; None: nothing does."""

    @property
    def vdi(self) -> int:
        """Id of the VDI."""
        return self.record.id

    @property
    def generation(self) -> int:
        """Number of this attach: high bits of the versions that the holder gives out."""
        return self.record.generation

    async def save(
        self, change: VdiChange, more: DraftMore | None = None, patience_s: float = PATIENCE_S
    ) -> VdiRecord:
        """Change the VDI's record, and `more`, in one transaction.

        Args:
            change: may be called more than once.
            patience_s: see `Store.commit`.

        Raises:
            FencedError: somebody else took it over (`lost` is set).
            RetryableError: our lease has ended and the lock is not back yet, or etcd does not
                answer; nothing was changed.
            OutcomeUnknownError: it may or may not have been changed.
            SheepError: what `more` raised.
        """
        async with self._changing:
            self.record = await self.catalog.records.commit(
                lambda draft: self._draft(draft, change, more), patience_s
            )
            return self.record

    async def commit(
        self, change: VdiChange, more: DraftMore | None = None, patience_s: float = PATIENCE_S
    ) -> VdiRecord:
        """Like `save`, but wait for an expired lock to be restored."""
        await commit_together([RecordChange(self, change, more)], patience_s)
        return self.record

    async def add_next(self, open_layer: int, size: int) -> int:
        """Record a second open layer, for `size` bytes, and return it. Raises like `save`."""

        async def decide(draft: Draft) -> VdiRecord:
            old = self.record
            (new,) = await self.catalog.layers.add(old.id, old.family, old.pool, 1, draft, size)
            return await self._draft(
                draft, lambda record: dataclasses.replace(record, layer=open_layer, next=new), None
            )

        async with self._changing:
            self.record = await self.catalog.records.commit(decide)
            return self.record.next

    async def add_side(self, open_layer: int, pool: int, size: int) -> int:
        """Record a side layer in a pool, for `size` bytes, and return it. Raises like `save`."""
        size = min(size, most_bytes_in(pool))

        async def decide(draft: Draft) -> VdiRecord:
            old = self.record
            (new,) = await self.catalog.layers.add(old.id, old.family, pool, 1, draft, size)
            if old.next:  # One of its two layers is frozen now.
                draft.put(self.catalog.keys.reclaim_family(old.family))
            return await self._draft(
                draft, lambda record: dataclasses.replace(record, layer=new, next=open_layer), None
            )

        async with self._changing:
            self.record = await self.catalog.records.commit(decide)
            return self.record.layer

    async def detach(
        self,
        change: VdiChange,
        clean: bool = True,
        reclaim: bool = False,
        keep: bool = False,
        offer: bool = False,
    ) -> None:
        """Write the record's final change and release the VDI, in one transaction.

        Idempotent; may be retried after a RetryableError.

        Args:
            clean: Everything is flushed, and all replicas agree.
            reclaim: Request a reclaim of the family.
            keep: Keep the lock for the next attach with the same owner and lease.
            offer: Stay the holder without a lock: only a writer takes it, or this mount goes on.

        Raises:
            FencedError: somebody else took it over before (`lost` is set).
            UnreachableError: etcd does not answer.
        """

        async def more(draft: Draft) -> None:
            if not keep:
                draft.delete(self.catalog.keys.lock(self.vdi))
                if clean and not offer:
                    draft.delete(self.catalog.keys.holder(self.vdi))
                else:
                    self.put_holder(self.catalog.claims.client if offer else "", draft)
            if reclaim:
                draft.put(self.catalog.keys.reclaim_family(self.record.family))

        def last(record: VdiRecord) -> VdiRecord:
            # This holder's report still counts for an unclean record, and must not undo a `touch`.
            overruled = 0.0 if clean else max(self.stamp, record.touched_after)
            # A clean record is from an earlier try whose reply was lost.
            modified = record.modified if record.clean else shown_time(record, self.stamp)
            return dataclasses.replace(
                change(record),
                clean=clean,
                modified=modified,
                touched_after=overruled,
                reserved_size=0,
            )

        self._is_released = True
        backoff = Backoff()
        async with self._changing:
            while True:
                draft = Draft(self.catalog.store)
                record = await self._draft(draft, last, more, releases=True)
                if await _commit(self.catalog, draft, is_restart=keep) is not None:
                    self.record = record
                    return
                await backoff.wait()

    async def use(self) -> None:
        """Change the lock's purpose to `USE`: programs now use the VDI.

        Raises:
            HeldElsewhereError: a reader on another host has locked it against writers.
            TerminalError: the VDI is doubtful.
            UnreachableError: etcd does not answer.
        """
        before = self.purpose
        self.purpose = Purpose.USE  # Also if the lock is gone just now: it is put again.

        async def decide(draft: Draft) -> None:
            ours = await self._read_ours(draft)
            if ours is None:
                return
            name, record, lock = ours
            if before is not Purpose.USE:
                check_not_doubtful(name, record)
                await self.catalog.claims.check_writable(name, self.vdi)
            self.put_holder(self.catalog.claims.client, draft)
            if lock is not None:
                self.put_lock(lock.lease, draft)

        async with self._changing:
            try:
                if not self._is_released:
                    await self.catalog.records.commit(decide)
            except (HeldElsewhereError, TerminalError):
                self.purpose = before
                raise

    async def restore_lock(self, lease: LeaseKeeper) -> None:
        """Restore our lock with the same token, or set `lost` if somebody attached meanwhile.

        Call this with a new `lease` after ours expired. Retries while etcd is unreachable.

        Raises:
            LeaseGoneError: the new lease has expired too; retry with the next one.
        """
        was_gone = False

        async def decide(draft: Draft) -> VdiRecord | None:
            nonlocal was_gone
            if lease.lost.is_set():
                raise LeaseGoneError(f"disk {self.vdi}: the new lease has ended, too")
            ours = await self._read_ours(draft)
            if ours is None:
                return None
            _, record, lock = ours
            was_gone = was_gone or lock is None
            if lock is None or lock.lease != lease.lease:
                self.put_lock(lease.lease, draft)
            return record

        async with self._changing:
            while not self.lost.is_set():
                try:
                    record = await self.catalog.records.commit(decide)
                except NO_ANSWER as error:
                    log.info("disk %d: lock not reacquired yet: %s", self.vdi, error)
                    await trio.sleep(RETRY_S)
                    continue
                if record is not None:
                    self.record = record
                    if was_gone:
                        # This must follow the commit. While other hosts see no lock, they show
                        # an even later time than the one that we report.
                        self._pass_assumed_time(record)
                    log.info("disk %d: lock reacquired after the lease expired", self.vdi)
                return

    async def is_locked(self) -> bool:
        """Return whether our lock is still there: fencing may have taken longer than the lease.

        For a VDI without data nothing else would reveal that, as no request reaches a node.
        """
        ours = await self._read_ours(Draft(self.catalog.store))
        return ours is not None and ours[2] is not None

    async def _draft(
        self, draft: Draft, change: VdiChange, more: DraftMore | None, releases: bool = False
    ) -> VdiRecord:
        ours = await self._read_ours(draft)
        if ours is None:
            raise FencedError(f"disk {self.vdi} was taken over by another holder")
        name, record, lock = ours
        if lock is None and not releases:
            raise LockGoneError(f"the lock on disk {name!r} ended with its lease")
        if lock is None and not record.clean:
            self._pass_assumed_time(record)
        changed = change(record)
        draft.put(self.catalog.keys.vdi(name), changed)
        if more is not None:
            await more(draft)
        return changed

    async def _read_ours(self, draft: Draft) -> tuple[str, VdiRecord, KeyValue | None] | None:
        """Read name, record and lock. If no longer ours, set `lost` and return None.

        Attach and forced unlock both change the record, so its revision guards the generation.
        """
        if self.lost.is_set():
            return None
        keys = self.catalog.keys
        try:
            name, record, revision = await self.catalog.vdis.find(self.vdi)
        except VdiNotFoundError as error:
            if await self.catalog.store.get(keys.config) is None:
                # Treat an etcd that lost its data as unreachable (I10).
                raise UnreachableError(
                    "the cluster is not in etcd: was etcd's data lost?"
                ) from error
            self.lost.set()
            return None
        self.catalog.vdis.remember(self.vdi, name)  # A growing file is saved with every flush.
        draft.unchanged(keys.vdi(name), revision)
        lock = await draft.read(keys.lock(self.vdi))
        if record.generation != self.generation or (lock and not self._owns(lock)):
            self.lost.set()
            return None
        return name, record, lock

    def _pass_assumed_time(self, record: VdiRecord) -> None:
        """Give our changes a later time than other hosts have shown while our lock was gone.

        Those hosts assume a change, and show the current time. If our last change had the same
        whole second, a tool such as rsync would take the disk for unchanged.
        """
        # They do so until they see our transaction, which may be in the next second.
        self.assumed_time = time.time() + 1.0
        if self.stamp > record.touched_after:
            self.stamp = max(self.stamp, math.floor(self.assumed_time) + 1.0)

    def _owns(self, lock: KeyValue) -> bool:
        try:
            return LockRecord.decode(lock.value).generation == self.generation
        except ProtocolError:
            return False

    def put_lock(self, lease: int, draft: Draft) -> None:
        """Add our lock to a transaction."""
        lock = LockRecord(self.vdi, self.generation, self.owner, self.token, self.purpose)
        draft.put(self.catalog.keys.lock(self.vdi), lock, lease)

    def put_holder(self, client: str, draft: Draft) -> None:
        """Add the holder record, which outlives the lock, to a transaction."""
        resumes = bool(client) and self.purpose is Purpose.USE and self.journal.file >= 0
        holder = HolderRecord(self.generation, self.owner, client, resumes, FEATURES)
        draft.put(self.catalog.keys.holder(self.vdi), holder)


async def attach(
    catalog: Catalog,
    which: str | int,
    owner: str,
    lease: LeaseKeeper,
    fence: Fence,
    purpose: Purpose = Purpose.USE,
    goes_on: bool = False,
    on_left: Callable[[int], None] = lambda vdi: None,
    journal: Journal | None = None,
    grace_s: float = 0.0,
    prepare: Callable[[Attachment], Awaitable[None]] | None = None,
) -> Attachment:
    """Become the one holder of a VDI.

    A lock with the same owner and lease is reacquired: it is left over from an attach or detach
    whose reply was lost.

    Args:
        which: Name or id of the VDI.
        owner: `host:pid:mountpoint`, for messages.
        fence: Tells every storage node; awaited after the lock is ours and before the return.
        purpose: Only `USE` takes a VDI from a holder that has no lock but may be alive.
        goes_on: Raise FencedError unless this owner was the last holder. It remains the last holder
            on failure or cancellation, since programs still have the VDI open.
        on_left: Called with the VDI if a failure may have left the lock behind. The caller must
            then call `let_go_unused` once etcd answers.
        journal: Of the mount, if a next process can go on with the VDI.
        grace_s: Waited after fencing a holder that has not detached: it may read for that long.
        prepare: Awaited after `fence` if the record is restored. It may fail the attach likewise.

    Cancellation: the lock is released (within a few seconds), as when `fence` fails.

    Raises:
        HeldElsewhereError: another mount holds it, or may; the message names it.
        TerminalError: it is doubtful, and wanted for `USE`.
        VdiNotFoundError: there is no such VDI.
        UnreachableError: etcd does not answer.
        LeaseGoneError: `lease` has ended.
        SheepError: what `fence` raised.
    """
    backoff = Backoff()
    while True:
        if lease.lost.is_set() or not lease.lease:
            raise LeaseGoneError("attaching needs a lease in etcd; it has ended")
        draft = Draft(catalog.store, is_retry=backoff.has_waited)
        # Writes beyond the end must know this. A restart reads it, as a retry would delay all VMs.
        await catalog.quotas.exist(None if goes_on else draft)
        held, fencing = await _take(draft, catalog, which, owner, lease, purpose, goes_on)
        held.journal = journal or held.journal
        held.put_holder(catalog.claims.client, draft)
        async with _given_back_on_failure(held, on_left, keep=goes_on):
            attached = await _commit(catalog, draft, is_restart=goes_on)
            if attached is not None:
                held.token = fencing.token(attached)
                await fence(held.vdi, held.token)
                await trio.sleep(0 if held.was_clean or goes_on else grace_s)
                if held.is_restored and prepare and await held.is_locked():
                    await prepare(held)
                if await held.is_locked() and not lease.lost.is_set():
                    return held
        await backoff.wait()


async def _commit(catalog: Catalog, draft: Draft, *, is_restart: bool) -> int | None:
    """Commit an attach or a detach, as `Store.commit` does.

    A mount that restarts does both for all its disks at once. It stays their holder throughout, so
    repeating either step does no harm.
    """
    if is_restart:
        return await catalog.records.commit_repeatable(draft.transaction)
    return await catalog.store.commit(draft.transaction)


@asynccontextmanager
async def _given_back_on_failure(
    held: Attachment, on_left: Callable[[int], None], *, keep: bool
) -> AsyncIterator[None]:
    """Undo an attach if the block fails or is cancelled. A lock goes with its lease by itself."""
    try:
        yield
    except LeaseGoneError:
        raise
    except BaseException:
        # Also when the commit's outcome is unknown: a lock under a living lease would keep
        # everybody out of a VDI that nobody has attached.
        if not await _give_back(held, keep=keep):
            on_left(held.vdi)
        raise


async def _take(
    draft: Draft,
    catalog: Catalog,
    which: str | int,
    owner: str,
    lease: LeaseKeeper,
    purpose: Purpose,
    goes_on: bool,
) -> tuple[Attachment, FencingRecord]:
    """Draft the transaction that makes this owner the holder. Raises like `attach`."""
    keys = catalog.keys
    name, record, revision = await catalog.vdis.find(which)
    draft.unchanged(keys.vdi(name), revision)
    if goes_on:
        last = await draft.get(keys.holder(record.id), HolderRecord)
        if last is None or (last.generation, last.owner) != (record.generation, owner):
            raise FencedError(f"disk {name!r} was taken over by another holder")
    lock = await draft.read(keys.lock(record.id))
    if lock is None or not _is_left_over(lock, owner, lease):
        await catalog.claims.check(name, record, lock, purpose)
    if purpose is Purpose.USE and not goes_on:
        check_not_doubtful(name, record)
        await catalog.claims.check_writable(name, record.id)
    fencing = await draft.get(keys.fencing, FencingRecord) or FencingRecord()
    generation = COUNTERS["generation"].checked(fencing.generation_after(record.last_generation))
    mine = await catalog.activity.inherited(record)
    mine = dataclasses.replace(mine, generation=generation, clean=False, touched_after=0.0)
    if record.generation < fencing.generation:
        mine = await with_new_layer(draft, catalog, mine)
    # The open layers lie on both sides of the restore until a holder has saved the real size.
    former = serial_of(mine.layer)
    spans_gap = bool(mine.next) and serial_of(mine.next) - former > least_layer_gap(former)
    is_restored = bool(fencing.generation) and spans_gap
    # Restored metadata does not know how the last holder ended.
    was_clean = record.clean and not is_restored
    held = Attachment(
        mine, 0, was_clean, owner, purpose, catalog, is_restored=is_restored, quotas=catalog.quotas
    )
    draft.put(keys.vdi(name), mine)
    held.put_lock(lease.lease, draft)
    return held, fencing


async def with_new_layer(draft: Draft, catalog: Catalog, record: VdiRecord) -> VdiRecord:
    """Give a VDI a new open layer, if its own is from before a restore of metadata.

    A snapshot that the metadata lacks may have frozen that one. Writes there would change the
    snapshot, and meet objects that the VDI's later ones inherit from.
    """
    layer, last = record.next or record.layer, await draft.read(catalog.keys.counter("layer"))
    if last is None or serial_of(layer) + least_layer_gap(serial_of(layer)) > int(last.value):
        return record
    # Of full capacity: the VDI may have grown since.
    pool = pool_of_layer(layer)
    (new,) = await catalog.layers.add(record.id, record.family, pool, 1, draft, most_bytes_in(pool))
    return dataclasses.replace(record, layer=layer, next=new)


def _is_left_over(lock: KeyValue, owner: str, lease: LeaseKeeper) -> bool:
    try:
        return lock.lease == lease.lease and LockRecord.decode(lock.value).owner == owner
    except ProtocolError:
        return False


async def _give_back(held: Attachment, *, keep: bool) -> bool:
    """Undo an attach under which nothing was written, or abort it if still in flight.

    Args:
        keep: as for `Attachment.detach`.

    Returns:
        False: etcd does not answer.
    """
    with trio.move_on_after(RELEASE_S, shield=True):
        try:
            await let_go_unused(
                held.catalog, held.vdi, held.owner, was_clean=held.was_clean, keep=keep
            )
            return True
        except SheepError as error:
            log.info("disk %d is not released yet: %s", held.vdi, error)
    return False


async def let_go_unused(
    catalog: Catalog,
    vdi: int,
    owner: str,
    *,
    is_used: Callable[[], bool] = lambda: False,
    was_clean: bool = False,
    keep: bool = False,
) -> None:
    """Remove any lock left by an unfinished attach or detach. Idempotent.

    An attach that is still in flight will fail: it requires the record's previous revision.

    Args:
        owner: whose lock it is. The generation is not enough: if the attach did not commit, the
            next attach by another mount gets the same one.
        is_used: returns whether the owner has attached the VDI since, or is about to.
        was_clean: nothing was written since the VDI was clean.
        keep: as for `Attachment.detach`.

    Raises:
        SheepError: etcd does not answer, or the outcome is unknown.
    """
    keys = catalog.keys

    async def decide(draft: Draft) -> None:
        try:
            name, record, revision = await catalog.vdis.find(vdi)
        except VdiNotFoundError:
            return
        draft.unchanged(keys.vdi(name), revision)
        last = await draft.get(keys.holder(vdi), HolderRecord)
        if is_used():
            return
        if last is not None and (last.generation, last.owner) == (record.generation, owner):
            record = dataclasses.replace(record, clean=record.clean or was_clean)
            if not keep:
                draft.delete(keys.lock(vdi))
                if record.clean:
                    draft.delete(keys.holder(vdi))
                else:
                    draft.put(keys.holder(vdi), dataclasses.replace(last, client=""))
        draft.put(keys.vdi(name), record)

    await catalog.records.commit(decide)


@dataclass(frozen=True)
class RecordChange:
    """A change of a held VDI's record, and what else belongs to its transaction."""

    held: Attachment
    change: VdiChange
    more: DraftMore | None = None


async def commit_together(changes: list[RecordChange], patience_s: float = PATIENCE_S) -> None:
    """Change the records of different VDIs in one transaction; wait for expired locks.

    Raises: see `Attachment.save`.
    """

    async def decide(draft: Draft) -> list[VdiRecord]:
        return [await one.held._draft(draft, one.change, one.more) for one in changes]

    give_up = trio.current_time() + patience_s
    while True:
        try:
            async with AsyncExitStack() as stack:
                for one in sorted(changes, key=lambda one: one.held.vdi):
                    await stack.enter_async_context(one.held._changing)
                records = await changes[0].held.catalog.records.commit(decide, patience_s)
                for one, record in zip(changes, records, strict=True):
                    one.held.record = record
                return
        except LockGoneError:
            if trio.current_time() > give_up:
                raise
        await trio.sleep(LOCK_POLL_S)
