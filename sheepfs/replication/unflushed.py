"""What one attach has changed and not yet made durable, and the flush that does it.

Always holds:
- A group is in `groups` from the completion of a write until a later flush has succeeded on all
  its members. So a flush covers exactly what was complete before it (I1).
- No group is flushed while a member that left it may take it over (sheepfs.replication.claims).
- A flush may be sent right behind writes, to save a round trip. It covers such a write only if all
  members accept that same attempt: they refuse the flush if they have not applied it by then.
- If all members that had accepted unflushed writes are lost at once, the next flush reports it. No
  flush succeeds before the map names only what is left (sheepfs.volume.losses).
- *Housekeeping* is flushed like writes, but no flush reports its loss, because this holder has
  acknowledged it to nobody: deletions, repairs, the map's pages, copies that no map names yet, and
  what another holder left. Whoever needs it repeats it if `housekeeping_losses` has changed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping

import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import FencedError, LostWritesError, Status
from sheepfs.core.splitting import regrouped
from sheepfs.core.wire import Header
from sheepfs.monitoring.logs import fields
from sheepfs.net.link import Link, describe
from sheepfs.net.router import Router
from sheepfs.replication.claims import ask_to_end_claims, claimed
from sheepfs.replication.object_writes import Group, ObjectState, ObjectWrite
from sheepfs.replication.sending import Sender
from sheepfs.replication.stalls import why_silent

log = logging.getLogger(__name__)

RETRY_S = 0.02
ALL_LAYERS = 0
"""In place of a layer: everything that the nodes have not flushed."""


class _Flush:
    """One that is sent: a `PendingChange`. `done` is told once whether all nodes did it."""

    __slots__ = ("done", "is_good", "left", "links", "owner", "request")

    def __init__(
        self, owner: Unflushed, request: int, links: list[Link], done: Callable[[bool], None]
    ) -> None:
        self.owner = owner
        self.request = request
        self.links = links
        self.left = len(links)
        self.is_good = True
        self.done = done

    def answer(self, link: Link, header: Header | None, payload: memoryview | None) -> None:
        if header is None or header.status:
            self.is_good = False
            if header is not None and header.status == Status.FENCED:
                self.owner.on_fenced(describe(bytes(payload or b"")))
        self.left -= 1
        if not self.left:
            self.done(self.is_good)

    def give_up(self) -> None:
        """End as failed, unless it has ended; later answers count below zero."""
        if self.left > 0:
            self.left = 0
            self.done(False)


class Unflushed:
    """The unflushed changes of one holder, by placement group.

    Args:
        on_lost: called with the groups whose unflushed changes were lost.
        on_fenced: called with the reason when a member says that another holder has taken over.

    Attributes:
        groups: groups with complete changes that were not flushed.
        layers: layers of their objects; `ALL_LAYERS` stands for any.
        additions: how often anything but a program's write has called for a flush.
        losses: how often every member that had accepted unflushed changes of a group was lost.
        housekeeping_losses: the same, but also counting groups that had only housekeeping.
        lost: the groups of losses that are not repaired yet.
        is_losing: writes were lost, and the map is not repaired yet.
        turned: set when `is_losing` changes; another event takes its place.
        on_turn: called then, too.
    """

    def __init__(
        self,
        router: Router,
        sender: Sender,
        vdi: int,
        *,
        on_lost: Callable[[set[Group]], None],
        on_fenced: Callable[[str], None],
    ) -> None:
        self.groups: set[Group] = set()
        self.layers: set[int] = set()
        self.additions = 0
        self._begun = 0
        self.covered = 0
        """The last flush that succeeded, as numbered by `_begun`; see `ObjectState.flush`."""
        self.losses = self.housekeeping_losses = 0
        self.lost: set[Group] = set()
        self.is_losing = False
        self.turned = trio.Event()
        self.on_turn: Callable[[], None] = lambda: None
        self._told = 0
        self._is_over = False
        self.on_intact: Callable[[int], None] = lambda epoch: None
        """Called with each epoch up to which no loss is left to repair."""
        self.on_unflushed: Callable[[bool], None] = lambda is_any: None
        """Called with whether any write could be lost now: twice in each commit."""
        self._is_watched = False
        """What `on_unflushed` was last called with."""
        self.on_fenced = on_fenced
        self._on_lost = on_lost
        self._is_fenced = False
        self._router, self._sender, self._vdi = router, sender, vdi
        self._flushing: set[Group] = set()
        self._housekeeping: set[Group] = set()
        """Those of `groups` that have nothing but housekeeping."""
        self._flushing_housekeeping: set[Group] = set()
        """The same for `_flushing`."""
        self._last: _Flush | None = None
        self._ahead: dict[ObjectWrite, int] = {}
        """Incomplete writes that were sent ahead of the running flush -> their request numbers."""

    def completed(self, writes: list[ObjectWrite], earlier: Iterable[ObjectWrite] = ()) -> None:
        """Every member has accepted cached writes, or one other change and its `earlier` ones."""
        if writes[0].is_housekeeping and all(each.is_housekeeping for each in earlier):
            self._completed_housekeeping(writes[0])
            return
        ahead, housekeeping = self._ahead, self._housekeeping
        for write in writes:
            state = write.state
            if ahead and write.request and ahead.get(write) == write.request:
                del ahead[write]
                self._flushing.add(state.group)
                self._flushing_housekeeping.discard(state.group)
                state.flush = max(state.flush, self._begun - 1)
            else:
                self.groups.add(state.group)
                self.layers.add(state.layer)
                state.flush = self._begun
                if housekeeping:
                    housekeeping.discard(state.group)
        if not self._is_watched:
            self._is_watched = True
            self.on_unflushed(True)

    def _completed_housekeeping(self, write: ObjectWrite) -> None:
        state = write.state
        if write.request and self._ahead.get(write) == write.request:
            del self._ahead[write]
            if state.group not in self._flushing:
                self._flushing.add(state.group)
                self._flushing_housekeeping.add(state.group)
            state.flush = max(state.flush, self._begun - 1)
        else:
            self.add(state)

    def add(self, state: ObjectState) -> None:
        """Housekeeping has changed an object, on all its members or some."""
        self._add_housekeeping({self._router.map.place(state.oid)})
        self.layers.add(state.layer)
        state.flush = self._begun

    def add_everything(self, pools: set[int], *, is_acknowledged: bool = True) -> None:
        """Flush all groups of these pools next time, to cover a previous holder's writes.

        Args:
            is_acknowledged: that was a process of this mount, and its programs still rely on them.
        """
        known = self._router.map.pools
        groups = {(pool, pg) for pool in pools for pg in range(len(known.get(pool, ())))}
        if is_acknowledged:
            self._give_back(groups, set())
        else:
            self._add_housekeeping(groups)
        self.layers.add(ALL_LAYERS)

    def _add_housekeeping(self, groups: set[Group]) -> None:
        self.additions += 1
        self._housekeeping |= groups - self.groups
        self.groups |= groups

    def _with_writes(self) -> set[Group]:
        """Return the groups whose loss a flush has to report."""
        return (self.groups - self._housekeeping) | (self._flushing - self._flushing_housekeeping)

    def _tell_intact(self, epoch: int) -> None:
        if not self.lost:
            self.on_intact(epoch)
            self._is_watched = bool(self._with_writes())
            self.on_unflushed(self._is_watched)

    def _succeeded(self, number: int) -> None:
        """The flush with this number has made its groups durable."""
        self.covered = number
        if self._is_watched and len(self.groups) == len(self._housekeeping) and not self.lost:
            self._is_watched = False
            self.on_unflushed(False)

    def has_only_writes_of(self, layer: int) -> bool:
        """Return whether no flush runs, and the next has no loss to report and no other layer."""
        is_flushing = self._flushing or self._ahead
        return self._intact and not (is_flushing or self._housekeeping) and self.layers <= {layer}

    def note_all_durable(self) -> None:
        """The commit lane has flushed all changes. Only while `has_only_writes_of` holds."""
        self.groups.clear()
        self.layers.clear()
        self._begun += 1
        self._succeeded(self._begun)

    def watch_losses(self, since: int, intact: Callable[[int], None]) -> None:
        """Start watching for lost writes, as the new holder.

        Args:
            since: the last epoch up to which nothing was lost, if this process inherits unflushed
                writes from a predecessor that died; else 0.
            intact: becomes `on_intact`.
        """
        self.on_intact = intact
        now = self._router.map
        self.map_changed(since or now.epoch, now)

    def map_changed(self, since: int, new: ClusterMap) -> None:
        """Note whether unflushed changes were lost with the members that left since an epoch."""
        lost = lost_groups(self._with_writes(), since, new)
        for pool, pg in sorted(lost):
            log.error(
                "disk %d: group %d of pool %d lost every member with unflushed writes",
                self._vdi, pg, pool,
                extra=fields(event="lost-writes", vdi=self._vdi),
            )  # fmt: skip
        if lost_groups(self.groups | self._flushing, since, new):
            self.housekeeping_losses += 1
        if lost:
            self.lose(lost)
        self._tell_intact(new.epoch)

    def regroup(self, old: ClusterMap, new: ClusterMap) -> None:
        """Follow a split: any child of a group may have its unflushed changes."""
        housekeeping = self._housekeeping, self._flushing_housekeeping
        for groups in (self.groups, self._flushing, self.lost, *housekeeping):
            # In place, since a flush in flight has the same set.
            now = regrouped(groups, old, new)
            groups.clear()
            groups.update(now)

    def lose(self, groups: set[Group]) -> None:
        """Every member that had the unflushed changes of these groups is lost."""
        self.losses += 1
        self.lost |= groups
        self._turn(is_losing=not self._is_over)
        self._on_lost(groups)

    async def wait_lost(self) -> None:
        """Wait until writes are lost, and the map is to be repaired."""
        while not self.is_losing:
            await self.turned.wait()

    def repaired(self, losses: int) -> None:
        """The map names only what the first `losses` losses have left; more may have come since."""
        if losses == self.losses:
            self.lost = set()
            self._tell_intact(self._router.map.epoch)
            self._turn(is_losing=False)

    def fence(self) -> None:
        """Fail every flush from now on, because another holder has taken over."""
        self._is_fenced = True

    def end(self) -> None:
        """The VDI was taken over or released: no loss is repaired any more."""
        self._is_over = True
        self._turn(is_losing=False)

    def _turn(self, *, is_losing: bool) -> None:
        self.is_losing = is_losing
        self.turned.set()
        self.turned = trio.Event()
        self.on_turn()

    def told(self) -> None:
        """All losses so far were reported, or the next flush reports them."""
        self._told = self.losses

    @property
    def _intact(self) -> bool:
        return self.losses == self._told and not self.is_losing

    async def make_durable(self) -> None:
        """Flush on every member of every group changed since the last time.

        Durability: every change complete before the call (I1). Cancellation: what was not
        flushed stays dirty. Ordering: one at a time (the volume's flusher sees to it).

        Raises:
            FencedError: another holder took over.
            LostWritesError: unflushed changes may have been lost with the nodes that had them.
        """
        router = self._router
        self._flushing, self.groups = self.groups, set()
        self._flushing_housekeeping, self._housekeeping = self._housekeeping, set()
        layers, self.layers = self.layers, set()
        self._begun = number = self._begun + 1
        try:
            while self._flushing:
                cluster_map = router.map
                if waiting := claimed(cluster_map, self._flushing):
                    token = self._sender.token
                    await ask_to_end_claims(router, waiting, self._vdi, token, self.on_fenced)
                elif await self._flushed(self._flushing, layers):
                    now = router.map.pools
                    self._flushing = {
                        (pool, pg)
                        for pool, pg in self._flushing
                        if now[pool][pg].changed > cluster_map.epoch
                    }
                else:
                    with trio.move_on_after(RETRY_S):
                        await router.wait_map()
                self._check_usable()
        finally:
            if self._flushing:
                self._undo_flush(layers)
            self._flushing_housekeeping = set()
        self._check_usable()
        self._succeeded(number)

    def _members(self, groups: set[Group]) -> set[int]:
        pools = self._router.map.pools
        nodes: set[int] = set()
        for pool, pg in groups:
            group = pools[pool][pg]
            nodes.update(group.sync, group.joining)
        return nodes

    async def _flushed(self, groups: set[Group], layers: set[int]) -> bool:
        finished = trio.Event()
        outcome: list[bool] = []

        def done(good: bool) -> None:
            outcome.append(good)
            finished.set()

        if not self._send(groups, layers, done):
            return False
        await finished.wait()
        return outcome[0]

    async def flush_behind(self, submit: Callable[[], Collection[ObjectWrite]]) -> bool:
        """Have `submit` start writes, and try to make them durable in the same round trip.

        Cancellation, ordering: as `make_durable`.

        Returns:
            False: `make_durable` must do it, once they are complete.
        """
        finished = trio.Event()
        outcome: list[bool] = []

        def done(good: bool) -> None:
            outcome.append(good)
            finished.set()

        with self._sender.gathering():
            flush = self._last if self.flush_directly(done, submit()) else None
        if flush is None:
            return False
        try:
            await finished.wait()
        finally:
            flush.give_up()
        return outcome[0] and self._intact and not self._is_fenced

    def _check_usable(self) -> None:
        vdi = self._vdi
        if self._is_fenced:
            raise FencedError(f"disk {vdi} was taken over by another holder")
        if not self._intact:
            raise LostWritesError(f"disk {vdi}: unflushed writes were lost with their nodes")

    def flush_directly(
        self, done: Callable[[bool], None], behind: Collection[ObjectWrite] = ()
    ) -> bool:
        """Start what `make_durable` does, without a task; only while no other flush runs.

        Args:
            behind: writes that are not complete. They are made durable, too.

        Returns:
            False: the fast path does not apply; nothing was started. Else `done` is called once,
            with False if `make_durable` must do it after all, once these writes are complete.
        """
        if not (self.groups or behind) or self._is_fenced or not self._intact:
            return False
        router, sender = self._router, self._sender
        taken, layers = self.groups, self.layers
        groups, began_with = taken.copy(), router.map
        for write in behind:
            if write not in sender.under_way:
                return False
            state = write.state
            groups.add(state.group)
            layers.add(state.layer)
        self._begun = number = self._begun + 1

        def flushed(good: bool) -> None:
            if router.map is not began_with:
                now = router.map.pools
                good = good and all(now[pool][pg].changed <= began_with.epoch for pool, pg in taken)
            good = good and self._intact and not self._ahead
            self._ahead = {}
            if good:
                self._flushing, self._flushing_housekeeping = set(), set()
                self._succeeded(number)
            else:
                self._undo_flush(layers)
            done(good)

        self._flushing, self.groups, self.layers = taken, set(), set()
        self._flushing_housekeeping, self._housekeeping = self._housekeeping, set()
        if claimed(began_with, groups) or not self._send(groups, layers, flushed, bool(behind)):
            self._undo_flush(layers)
            return False
        for write in behind:
            self._ahead[write] = write.request
        return True

    def _undo_flush(self, layers: set[int]) -> None:
        """Leave what the running flush has not made durable to the next one."""
        self._add_housekeeping(self._flushing)
        self._give_back(self._flushing - self._flushing_housekeeping, layers)
        self._flushing, self._flushing_housekeeping = set(), set()

    def _give_back(self, groups: set[Group], layers: set[int]) -> None:
        """Have the next flush cover groups with writes."""
        self.additions += 1
        self.groups |= groups
        self._housekeeping -= groups
        self.layers |= layers

    @property
    def oldest(self) -> int | None:
        """The number of the flush in flight; else -1 while flushes wait for a loss's repair."""
        if self._flushing:
            return self._begun
        return -1 if self.is_losing else None

    def why_stalled(self) -> str:
        """Return why that flush or repair is stalled."""
        if not self._flushing:
            return "unflushed writes were lost, and the nodes have not yet said what is left"
        router = self._router
        if waiting := claimed(router.map, self._flushing):
            return f"a flush waits: {why_silent(router, waiting[0])}"
        away = {node for node in self._members(self._flushing) if router.link(node) is None}
        if last := self._last:
            away.update(link.node for link in last.links if last.request in link.changes)
        if nodes := ", ".join(map(str, sorted(away))):
            return f"a flush waits for node {nodes}"
        return "a flush waits for a stable cluster map"

    def _send(
        self,
        groups: set[Group],
        layers: set[int],
        done: Callable[[bool], None],
        is_behind: bool = False,
    ) -> bool:
        """Flush on all members, if all are linked; `done` is told whether all did it."""
        links, router = [], self._router
        for link in map(router.links.get, self._members(groups)):
            if link is None or link.lost:
                for node in self._members(groups):
                    router.link(node)  # Dials those that were idle.
                return False
            links.append(link)
        if not links:
            return False
        layer = next(iter(layers)) if len(layers) == 1 else ALL_LAYERS
        request = self._sender.send_flush(links, layer, is_behind)
        self._last = flush = _Flush(self, request, links, done)
        for link in links:
            link.changes[request] = flush
        return True

    def accepted(self, attempts: Mapping[int, _Flush]) -> None:
        """A node has done these flushes."""
        for flush in attempts.values():
            flush.left -= 1
            if not flush.left:
                flush.done(flush.is_good)


def lost_groups(groups: Iterable[Group], since: int, new: ClusterMap) -> set[Group]:
    """Return the groups that lost, since an epoch, every member that had their unflushed writes."""
    return {(pool, pg) for pool, pg in groups if new.pools[pool][pg].lost > since}
