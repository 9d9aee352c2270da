"""What one attach has changed and not yet made durable, and the flush that does it.

Always holds:
- A group is in `groups` from the completion of a write until a later flush has succeeded on all
  its members. So a flush covers exactly what was complete before it (I1).
- A flush may be sent right behind writes, to save a round trip. It covers such a write only if all
  members accept that same attempt: they refuse the flush if they have not applied it by then.
- If all members that had accepted unflushed writes are lost at once, the next flush reports it. No
  flush succeeds before the map names only what is left (sheepfs.volume.losses).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable
from typing import Protocol

import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import FencedError, LostWritesError, Status
from sheepfs.core.wire import FLAG_BEHIND, Header, Op, prepare
from sheepfs.monitoring.logs import fields
from sheepfs.net.link import Link, describe, next_request
from sheepfs.net.router import Router
from sheepfs.replication.object_writes import Group, ObjectState, ObjectWrite

log = logging.getLogger(__name__)

RETRY_S = 0.02
ALL_LAYERS = 0
"""In place of a layer: everything that the nodes have not flushed."""
_FLUSH = int(Op.FLUSH)


class Writer(Protocol):
    """What a flush needs of the replicator."""

    router: Router
    vdi: int
    token: int
    fenced: bool

    def fence(self, reason: str) -> None:
        """Another holder took over: fail all pending and future writes."""

    def fail_groups(self, groups: set[Group]) -> None:
        """Fail the writes in flight in these groups."""


class Unflushed:
    """The unflushed changes of one holder, by placement group.

    Attributes:
        groups: groups with complete changes that were not flushed.
        layers: layers of their objects; `ALL_LAYERS` stands for any.
        losses: how often every member that had accepted unflushed changes of a group was lost.
        lost: the groups of losses that are not repaired yet.
        is_losing: writes were lost, and the map is not repaired yet.
        turned: set when `is_losing` changes; another event takes its place.
        on_turn: called then, too.
    """

    def __init__(self, replicator: Writer) -> None:
        self.groups: set[Group] = set()
        self.layers: set[int] = set()
        self._begun = 0
        self.covered = 0
        """The last flush that succeeded, as numbered by `_begun`; see `ObjectState.flush`."""
        self.losses = 0
        self.lost: set[Group] = set()
        self.is_losing = False
        self.turned = trio.Event()
        self.on_turn: Callable[[], None] = lambda: None
        self._told = 0
        self._is_over = False
        self.on_intact: Callable[[int], None] = lambda epoch: None
        """Called with each epoch up to which no loss is left to repair."""
        self._replicator = replicator
        self._flushing: set[Group] = set()
        self._unanswered: set[int] = set()
        """Nodes that the running flush waits for."""
        self._ahead: dict[ObjectWrite, int] = {}
        """Incomplete writes that were sent ahead of the running flush -> their request numbers."""

    def completed(self, write: ObjectWrite) -> None:
        """Every member has accepted a write."""
        state = write.state
        if self._ahead and self._ahead.get(write) == write.request:
            del self._ahead[write]
            self._flushing.add(state.group)
            state.flush = max(state.flush, self._begun - 1)
        else:
            self.groups.add(state.group)
            self.layers.add(state.layer)
            state.flush = self._begun

    def add(self, state: ObjectState) -> None:
        """An object has changed, on all its members or some."""
        self.groups.add(state.group)
        self.layers.add(state.layer)
        state.flush = self._begun

    def add_everything(self, pools: set[int]) -> None:
        """Flush all groups of these pools next time, to cover a previous holder's writes."""
        known = self._replicator.router.map.pools
        self.groups.update((pool, pg) for pool in pools for pg in range(len(known.get(pool, ()))))
        self.layers.add(ALL_LAYERS)

    def watch_losses(self, since: int, intact: Callable[[int], None]) -> None:
        """Start watching for lost writes, as the new holder.

        Args:
            since: the last epoch up to which nothing was lost, if this process inherits unflushed
                writes from a predecessor that died; else 0.
            intact: called with each such epoch from now on.
        """
        self.on_intact = intact
        now = self._replicator.router.map
        self.map_changed(since or now.epoch, now)

    def map_changed(self, since: int, new: ClusterMap) -> None:
        """Note whether unflushed changes were lost with the members that left since an epoch."""
        lost = lost_groups(self.groups | self._flushing, since, new)
        for pool, pg in sorted(lost):
            log.error(
                "VDI %d: group %d of pool %d lost every member with unflushed writes",
                self._replicator.vdi, pg, pool,
                extra=fields(event="lost-writes", vdi=self._replicator.vdi),
            )  # fmt: skip
        if lost:
            self.lose(lost)
        if not self.lost:
            self.on_intact(new.epoch)

    def lose(self, groups: set[Group]) -> None:
        """Every member that had the unflushed changes of these groups is lost."""
        self.losses += 1
        self.lost |= groups
        self._turn(is_losing=not self._is_over)
        self._replicator.fail_groups(groups)

    async def wait_lost(self) -> None:
        """Wait until writes are lost, and the map is to be repaired."""
        while not self.is_losing:
            await self.turned.wait()

    def repaired(self, losses: int) -> None:
        """The map names only what the first `losses` losses have left; more may have come since."""
        if losses == self.losses:
            self.lost = set()
            self.on_intact(self._replicator.router.map.epoch)
            self._turn(is_losing=False)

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
        router = self._replicator.router
        self._flushing, self.groups = self.groups, set()
        layers, self.layers = self.layers, set()
        self._begun = number = self._begun + 1
        try:
            while self._flushing:
                cluster_map = router.map
                if await self._flushed(self._members(self._flushing), _one(layers)):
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
                self.groups |= self._flushing
                self.layers |= layers
            self._flushing = set()
        self._check_usable()
        self.covered = number

    def _members(self, groups: set[Group]) -> set[int]:
        pools = self._replicator.router.map.pools
        return {node for pool, pg in groups for node in pools[pool][pg].members}

    async def _flushed(self, nodes: set[int], layer: int) -> bool:
        finished = trio.Event()
        outcome: list[bool] = []

        def done(good: bool) -> None:
            outcome.append(good)
            finished.set()

        if not self._flush_nodes(nodes, layer, done):
            return False
        await finished.wait()
        return outcome[0]

    def _check_usable(self) -> None:
        vdi = self._replicator.vdi
        if self._replicator.fenced:
            raise FencedError(f"VDI {vdi} was taken over by another holder")
        if not self._intact:
            raise LostWritesError(f"VDI {vdi}: unflushed writes were lost with their nodes")

    def flush_directly(
        self, done: Callable[[bool], None], behind: Collection[ObjectWrite] = ()
    ) -> bool:
        """Start what `make_durable` does, without a task; only while no other flush runs.

        Args:
            behind: writes that are sent and not complete. They are made durable, too.

        Returns:
            False: the fast path does not apply; nothing was started. Else `done` is called once,
            with False if `make_durable` must do it after all, once these writes are complete.
        """
        if not (self.groups or behind) or self._replicator.fenced or not self._intact:
            return False
        router = self._replicator.router
        taken, layers = self.groups, self.layers
        groups, began_with = taken.copy(), router.map
        for write in behind:
            state = write.state
            groups.add(state.group)
            layers.add(state.layer)
            self._ahead[write] = write.request
        self._begun = number = self._begun + 1

        def flushed(good: bool) -> None:
            if router.map is not began_with:
                now = router.map.pools
                good = good and all(now[pool][pg].changed <= began_with.epoch for pool, pg in taken)
            good = good and self._intact and not self._ahead
            self._flushing, self._ahead = set(), {}
            if good:
                self.covered = number
            else:
                self._give_back(taken, layers)
            done(good)

        self._flushing, self.groups, self.layers = taken, set(), set()
        if not self._flush_nodes(self._members(groups), _one(layers), flushed):
            self._flushing, self._ahead = set(), {}
            self._give_back(taken, layers)
            return False
        return True

    def _give_back(self, groups: set[Group], layers: set[int]) -> None:
        self.groups |= groups
        self.layers |= layers

    @property
    def oldest(self) -> int | None:
        """The number of the flush in flight, if there is one."""
        return self._begun if self._flushing else None

    def why_stalled(self) -> str:
        """Return why the flush in flight is stalled."""
        router = self._replicator.router
        away = {node for node in self._members(self._flushing) if router.link(node) is None}
        if nodes := ", ".join(map(str, sorted(self._unanswered | away))):
            return f"a flush waits for node {nodes}"
        return "a flush waits for a stable cluster map"

    def _flush_nodes(self, nodes: set[int], layer: int, done: Callable[[bool], None]) -> bool:
        """Send FLUSH to all `nodes`, if all are linked; `done` is told whether all did it."""
        replicator = self._replicator
        links = list(filter(None, map(replicator.router.link, nodes)))
        if len(links) < len(nodes):
            return False
        unanswered = self._unanswered = set(nodes)
        good = True

        def answer(link: Link, header: Header | None, payload: memoryview | None) -> None:
            nonlocal good
            unanswered.discard(link.node)
            if header is None or header.status:
                good = False
                if header is not None and header.status == Status.FENCED:
                    replicator.fence(describe(bytes(payload or b"")))
            if not unanswered:
                done(good)

        flags = FLAG_BEHIND if self._ahead else 0
        request, vdi, token = next_request(), replicator.vdi, replicator.token
        unsealed = prepare(_FLUSH, flags, request, 0, vdi, 0, 0, token, 0, 0, 0, 0, layer, 0, 0)
        for link in links:
            link.pending[request] = answer
            link.connection.send_prepared(unsealed)
        return True


def lost_groups(groups: Iterable[Group], since: int, new: ClusterMap) -> set[Group]:
    """Return the groups that lost, since an epoch, every member that had their unflushed writes."""
    return {(pool, pg) for pool, pg in groups if new.pools[pool][pg].lost > since}


def _one(layers: set[int]) -> int:
    """Return the one layer to flush, or `ALL_LAYERS`."""
    return next(iter(layers)) if len(layers) == 1 else ALL_LAYERS
