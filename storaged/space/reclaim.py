"""Reclaim: the leader has all nodes delete the objects that no map names any more.

Always holds:
- An object is removed only if its layer was frozen before the first map was read, and no root's map
  named it (marking.py; docs/internals/snapshots.md says why that needs no lock).
- If a map may be changing, or its replicas may differ, a reference in any replica counts. What
  was read of such a map is made final first (final_maps.py).
- A map that cannot be read stops the family's reclaim: what it names is unknown.
- After an accepted loss of maps, the layers that the lost maps may name are left alone.
- Nothing is freed if etcd was restored from older data: it would miss references.
- `reclaim/<family>` stays until every node in the map has done its part while none was resyncing.
  So deleted objects come back neither from a node that was down, nor from one that copied them
  before its source removed them.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

import trio

from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.loss_records import Loss
from sheepfs.metadata.root_index import RootIndex
from sheepfs.monitoring.logs import Complaint
from sheepfs.net.router import Router
from sheepfs.recovery.hold import release_if_settled
from sheepfs.runtime.tasks import for_each, sleep_about
from storaged.leader.leader import Leader
from storaged.replica.replica import Replica
from storaged.space.delivery import Delivery, Outcome
from storaged.space.emptypools import EmptyPoolFinder
from storaged.space.families import FamilyReading
from storaged.space.ledger import FamilyLedger, Ledger, Ordered
from storaged.space.live import is_forgettable
from storaged.space.marking import Marking, Verdict
from storaged.space.removal import Removal
from storaged.space.trash_keeper import TrashKeeper

log = logging.getLogger(__name__)

LOOK_EVERY_S = 5.0
LEADS_POLL_S = 1.0
ALL_EVERY_S = 86400.0
"""How often the notes are dropped, so that all maps are read and all nodes told again."""
AGAIN_S = 60.0
"""Delay before a family is retried because a node was down or resyncing."""
HELD_S = 15.0
"""Likewise because an object was held. If for a repair, health reports its damage until then."""
RETRY_S = 2.0
"""The least delay after an error, and between two looks at the trash."""
FAMILIES_PER_ROUND = 32
FAMILIES_AT_ONCE = 4
FORGOTTEN_AT_ONCE = 60
"""Each takes up to two changes, and etcd allows 128."""


class _Retry(NamedTuple):
    """When to try again; not while the cluster map is that of `epoch`."""

    at: float
    epoch: int = 0


class Reclaimer:
    """Purges the trash when it is due, and has every node remove what is dead.

    `check_etcd` raises SheepError if etcd's state is older than this node's.
    """

    def __init__(
        self,
        catalog: Catalog,
        replica: Replica,
        removal: Removal,
        leader: Leader,
        router: Router,
        families: FamilyReading,
        check_etcd: Callable[[], Awaitable[None]],
    ) -> None:
        self._check_etcd = check_etcd
        self._catalog = catalog
        self._trash = TrashKeeper(catalog)
        self._replica = replica
        self._delivery = Delivery(router, removal, replica.gate.node)
        self._leader = leader
        self._router = router
        self._families = families
        self._empty_pools = EmptyPoolFinder(catalog, leader, check_etcd)
        self._ledger: Ledger | None = None
        self._basis = 0, 0
        """The leader's term and the last outage, for which the ledger holds."""
        self._protecting: set[int] = set()
        """The epochs of the accepted losses that keep layers from being reclaimed."""
        self._all_at = self._trash_at = self._idle_until = 0.0
        self._failed: dict[int, tuple[int, float]] = {}
        """Family whose maps could not be read -> its request's revision, and when to retry."""
        self._again: dict[int, _Retry] = {}
        """By family with disks that wait for nodes."""
        self._served: dict[int, float] = {}
        self._family_complaint = Complaint()

    async def run(self) -> None:
        """Handle reclaim requests while this daemon leads."""
        complaint = Complaint()
        while True:
            # Only the leader watches, or etcd would announce each request to every node.
            while not self._leader.is_leader:
                await self._work(complaint)
                until = trio.current_time() + LOOK_EVERY_S
                while not self._leader.is_leader and trio.current_time() < until:
                    await sleep_about(LEADS_POLL_S)
            async with self._catalog.reclaim.watch(LOOK_EVERY_S) as hints:
                while self._leader.is_leader:
                    await hints.receive()
                    await self._work(complaint)

    async def _work(self, complaint: Complaint) -> None:
        try:
            while await self._look():
                pass
        except UnreachableError as error:
            log.debug("reclaim waits: %s", error)
        except SheepError as error:
            if complaint.due():
                log.warning("reclaim waits: %s", error)

    async def _look(self) -> bool:
        """Do one round; return whether another one has work at once."""
        if not self._leader.is_leader:
            self._ledger = None
            self._catalog.roots.release_if_idle()
            return False
        cluster_map = self._replica.gate.map
        if cluster_map.restore or not cluster_map.epoch:
            if cluster_map.restore:
                await release_if_settled(self._catalog.store, self._catalog.keys, cluster_map)
            return False
        if trio.current_time() >= self._trash_at:
            self._trash_at = trio.current_time() + RETRY_S
            await self._trash.look()
        self._delivery.look()
        return await self._serve_requests()

    async def _serve_requests(self) -> bool:
        catalog = self._catalog
        # Requests first: then the ledger has seen what they are about.
        wanted = dict(await catalog.reclaim.all())
        if not wanted and catalog.roots.lacks_history and trio.current_time() < self._idle_until:
            return False  # Each look would list all records (I16).
        self._idle_until = 0.0 if wanted else trio.current_time() + AGAIN_S
        async with catalog.roots.current() as index:
            ledger = self._ledger_of(index)
            ready = self._ready(ledger, wanted)
            chosen = [await ledger.of(family) for family in ready[:FAMILIES_PER_ROUND]]
        await self._empty_pools.look(self._replica.gate.map, list(wanted.items()))
        if chosen:
            await self._check_etcd()
            await self._reclaim(ledger, chosen, wanted)
        if len(ready) <= FAMILIES_PER_ROUND:
            for family, disk in ledger.due(FAMILIES_PER_ROUND):
                await catalog.reclaim.add(family, disk)
        has_more = any(each.has_work and each.family not in self._failed for each in chosen)
        return has_more or len(ready) > len(chosen)

    def _ledger_of(self, index: RootIndex) -> Ledger:
        ledger, now = self._ledger, trio.current_time()
        basis = self._leader.term, self._router.map.last_outage
        if not ledger or ledger.index is not index or basis != self._basis or now > self._all_at:
            ledger = self._ledger = Ledger(index)
            self._basis, self._all_at = basis, now + ALL_EVERY_S
        return ledger

    def _ready(self, ledger: Ledger, wanted: dict[int, int]) -> list[int]:
        """Return the families whose requests can make progress, the longest unserved first."""
        for table in (self._failed, self._again, self._served):
            for family in table.keys() - wanted.keys():
                del table[family]
        ready, now, epoch = [], trio.current_time(), self._router.map.epoch
        for family, revision in wanted.items():
            if self._failed.get(family, (0, 0.0)) > (revision, now):
                continue  # A later request has a newer revision, and is handled at once.
            notes, retry = ledger.families.get(family), self._again.get(family, _Retry(0))
            if notes and notes.waiting and now >= retry.at and epoch != retry.epoch:
                self._again.pop(family, None)
                notes.resume()
            if not notes or notes.has_work or not notes.waiting:
                ready.append(family)
        return sorted(ready, key=lambda family: self._served.get(family, 0.0))

    async def _reclaim(
        self, ledger: Ledger, chosen: list[FamilyLedger], wanted: dict[int, int]
    ) -> None:
        """Remove what no map names, for the next disks of some families. Raises SheepError."""
        marked: dict[FamilyLedger, list[Verdict]] = {}

        async def mark(notes: FamilyLedger) -> None:
            family = notes.family
            self._served[family] = trio.current_time()
            try:
                marking = Marking(self._catalog.roots, self._families, ledger, notes)
                marked[notes] = await marking.run()
            except SheepError as error:
                if self._family_complaint.due():
                    log.warning("reclaim of family %#x waits: %s", family, error)
                self._failed[family] = wanted[family], trio.current_time() + RETRY_S
            else:
                self._failed.pop(family, None)

        await for_each(mark, chosen, FAMILIES_AT_ONCE)
        try:
            await self._sweep(ledger, marked, wanted)
        except SheepError:
            # The look took these disks from `pending`, so their requests would count as served.
            for notes, verdicts in marked.items():
                for each in verdicts:
                    notes.want(each.disk)
            raise

    async def _sweep(
        self, ledger: Ledger, marked: dict[FamilyLedger, list[Verdict]], wanted: dict[int, int]
    ) -> None:
        """Carry out the orders that are still safe, and end the requests that are served."""
        losses, cluster_map = await self._losses(), self._router.map
        before = self._protecting
        self._protecting = {loss.epoch for loss in losses if loss.protects_any(cluster_map)}
        basis = self._leader.term, cluster_map.last_outage
        # Maps that were restored meanwhile name layers that the ledger does not know them to use.
        if not self._leader.is_leader or basis != self._basis or before - self._protecting:
            self._ledger = None
            return
        for notes in [each for each in marked if each.maps and losses]:
            marked[notes] = [
                each
                for each in marked[notes]
                if not any(o.protects(notes.family, each.order.layer, cluster_map) for o in losses)
            ]
        if any(marked.values()):
            await self._carry_out(ledger, marked)
        for notes in marked:
            if not (notes.has_work or notes.waiting):
                await self._catalog.reclaim.done(notes.family, wanted[notes.family])

    async def _losses(self) -> list[Loss]:
        """Return the accepted losses, and forget those whose disks and snapshots are all gone."""
        catalog, losses = self._catalog, []
        for loss in await catalog.losses.all():
            async with catalog.roots.current() as index:
                is_left = any(
                    index.families[f].pools for f in loss.families & index.families.keys()
                )
            if is_left:
                losses.append(loss)
            else:
                await catalog.losses.forget(loss)
        return losses

    async def _carry_out(self, ledger: Ledger, marked: dict[FamilyLedger, list[Verdict]]) -> None:
        verdicts = [each for some in marked.values() for each in some]
        objects = {each.order.layer: each.before.objects for each in verdicts if each.before}
        epoch = self._router.map.epoch
        outcome = await self._delivery.send([each.order for each in verdicts], objects)
        if outcome.removed:
            log.info("%d layers: removed %d replicas", len(verdicts), outcome.removed)
        empty = [v for v in verdicts if is_forgettable(v.order) and outcome.is_done(v.order.layer)]
        outcome.failed |= await self._forget(ledger.index, empty)
        for notes, some in marked.items():
            for order, disk, _, after in some:
                if not outcome.is_done(order.layer):
                    notes.ordered[order.layer] = Ordered(after.digest)
                    notes.waiting.add(disk)
                    self._retry_later(notes.family, order.layer, outcome, epoch)
                elif is_forgettable(order):
                    notes.ordered.pop(order.layer, None)
                else:
                    notes.ordered[order.layer] = after

    def _retry_later(self, family: int, layer: int, outcome: Outcome, epoch: int) -> None:
        delay_s = HELD_S if layer in outcome.left else AGAIN_S
        at = trio.current_time() + (RETRY_S if layer in outcome.failed else delay_s)
        retry = _Retry(at, 0 if layer in outcome.failed or layer in outcome.left else epoch)
        known = self._again.get(family, retry)
        self._again[family] = _Retry(min(known.at, retry.at), min(known.epoch, retry.epoch))

    async def _forget(self, index: RootIndex, empty: list[Verdict]) -> set[int]:
        """Delete the records of layers; return those that may still have one."""
        empty = [each for each in empty if index.layer(each.order.layer)]
        left = Counter({each.disk: index.layer_counts[each.disk] for each in empty})
        with suppress(SheepError):  # The next look reports it.
            while some := empty[:FORGOTTEN_AT_ONCE]:
                left.subtract(each.disk for each in some)
                gone = sorted({each.disk for each in some if not left[each.disk]})
                if not await self._catalog.reclaim.forget([v.order.layer for v in some], gone):
                    break
                del empty[:FORGOTTEN_AT_ONCE]
        return {each.order.layer for each in empty}
