"""What mounts tell and ask each other about open disks, through etcd.

Always holds:
- A disk that is open for writing here, or locked against writers, has an `OpenerRecord` on this
  mount's lease. It is put again when the lease was lost, and by the mount's next process.
- Adding one touches the VDI's record. An attach, a rollback or a deletion depends on that record,
  so it sees every opener that was there before it.
- A snapshot that is open here, or a disk that is only read, has such a record under a reader's
  key. That forbids nothing but freeing it (`sheepfs.metadata.open_files`).
- Without etcd, opening and locking go on after `ANNOUNCE_S` (I10); the record follows.
- Readers do not wait while etcd holds up any record of this mount. So a program that opens many
  snapshots in turn does not wait `ANNOUNCE_S` for each.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from sheepfs.cluster.holder_requests import (
    FLUSH,
    HAND_OVER,
    NoAnswerError,
    ask_holder,
    ask_to_release,
    ignore_progress,
)
from sheepfs.cluster.open_volumes import OpenVolumes
from sheepfs.cluster.reservations import Reservations, has_handover
from sheepfs.core.backend import Sharing
from sheepfs.core.errors import (
    OutcomeUnknownError,
    RetryableError,
    SheepError,
    UnreachableError,
    VdiNotFoundError,
)
from sheepfs.core.records import OpenerRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.store import NO_ANSWER, RETRY_S, LeaseGoneError
from sheepfs.metadata.transactions import Draft
from sheepfs.volume.frozen import FrozenVolume
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)

ANNOUNCE_S = 5.0
BRIEF_READER_S = 0.5
"""A disk's reader is announced only after this time. Tools read the first bytes of disks all the
time, and QEMU opens a disk for reading before it locks it."""
RESTORE_S = 1.0
HANDOVER_S = 30.0
"""How long a request waits for the holder, before the write asks again."""
OFFER_S = 5.0
"""How long a disk that was handed over waits for the other host to attach it."""
OFFER_POLL_S = 0.05


@dataclass
class _Update:
    """An opener's record on its way to etcd."""

    deadline: float
    is_stale: bool = True
    concerns_writers: bool = False
    """It adds or withdraws a record that is more than a reader's."""
    done: trio.Event = field(default_factory=trio.Event)
    tried: trio.Event = field(default_factory=trio.Event)
    """Set when it is done, or when etcd has refused it or was away."""

    @property
    def is_held_up(self) -> bool:
        """Whether etcd has refused it, or has not answered in time."""
        return self.tried.is_set() or trio.current_time() >= self.deadline


@dataclass
class _Readers:
    """The files through which programs read one disk or snapshot."""

    count: int = 0
    is_announced: bool = False


class HostSharing(Sharing):
    """`Sharing` for one mount of a cluster; `owner` names it."""

    def __init__(
        self, catalog: Catalog, volumes: OpenVolumes, owner: str, nursery: trio.Nursery
    ) -> None:
        super().__init__()
        self._catalog = catalog
        self._volumes = volumes
        self._attachments = volumes.attachments
        self._owner = owner
        self._nursery = nursery
        self._wanted: dict[int, OpenerRecord] = {}
        self._readers: dict[int, _Readers] = {}
        self._updates: dict[int, _Update] = {}
        self._stored: set[int] = set()
        """The items for which etcd has, or may yet get, a record of this mount."""
        self._reservations = Reservations(catalog, volumes, owner, nursery, self._keep)
        self._attachments.on_lost = lambda vdi: self.on_lost(vdi)
        self._attachments.on_lease_lost = self._announce_again

    async def revalidate(self, vdi: int) -> None:
        """See `Sharing`."""
        volume = self._volumes.get(vdi)
        if isinstance(volume, Volume):
            await volume.revalidate()

    def note_attach_wait(self, vdi: int, why: str) -> None:
        """See `Sharing`."""
        self._volumes.note_attach_wait(vdi, why)

    async def flush_sibling(self, vdi: int, are_siblings: Callable[[str, str], bool]) -> None:
        """See `Sharing`."""
        # Not the owner of the lock: a holder that has lost its lease goes on writing (I10).
        holder = await self._catalog.claims.last_owner(vdi)
        if not are_siblings(self._owner, holder):
            return

        async def has_let_go() -> bool:
            if await self._catalog.claims.last_owner(vdi) != holder:
                return True
            with suppress(VdiNotFoundError):  # A disk in the trash may still be written.
                return await self._attachments.is_free(vdi)
            return False

        while not await has_let_go():
            try:
                lease = (await self._attachments.lease()).lease
                await ask_holder(self._catalog, vdi, FLUSH, {}, lease, ignore_progress, has_let_go)
                return
            except UnreachableError:
                raise
            except RetryableError as error:
                log.info("flush of disk %d by %s: %s", vdi, holder, error)

    # -- openers ----------------------------------------------------------------------------

    def announce(self, vdi: int, *, writable: bool, denies_writers: bool) -> None:
        """See `Sharing`."""
        before = self._wanted.pop(vdi, None)
        if writable or denies_writers:
            self._wanted[vdi] = OpenerRecord(self._owner, writable, denies_writers)
        if before != self._wanted.get(vdi):
            self._update(vdi, concerns_writers=True)

    def add_reader(self, item: int) -> None:
        """See `Sharing`."""
        readers = self._readers.setdefault(item, _Readers())
        readers.count += 1
        if isinstance(self._volumes.get(item), FrozenVolume):
            self._announce_readers(item)
        elif readers.count == 1:
            self._nursery.start_soon(self._announce_unless_brief, item, readers)

    async def _announce_unless_brief(self, item: int, readers: _Readers) -> None:
        await trio.sleep(BRIEF_READER_S)
        if readers.count:
            self._announce_readers(item)

    def _announce_readers(self, item: int) -> None:
        before = self._record_for(item)
        self._readers[item].is_announced = True
        if before is None:
            self._update(item)

    def remove_reader(self, item: int) -> None:
        """See `Sharing`."""
        before = self._record_for(item)
        self._readers[item].count -= 1
        if not self._readers[item].count:
            del self._readers[item]
        if before != self._record_for(item):
            self._update(item)

    def _record_for(self, item: int) -> OpenerRecord | None:
        """Return what etcd should say about this mount's use of a disk or snapshot."""
        if item in self._wanted:
            return self._wanted[item]
        is_read = item in self._readers and self._readers[item].is_announced
        return OpenerRecord(self._owner) if is_read else None

    async def wait_announced(self, vdi: int) -> None:
        """See `Sharing`."""
        if (update := self._updates.get(vdi)) is None:
            return
        with trio.move_on_at(update.deadline):
            if update.concerns_writers:
                await update.done.wait()
            elif not any(each.is_held_up for each in self._updates.values()):
                await update.tried.wait()

    async def denies_writers(self, vdi: int) -> bool:
        """See `Sharing`."""
        return bool(await self._catalog.claims.locked_against_writers(vdi))

    async def restored(self) -> None:
        """See `Sharing`."""
        done = trio.Event()

        async def withdraw() -> None:
            while True:
                with suppress(SheepError):
                    await self._withdraw_stale()
                    return done.set()
                await trio.sleep(RETRY_S)

        self._nursery.start_soon(withdraw)
        # The kernel may resend an unlock, after which another host expects to get the disk.
        with trio.move_on_after(RESTORE_S):
            await done.wait()

    async def _withdraw_stale(self) -> None:
        keys = self._catalog.keys
        # Or the previous process's keys would be missing until `BRIEF_READER_S` has passed.
        for read in self._readers:
            self._announce_readers(read)
        await self._attachments.resume_lease()
        for kv in (await self._catalog.store.list(keys.holders))[0]:
            vdi = kv.key.removeprefix(keys.holders).partition("/")[0]
            is_ours = vdi.isdecimal() and kv.key == keys.opener(int(vdi), self._owner)
            if is_ours and OpenerRecord.decode(kv.value) != self._wanted.get(int(vdi)):
                self._stored.add(int(vdi))
                self._update(int(vdi), concerns_writers=True)
                await self.wait_announced(int(vdi))
        for kv in (await self._catalog.store.list(keys.readers))[0]:
            item = kv.key.removeprefix(keys.readers).partition("/")[0]
            if item.isdecimal() and kv.key == keys.reader(int(item), self._owner):
                self._stored.add(int(item))
                self._update(int(item))

    def _announce_again(self) -> None:
        for vdi in filter(self._record_for, {*self._wanted, *self._readers}):
            self._update(vdi, concerns_writers=vdi in self._wanted)

    def _update(self, vdi: int, *, concerns_writers: bool = False) -> None:
        if vdi in self._updates:
            self._updates[vdi].is_stale = True
        else:
            self._updates[vdi] = _Update(trio.current_time() + ANNOUNCE_S)
            self._nursery.start_soon(self._send, vdi)
        if concerns_writers:
            self._updates[vdi].concerns_writers = True

    async def _send(self, vdi: int) -> None:
        update = self._updates[vdi]
        while update.is_stale:
            update.is_stale = False
            opener = self._record_for(vdi)
            if opener is None and not (vdi in self._stored or update.concerns_writers):
                break
            try:
                await self._store(vdi, opener)
            except (LeaseGoneError, *NO_ANSWER) as error:
                log.info("other hosts do not know yet how disk %d is open here: %s", vdi, error)
                update.is_stale = True
                if not isinstance(error, LeaseGoneError):  # The next attempt gets a new lease.
                    update.tried.set()
                await trio.sleep(RETRY_S)
            except SheepError as error:
                log.warning("other hosts are not told how disk %d is open here: %s", vdi, error)
        update.tried.set()
        self._updates.pop(vdi).done.set()

    async def _store(self, vdi: int, opener: OpenerRecord | None) -> None:
        catalog, keys = self._catalog, self._catalog.keys
        only_reads = opener is None or not (opener.writable or opener.denies_writers)
        key, other_key = keys.opener(vdi, self._owner), keys.reader(vdi, self._owner)
        if only_reads:
            key, other_key = other_key, key
        lease = 0 if opener is None else (await self._attachments.lease()).lease

        async def decide(draft: Draft) -> None:
            # Depending on both keeps a request that was delayed from undoing a later one.
            there = await draft.peek([key, other_key])
            for each in (key, other_key):
                draft.unchanged(each, there[each].mod_revision if each in there else 0)
            if there:
                self._stored.add(vdi)
            found = there.get(key)
            if opener is None:
                draft.delete(key)
            elif found and (found.value, found.lease) == (opener.encode(), lease):
                return
            else:
                draft.put(key, opener, lease)
                await self._touch(vdi, draft, only_reads=only_reads)
            draft.delete(other_key)

        try:
            await catalog.records.commit(decide)
        except OutcomeUnknownError:
            self._stored.add(vdi)
            raise
        if opener is None:
            self._stored.discard(vdi)
        else:
            self._stored.add(vdi)
        if only_reads and not self._volumes.holds(vdi):
            await self._attachments.bury(vdi)

    async def _touch(self, item: int, draft: Draft, *, only_reads: bool) -> None:
        """Make a concurrent change that this opener forbids fail, so that it looks again."""
        catalog, disk = self._catalog, item
        if not only_reads:
            with suppress(VdiNotFoundError):
                name, record, revision = await catalog.vdis.find(item)
                draft.unchanged(catalog.keys.vdi(name), revision)
                draft.put(catalog.keys.vdi(name), record)
                return
        elif isinstance(volume := self._volumes.get(item), FrozenVolume):
            # Looked up again, because it passes to another disk if its own is replaced.
            catalog.snapshots.remember(volume.record)
            snapshot = await catalog.snapshots.find(item)
            disk = (snapshot or volume).record.vdi
            if snapshot:
                draft.unchanged(catalog.keys.snapshot(disk, snapshot.tag), snapshot.mod_revision)
        await catalog.open_files.touch(item, disk, draft)

    # -- hand-over --------------------------------------------------------------------------

    def reserve(self, vdi: int, *, is_wanted: bool) -> None:
        """See `Sharing`."""
        self._reservations.want(vdi, is_wanted=is_wanted)

    async def _keep(self, vdi: int) -> None:
        if self.on_free is not None:
            await self.on_free(vdi)

    async def request_handover(self, vdi: int) -> bool:
        """See `Sharing`."""
        if not await has_handover(self._catalog, vdi) or await self.denies_writers(vdi):
            return False
        with trio.move_on_after(HANDOVER_S):
            return await ask_to_release(self._catalog, vdi, HAND_OVER, math.inf)
        # Not a refusal: etcd may be down, or the holder's flush may wait for a node.
        raise NoAnswerError("its holder has not answered the request for a hand-over")

    async def wait_taken(self, vdi: int) -> None:
        """See `Sharing`."""
        with trio.move_on_after(OFFER_S), suppress(SheepError):
            while await self._catalog.claims.last_owner(vdi) == self._owner:  # noqa: ASYNC110
                await trio.sleep(OFFER_POLL_S)
