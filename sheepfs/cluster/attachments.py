"""The VDIs that one mount holds: its one lease in etcd, attach, save, detach.

Always holds:
- What is held is in the mount's journal from before the attach until all is flushed: if this
  process dies, or leaves the mount to another, that attaches again by the same owner and lease.
- A lock on that lease is of a VDI in the journal. What is left of an attach or detach that did not
  come to its end is removed once etcd answers: no lock would end with the lease of a living mount.
- What a VDI was like when it was let go is in etcd before this mount opens or attaches it again.
- One lease for all VDIs that a mount holds. When etcd says that it has ended, what nobody took
  meanwhile is taken back under a new one, with the same token. No user of a VDI hears of it.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any

import trio

from sheepfs.cluster.holder_requests import make_way
from sheepfs.core.errors import (
    FencedError,
    HeldElsewhereError,
    SheepError,
    UnreachableError,
    VdiNotFoundError,
)
from sheepfs.core.records import Purpose, VdiRecord
from sheepfs.journal import HELD, Journal
from sheepfs.metadata.attach import Attachment, attach, let_go_unused
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.claims import held_by
from sheepfs.metadata.history import WentBackError
from sheepfs.metadata.store import NO_ANSWER, RETRY_S, LeaseGoneError, LeaseKeeper
from sheepfs.metadata.transactions import Draft
from sheepfs.metadata.unlock import force_unlock
from sheepfs.net.fencing import fence_everywhere
from sheepfs.net.router import Router
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)

LEASE_TTL_S = 10
PATIENCE_S = 2.0
"""How long a mount waits for a VDI that is held for a moment: a VM must not fail to start beside a
snapshot."""
POLL_S = 0.02


class Attachments:
    """What one mount holds; implements `Attacher`.

    Args:
        owner: names the mount in messages to others.
        volumes: gives the VDIs that the mount has open.
        on_change: called when a record was changed.
        journal: of the mount.

    Attributes:
        is_leaving: what is let go from now on is kept for the next process of this mount.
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
        self._keeper: LeaseKeeper | None = None
        self._keeper_lock = trio.Lock()
        self._untold: dict[int, Callable[[], Awaitable[None]]] = {}
        """VDIs that were let go while etcd did not answer -> what tells it."""

    def held_before(self) -> list[int]:
        """Return the VDIs that were held when the process before this one ended."""
        return [int(vdi) for vdi in self._journaled()]

    def _journaled(self) -> Mapping[str, Any]:
        """What the journal has of each VDI that is held, or is being attached."""
        held: Mapping[str, Any] = self._journal.document.get(HELD, {})
        return held

    async def attach(self, vdi: int, purpose: Purpose = Purpose.USE) -> Attachment:
        """Become the holder of a VDI (for Volume).

        Raises:
            HeldElsewhereError: another mount is.
            FencedError: another one was, since the process before this one held it.
        """
        await self.tell(vdi)
        # Empty: the attach of that process did not come to its end.
        goes_on = bool(self._journaled().get(str(vdi)))
        self._journal.change({HELD: {str(vdi): {}}})
        try:
            attachment = await self._attach(vdi, purpose, goes_on)
        except BaseException as error:
            if not goes_on or isinstance(error, FencedError):
                self._forget(vdi)
            raise
        attachment.journal = self._journal
        self._on_change()
        return attachment

    def _forget(self, vdi: int) -> None:
        """Leave nothing of a VDI to the next process of this mount."""
        self._journal.change({HELD: {str(vdi): None}})
        self._journal.writes.forget(vdi)

    async def _attach(self, vdi: int, purpose: Purpose, goes_on: bool) -> Attachment:
        give_up = trio.current_time() + PATIENCE_S
        while True:
            await self._refuse_went_back()
            keeper = await self.lease()
            try:
                return await attach(
                    self._catalog, vdi, self._owner, keeper, self._fence, purpose, goes_on,
                    on_left=lambda vdi: self._once_answered(partial(self._free, vdi)),
                )  # fmt: skip
            except VdiNotFoundError:
                # Deleted, while a program here has it open: it lives on.
                if purpose is not Purpose.USE or not await self._catalog.trash.revive(vdi):
                    raise
            except LeaseGoneError:
                # Its keeper asks only now and then. Who writes waits for the next lease.
                keeper.lost.set()
            except HeldElsewhereError as error:
                if not await self._may_be_free(vdi, purpose, error.purpose, give_up):
                    raise

    async def _refuse_went_back(self) -> None:
        """Raise WentBackError where no lease would ever come."""
        if self._keeper is None or self._keeper.lost.is_set():
            try:
                await self._catalog.store.get(self._catalog.keys.config)
            except WentBackError:
                raise
            except UnreachableError:
                return  # It comes back, and the lease is waited for.

    async def _may_be_free(self, vdi: int, purpose: Purpose, held_for: str, give_up: float) -> bool:
        """Return whether a VDI may be free now that another mount holds for a moment."""
        is_patient = trio.current_time() <= give_up
        if purpose is Purpose.RESYNC:
            return False
        if held_for == Purpose.WORK and is_patient:
            await trio.sleep(POLL_S)
            return True
        if held_for == Purpose.WORK:
            # That may wait for minutes until all replicas are equal. A program goes first; other
            # work does not, or two would go on taking the VDI from each other.
            return purpose is Purpose.USE and await make_way(self._catalog, vdi)
        return held_for == Purpose.RESYNC and is_patient and await make_way(self._catalog, vdi)

    async def take_from_holder(self, vdi: int, seen: int | None = None) -> str | None:
        """Take a VDI from its holder by force, and return who that was.

        Args:
            seen: create revision of the lock that it was decided by, 0 if there was none.

        Raises:
            UnreachableError: a node that may serve neither answers nor was voted out; the lock
                stays.
            HeldElsewhereError: the lock changed hands meanwhile.
        """
        return await force_unlock(self._catalog, vdi, self._fence, seen)

    async def _fence(self, vdi: int, token: int) -> None:
        await fence_everywhere(self._router, vdi, token, partial(self._catalog.vdis.pools_of, vdi))
        await self.read_record(vdi)  # Whoever holds it needs the map that has its pool.

    async def is_held(self, vdi: int) -> bool:
        """Return whether any mount has a lock on the VDI."""
        return await self._catalog.store.get(self._catalog.keys.lock(vdi)) is not None

    async def is_kept_in_order(self, vdi: int) -> bool:
        """Return whether a mount holds the VDI that sees to its replicas."""
        lock = await self._catalog.store.get(self._catalog.keys.lock(vdi))
        return lock is not None and held_by("", lock).purpose != Purpose.RESYNC

    async def is_used_elsewhere(self, vdi: int) -> bool:
        """Return whether another mount holds the VDI for programs that write to it."""
        lock = await self._catalog.store.get(self._catalog.keys.lock(vdi))
        if lock is None:
            return False
        holder = held_by("", lock)
        return holder.purpose not in (Purpose.WORK, Purpose.RESYNC) and holder.owner != self._owner

    async def is_free(self, vdi: int) -> bool:
        """Return whether nobody has the VDI, nor may have it. Raises VdiNotFoundError."""
        name, record, _ = await self._catalog.vdis.find(vdi)
        lock = await self._catalog.store.get(self._catalog.keys.lock(vdi))
        try:
            await self._catalog.claims.check(name, record, lock, Purpose.WORK)
        except HeldElsewhereError:
            return False
        return True

    async def read_record(self, vdi: int) -> tuple[str, VdiRecord]:
        """Return a VDI's name and record as they are now. Raises VdiNotFoundError."""
        name, record, _ = await self._catalog.vdis.find(vdi)
        # Another mount may have given it another number of copies.
        await self._router.wait_pool(record.copies)
        return name, record

    async def use(self, attachment: Attachment) -> None:
        """Say in etcd that programs use a held VDI."""
        await attachment.use()

    async def save(self, attachment: Attachment, record: VdiRecord) -> None:
        """Keep a held VDI's size and usage in etcd."""
        await attachment.save(partial(_updated, record))
        self._on_change()

    async def detach(
        self, attachment: Attachment, record: VdiRecord | None, *, clean: bool, dropped: bool
    ) -> None:
        """Let a VDI go (see `Attacher`)."""

        def last(found: VdiRecord) -> VdiRecord:
            if record is None:
                return found
            return dataclasses.replace(_updated(record, found), layer=record.layer, next=0)

        async def let_go() -> None:
            try:
                await attachment.detach(last, clean, dropped, keep=self.is_leaving)
            except FencedError as error:
                log.warning("VDI %d: %s", attachment.vdi, error)
            self._on_change()
            if not self.is_leaving:
                await self._bury(attachment.vdi)

        if not self.is_leaving:
            self._forget(attachment.vdi)
        try:
            await let_go()
        except NO_ANSWER as error:
            # Its lock hangs on the lease of all VDIs of this mount: it would stay, used by nobody.
            log.warning("VDI %d is let go once etcd answers: %s", attachment.vdi, error)
            self._tell_later(attachment.vdi, let_go)

    def _tell_later(self, vdi: int, let_go: Callable[[], Awaitable[None]]) -> None:
        turn = trio.Lock()

        async def once() -> None:
            async with turn:
                if self._untold.get(vdi) is once:
                    try:
                        await let_go()
                    except NO_ANSWER:
                        raise
                    except SheepError as error:
                        log.error("the lock of VDI %d may stay: %s", vdi, error)
                    del self._untold[vdi]

        self._untold[vdi] = once
        self._once_answered(once)

    async def tell(self, vdi: int) -> None:
        """Have etcd know how this mount left a VDI. Raises UnreachableError."""
        if vdi in self._untold:
            await self._untold[vdi]()

    def _once_answered(self, work: Callable[[], Awaitable[None]]) -> None:
        """Do a change that nobody waits for, as often as it takes until etcd answers."""

        async def again() -> None:
            while True:
                await trio.sleep(RETRY_S)
                try:
                    return await work()
                except NO_ANSWER as error:
                    log.debug("etcd does not answer yet: %s", error)
                except SheepError as error:
                    log.error("a lock may stay: %s", error)
                    return None

        self._nursery.start_soon(again)

    async def _free(self, vdi: int) -> None:
        """Remove our lock on a VDI, unless it is held. Raises SheepError."""
        await let_go_unused(
            self._catalog, vdi, self._owner, is_used=lambda: str(vdi) in self._journaled()
        )

    async def _free_unknown(self, lease: int) -> None:
        """Remove what the process before this one has left locked by its lease. (SheepError)"""
        locks = self._catalog.keys.locks
        for lock in (await self._catalog.store.list(locks))[0]:
            vdi = lock.key.removeprefix(locks)
            if lock.lease == lease and vdi not in self._journaled():
                log.info("VDI %s was let go by a process that died meanwhile", vdi)
                await self._free(int(vdi))

    async def _bury(self, vdi: int) -> None:
        """Put a VDI that was deleted meanwhile into the trash; any mount does it if this fails."""
        try:
            await self._catalog.vdis.bury(vdi)
        except SheepError as error:
            log.info("VDI %d is not in the trash yet: %s", vdi, error)

    async def freeze_former(self, attachment: Attachment) -> None:
        """Let a held VDI have one open layer again (see `Attacher`)."""

        async def more(draft: Draft) -> None:
            draft.put(self._catalog.keys.reclaim_family(attachment.record.family))

        # Asked again after an answer was lost, the record may have it already.
        await attachment.save(
            lambda r: dataclasses.replace(r, layer=r.next or r.layer, next=0), more
        )

    async def want_reclaim(self, family: int) -> None:
        """Ask the leader for a look at what a family does not use any more. (SheepError)"""
        await self._catalog.reclaim.add(family)

    async def lease(self) -> LeaseKeeper:
        """One lease for all VDIs that this mount holds. Raises UnreachableError."""
        async with self._keeper_lock:
            if self._keeper is None or not await self._keeper.confirm():
                lease = await self._former_lease()
                if lease:
                    self._once_answered(partial(self._free_unknown, lease))
                keeper = LeaseKeeper(self._catalog.store, LEASE_TTL_S, lease)
                self._journal.change({"lease": await self._nursery.start(keeper.run)})
                self._nursery.start_soon(self._watch_lease, keeper)
                self._keeper = keeper
            return self._keeper

    async def _former_lease(self) -> int:
        """Return the lease of the process before this one, if it lives."""
        former = int(self._journal.document.get("lease", 0))
        if self._keeper is None and former and await self._catalog.store.keep_alive(former):
            return former
        return 0

    async def _watch_lease(self, keeper: LeaseKeeper) -> None:
        """After an etcd outage our lease may be gone: hold on to what nobody took meanwhile."""
        await keeper.lost.wait()
        held = [volume for volume in self._volumes() if volume.attachment is not None]
        if not held:
            return
        log.warning("the lease in etcd has ended; taking %d VDIs back", len(held))
        new = await self.lease()
        for volume in held:
            if volume.attachment is None:
                continue
            try:
                await volume.attachment.restore_lock(new)
            except SheepError as error:
                log.error("VDI %s: %s", volume.name, error)
            if volume.attachment is not None and volume.attachment.lost.is_set():
                volume.fence("another mount took it over")

    async def end(self) -> None:
        """End the lease, for nothing is held any more; the next process has all its time.

        Raises: UnreachableError.
        """
        if self._keeper is None or self._keeper.lost.is_set():
            return
        if self.is_leaving:
            await self._catalog.store.keep_alive(self._keeper.lease)
        else:
            await self._catalog.store.revoke(self._keeper.lease)


def _updated(ours: VdiRecord, found: VdiRecord) -> VdiRecord:
    """Return the record found in etcd with what its holder alone knows."""
    return dataclasses.replace(
        found, size=ours.size, maps=ours.maps, allocated=ours.allocated, modified=ours.modified
    )
