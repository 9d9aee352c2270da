"""The VDIs that one mount holds: its one lease in etcd, attach, save, detach.

Always holds:
- A held VDI is in the mount's journal from before the attach until everything is flushed. If this
  process dies or hands the mount over, its successor reattaches with the same owner and lease,
  if programs rely on that (`sheepfs.core.holding`).
- Every lock on that lease belongs to a VDI in the journal. A lock left by an unfinished attach or
  detach is removed once etcd answers, since it would never expire while the mount lives.
- A VDI's state at detach is in etcd before this mount opens or attaches it again.
- All VDIs of a mount share one lease. If it expires, the locks that nobody took meanwhile are
  restored under a new lease, with the same token. Users of a VDI notice nothing.
"""

from __future__ import annotations

import dataclasses
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from sheepfs.cluster.holder_requests import make_way
from sheepfs.cluster.restored_maps import complete_record
from sheepfs.core.errors import (
    FencedError,
    HeldElsewhereError,
    SheepError,
    TerminalError,
    UnreachableError,
    VdiNotFoundError,
    to_errno,
)
from sheepfs.core.holding import Disk
from sheepfs.core.records import FencingRecord, Purpose, TrashRecord, VdiRecord
from sheepfs.metadata.attach import Attachment, attach, let_go_unused
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.claims import held_by
from sheepfs.metadata.history import WentBackError
from sheepfs.metadata.merged_calls import shared
from sheepfs.metadata.store import NO_ANSWER, RETRY_S, LeaseGoneError, LeaseKeeper
from sheepfs.metadata.transactions import Draft
from sheepfs.metadata.unlock import force_unlock, unlock_silent
from sheepfs.net.fencing import fence_everywhere
from sheepfs.net.router import Router
from sheepfs.recovery.hold import awaits_adoption
from sheepfs.runtime.journal import HELD, Journal
from sheepfs.volume.read_lease import READ_LEASE_S, READER_LEASE_S
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)

LEASE_TTL_S = 10
PATIENCE_S = 2.0
"""How long a mount waits for a VDI that is held briefly: a VM must not fail to start because of a
snapshot."""
RESYNC_PATIENCE_S = 3.0 * LEASE_TTL_S
"""How long a program waits beyond `PATIENCE_S` for a VDI that another mount only resyncs. That
mount always yields, but it may be slow. If it is dead, its lock expires."""
POLL_S = 0.02


class Attachments:
    """What one mount holds; implements `Attacher`.

    Args:
        owner: names the mount in messages to others.
        volumes: returns the VDIs that the mount has open.
        on_change: called when a record was changed.
        journal: of the mount.

    Attributes:
        is_leaving: from now on, detached VDIs stay locked for this mount's next process.
        on_lost: called with a VDI that another holder has taken over.
        on_lease_lost: called when the lease has ended, and all its keys with it.
    """

    def __init__(
        self,
        catalog: Catalog,
        router: Router,
        owner: str,
        nursery: trio.Nursery,
        volumes: Callable[[], Iterable[Volume]],
        on_change: Callable[[], None],
        journal: Journal,
    ) -> None:
        self._catalog = catalog
        self._router = router
        self._owner = owner
        self._nursery = nursery
        self._volumes = volumes
        self._on_change = on_change
        self._journal = journal
        self.is_leaving = False
        self.on_lost: Callable[[int], None] = lambda vdi: None
        self.on_lease_lost: Callable[[], None] = lambda: None
        self._keeper: LeaseKeeper | None = None
        self._keeper_lock = trio.Lock()
        # The lock alone would spread out a burst of attaches, which could then share no calls.
        self._shared_lease = shared(self._confirm_or_grant_lease)
        self._pending_detaches: dict[int, Callable[[], Awaitable[None]]] = {}
        """VDI -> its pending detach, deferred because etcd did not answer."""

    def held_before(self) -> list[int]:
        """Return the VDIs that were held when the process before this one ended."""
        return list(dict.fromkeys([*map(int, self._journaled()), *self._journal.holds.to_resume()]))

    def resumes(self, vdi: int) -> bool:
        """Return whether programs here wait for a VDI to be attached again."""
        return self._journal.holds[vdi].resumes

    async def wait_resumed(self, vdi: int) -> None:
        """Wait a moment until a VDI that `resumes` is held again, or lost."""
        with trio.move_on_after(PATIENCE_S):
            while self.resumes(vdi):  # noqa: ASYNC110
                await trio.sleep(POLL_S)

    def _journaled(self) -> Mapping[str, Any]:
        """Return the journal entries of the VDIs that are held or being attached."""
        held: Mapping[str, Any] = self._journal.document.get(HELD, {})
        return held

    async def attach(self, vdi: int, purpose: Purpose = Purpose.USE) -> Attachment:
        """Become the holder of a VDI (for Volume).

        Raises:
            HeldElsewhereError: another mount holds it.
            FencedError: another mount has held it since our previous process did.
            TerminalError: a restored cluster awaits the adoption.
        """
        await self.tell(vdi)
        if self.resumes(vdi) and purpose is not Purpose.USE:
            raise HeldElsewhereError(f"disk {vdi} is in use here", self._owner)
        # An empty entry means that the previous process did not finish its attach.
        goes_on = self.resumes(vdi) or bool(self._journaled().get(str(vdi)))
        self._journal.change({HELD: {str(vdi): {}}})
        try:
            attachment = await self._attach(vdi, purpose, goes_on)
        except BaseException as error:
            if not goes_on or isinstance(error, FencedError | VdiNotFoundError):
                self._journal.forget_held(vdi)
            raise
        self._on_change()
        return attachment

    async def _refuse_unadopted(self) -> None:
        """VMs that start with their restored hosts must not run on a disk's former map."""
        catalog = self._catalog
        if self._router.map.restore and await awaits_adoption(catalog.store, catalog.keys):
            raise TerminalError(
                "the cluster was restored, and a disk may still lack its later data. Shut the"
                " VMs down, and run: sheepctl metadata adopt"
            )

    async def _attach(self, vdi: int, purpose: Purpose, goes_on: bool) -> Attachment:
        is_new_use = purpose is Purpose.USE and not goes_on

        async def prepare(held: Attachment) -> None:
            if is_new_use:
                # A mount that ran through the recovery may have learned of it only just now.
                await self._refuse_unadopted()
            await complete_record(self._router, held)

        if is_new_use:
            await self._refuse_unadopted()
        give_up = math.inf
        while True:
            await self._refuse_went_back()
            keeper = await self.lease()
            try:
                return await attach(
                    self._catalog, vdi, self._owner, keeper, self._fence, purpose, goes_on,
                    on_left=lambda vdi: self._retry_in_background(partial(self._free, vdi)),
                    journal=self._journal, grace_s=READ_LEASE_S, prepare=prepare,
                )  # fmt: skip
            except VdiNotFoundError:
                # Deleted, while a program here has it open: it lives on.
                if purpose is not Purpose.USE or not await self._catalog.trash.revive(vdi):
                    raise
            except LeaseGoneError:
                # The keeper only checks periodically. Retry with a new lease.
                keeper.lost.set()
            except HeldElsewhereError as error:
                # Counted from the first refusal, since the lease may have waited long for etcd.
                give_up = min(give_up, trio.current_time() + PATIENCE_S)
                if not await self._may_be_free(vdi, purpose, error.purpose, give_up):
                    raise

    async def _refuse_went_back(self) -> None:
        """Raise WentBackError rather than wait forever for a lease."""
        if self._keeper is None or self._keeper.lost.is_set():
            try:
                await self._catalog.store.get(self._catalog.keys.config)
            except WentBackError:
                raise
            except UnreachableError:
                return  # A plain outage: wait for the lease.

    async def _may_be_free(self, vdi: int, purpose: Purpose, held_for: str, give_up: float) -> bool:
        """Wait for a temporary holder or ask it to yield; return whether to retry the attach."""
        is_patient = trio.current_time() <= give_up
        if purpose is Purpose.RESYNC:
            return False
        if held_for == Purpose.WORK and is_patient:
            await trio.sleep(POLL_S)
            return True
        if held_for == Purpose.WORK:
            # That work may wait minutes for a resync. A program preempts it; other work does not,
            # or two would keep taking the VDI from each other.
            return purpose is Purpose.USE and await make_way(self._catalog, vdi)
        if held_for == Purpose.RESYNC and purpose is Purpose.USE:
            if trio.current_time() > give_up + RESYNC_PATIENCE_S:
                return False
            if not await make_way(self._catalog, vdi):
                await trio.sleep(RETRY_S)
            return True
        return held_for == Purpose.RESYNC and is_patient and await make_way(self._catalog, vdi)

    async def take_from_holder(self, vdi: int, seen: int | None = None) -> str | None:
        """Take a VDI from its holder by force, and return who that was.

        Args:
            seen: create revision of the lock that the caller saw, 0 if there was none.

        Raises:
            UnreachableError: a node that may serve neither answers nor was voted out; the lock
                stays.
            HeldElsewhereError: the lock changed hands meanwhile.
        """
        return await force_unlock(self._catalog, vdi, self._fence, seen)

    async def take_from_silent(self, vdi: int, owner: str) -> bool:
        """Take a VDI from a holder that neither etcd nor any node hears; return whether."""
        return await unlock_silent(self._catalog, vdi, self._fence, owner)

    async def _fence(self, vdi: int, token: int) -> None:
        pools = partial(self._catalog.vdis.pools_of, vdi)
        has_fenced_all = await fence_everywhere(self._router, vdi, token, pools)
        _, record = await self.read_record(vdi)  # Whoever holds it needs the map that has its pool.
        if record.maps and not has_fenced_all:
            # Another host may be reading its data from the node that is out.
            await trio.sleep(READER_LEASE_S)

    async def is_held(self, vdi: int) -> bool:
        """Return whether any mount has a lock on the VDI."""
        return await self._catalog.store.get(self._catalog.keys.lock(vdi)) is not None

    async def is_kept_in_order(self, vdi: int) -> bool:
        """Return whether the VDI is locked for any purpose other than a resync."""
        lock = await self._catalog.store.get(self._catalog.keys.lock(vdi))
        return lock is not None and held_by("", lock).purpose != Purpose.RESYNC

    async def is_used_elsewhere(self, vdi: int) -> bool:
        """Return whether another mount holds the VDI for programs that write to it."""
        lock = await self._catalog.store.get(self._catalog.keys.lock(vdi))
        if lock is None:
            return await self._catalog.claims.is_written_without_lock(vdi)
        holder = held_by("", lock)
        return holder.purpose not in (Purpose.WORK, Purpose.RESYNC) and holder.owner != self._owner

    async def is_free(self, vdi: int) -> bool:
        """Return whether the VDI certainly has no holder. Raises VdiNotFoundError."""
        name, record, _ = await self._catalog.vdis.find(vdi)
        lock = await self._catalog.store.get(self._catalog.keys.lock(vdi))
        try:
            await self._catalog.claims.check(name, record, lock, Purpose.WORK)
        except HeldElsewhereError:
            return False
        return True

    async def read_record(self, vdi: int) -> tuple[str, VdiRecord]:
        """Return a VDI's name and record as they are now. Raises VdiNotFoundError."""
        name, record, _ = await self._find(vdi)
        # Another mount may have given it another number of copies.
        await self._router.wait_pool(record.pool)
        return name, record

    async def reader_token(self, vdi: int) -> tuple[int, int]:
        """Return a VDI's generation, and a token between its last attach's and its next one's."""
        _, record, revision = await self._find(vdi)
        fencing = await self._catalog.records.get(self._catalog.keys.fencing, FencingRecord)
        return record.generation, (fencing or FencingRecord()).token(revision)

    async def _find(self, vdi: int) -> tuple[str, VdiRecord, int]:
        """Find a VDI also in the trash: a file that was deleted works until it is closed."""
        with suppress(VdiNotFoundError):
            return await self._catalog.vdis.find(vdi)
        found = await self._catalog.store.get(self._catalog.keys.trashed(vdi))
        if found is None:
            return await self._catalog.vdis.find(vdi)  # It may just have been restored.
        trashed = TrashRecord.decode(found.value)
        return trashed.name, VdiRecord.decode(trashed.record.encode()), found.mod_revision

    async def use(self, attachment: Attachment) -> None:
        """Say in etcd that programs use a held VDI."""
        await self._refuse_unadopted()
        await attachment.use()

    async def save(self, attachment: Attachment, record: VdiRecord) -> None:
        """Keep a held VDI's size and usage in etcd."""
        await attachment.save(partial(_updated, record))
        self._on_change()

    async def detach(
        self, attachment: Attachment, record: VdiRecord | None, *, clean: bool, dropped: bool
    ) -> None:
        """Release a VDI (see `Attacher`)."""
        vdi, hold = attachment.vdi, self._journal.holds[attachment.vdi]
        # A VDI that programs still hold is detached only because this process ends.
        keep = self.is_leaving or hold.disk is Disk.HELD
        offer = hold.disk is Disk.OFFERED

        def last(found: VdiRecord) -> VdiRecord:
            if record is None:
                return found
            updated = _updated(record, found)
            return dataclasses.replace(updated, layer=record.layer, next=record.next)

        async def let_go() -> None:
            try:
                await attachment.detach(last, clean, dropped, keep, offer)
            except FencedError as error:
                log.warning("disk %d: %s", vdi, error)
                self.on_lost(vdi)
            self._on_change()
            if not keep:
                await self.bury(vdi)

        if not keep:
            # Without the entry, the next process could not tell that writes were lost.
            if attachment.flush_error is not None:
                self._journal.holds.fail_release(vdi, to_errno(attachment.flush_error))
            self._journal.forget_held(vdi)
        try:
            await let_go()
        except NO_ANSWER as error:
            # The lock is on the mount's shared lease, so it would never expire.
            log.warning("disk %d will be detached once etcd answers: %s", attachment.vdi, error)
            self._defer_detach(attachment.vdi, let_go)

    def _defer_detach(self, vdi: int, let_go: Callable[[], Awaitable[None]]) -> None:
        turn = trio.Lock()

        async def once() -> None:
            async with turn:
                if self._pending_detaches.get(vdi) is once:
                    try:
                        await let_go()
                    except NO_ANSWER:
                        raise
                    except SheepError as error:
                        log.error("cannot release the lock of disk %d: %s", vdi, error)
                    del self._pending_detaches[vdi]

        self._pending_detaches[vdi] = once
        self._retry_in_background(once)

    async def tell(self, vdi: int) -> None:
        """Complete a VDI's pending detach, if any. Raises UnreachableError."""
        if vdi in self._pending_detaches:
            await self._pending_detaches[vdi]()

    def _retry_in_background(self, work: Callable[[], Awaitable[None]]) -> None:
        """Retry a change in the background until etcd answers."""

        async def again() -> None:
            while True:
                await trio.sleep(RETRY_S)
                try:
                    return await work()
                except NO_ANSWER as error:
                    log.debug("etcd does not answer yet: %s", error)
                except SheepError as error:
                    log.error("cannot release a lock: %s", error)
                    return None

        self._nursery.start_soon(again)

    async def _free(self, vdi: int) -> None:
        """Remove our lock on a VDI, unless it is held. Raises SheepError."""
        await let_go_unused(
            self._catalog, vdi, self._owner, is_used=lambda: vdi in self.held_before()
        )

    async def _free_unknown(self, lease: int) -> None:
        """Remove the stale locks on the previous process's lease. Raises SheepError."""
        locks = self._catalog.keys.locks
        for lock in (await self._catalog.store.list(locks))[0]:
            vdi = lock.key.removeprefix(locks)
            if lock.lease == lease and vdi not in self._journaled():
                log.info("disk %s was detached by a process that has since died", vdi)
                await self._free(int(vdi))

    async def bury(self, vdi: int) -> None:
        """Put a VDI that was deleted meanwhile into the trash; any mount does it if this fails."""
        try:
            await self._catalog.vdis.bury(vdi)
        except SheepError as error:
            log.info("disk %d is not in the trash yet: %s", vdi, error)

    async def freeze_former(self, attachment: Attachment) -> None:
        """Let a held VDI have one open layer again (see `Attacher`)."""

        async def more(draft: Draft) -> None:
            draft.put(self._catalog.keys.reclaim_family(attachment.record.family))

        # On a retry after a lost reply, the record may already have this change.
        await attachment.save(
            lambda r: dataclasses.replace(r, layer=r.next or r.layer, next=0), more
        )

    async def is_protected(self, family: int, layer: int) -> bool:
        """See `Attacher`. Raises SheepError."""
        losses = await self._catalog.losses.all()
        return any(loss.protects(family, layer, self._router.map) for loss in losses)

    async def want_reclaim(self, family: int, vdi: int | None = None) -> None:
        """Ask the leader to reclaim a family's unused objects. Raises SheepError."""
        await self._catalog.reclaim.add(family, vdi)

    async def lease(self) -> LeaseKeeper:
        """One lease for all VDIs that this mount holds. Raises UnreachableError."""
        return await self._shared_lease()

    async def _confirm_or_grant_lease(self) -> LeaseKeeper:
        async with self._keeper_lock:
            if self._keeper is None or not await self._keeper.confirm():
                lease = await self._former_lease()
                if lease:
                    self._retry_in_background(partial(self._free_unknown, lease))
                keeper = LeaseKeeper(self._catalog.store, LEASE_TTL_S, lease)
                self._journal.change({"lease": await self._nursery.start(keeper.run)})
                self._nursery.start_soon(self._watch_lease, keeper)
                self._keeper = keeper
            return self._keeper

    async def resume_lease(self) -> None:
        """Take over the previous process's lease, and free its stale locks. Raises SheepError."""
        if "lease" in self._journal.document:
            await self._free_unknown((await self.lease()).lease)

    async def _former_lease(self) -> int:
        """Return the lease of the process before this one, if it lives."""
        former = int(self._journal.document.get("lease", 0))
        if self._keeper is None and former and await self._catalog.store.keep_alive(former):
            return former
        return 0

    async def _watch_lease(self, keeper: LeaseKeeper) -> None:
        """After an etcd outage our lease may be gone: hold on to what nobody took meanwhile."""
        await keeper.lost.wait()
        self.on_lease_lost()
        held = [volume for volume in self._volumes() if volume.attachment is not None]
        if not held:
            return
        log.warning("the lease in etcd has expired; reattaching %d disks", len(held))
        new = await self.lease()
        for volume in held:
            if volume.attachment is None:
                continue
            try:
                await volume.attachment.restore_lock(new)
            except SheepError as error:
                log.error("disk %s: %s", volume.name, error)
            if volume.attachment is not None and volume.attachment.lost.is_set():
                volume.fence("another mount took it over")

    async def end(self) -> None:
        """Revoke the lease, or on a handover renew it so the next process gets the full TTL.

        Raises: UnreachableError.
        """
        if self._keeper is None or self._keeper.lost.is_set():
            return
        if self.is_leaving:
            await self._catalog.store.keep_alive(self._keeper.lease)
        else:
            with suppress(WentBackError):  # The lease was in the former etcd.
                await self._catalog.store.revoke(self._keeper.lease)


def _updated(ours: VdiRecord, found: VdiRecord) -> VdiRecord:
    """Return the record from etcd, updated with the fields that only the holder knows."""
    return dataclasses.replace(found, size=ours.size, maps=ours.maps, allocated=ours.allocated)
