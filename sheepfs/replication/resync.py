"""Opening objects: making sure that an object's replicas are equal before it is used.

Always holds:
- All `sync` members are asked for their version. If they differ, one copy is chosen, and the others
  get it before the object counts as open. Within a version, one lineage never overrules two equal.
- Joining members have no vote. If members differ, joining ones get the chosen copy as well, or
  learn that they lack it. So none becomes a `sync` member with a write that was undone, or without
  one that was kept. After a holder's unclean end, a joining member may be the only one to differ.
- A copy that cannot be read completely is never chosen (I11). Any other copy of a `sync` member
  will do, because they differ only in writes that were not acknowledged.
- After a holder's unclean end, a member flushes before its version counts. Otherwise an outage
  could change bytes that were read (I2), and no flush would report that.
- A write to an object that is merely unknown asks without a task. That can only find the replicas
  equal: at any other answer, or a new map, a task begins anew.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from sheepfs.core.errors import (
    CorruptError,
    FencedError,
    NoSpaceError,
    ObjectNotFoundError,
    RetryableError,
    SheepError,
)
from sheepfs.core.geometry import describe_oid
from sheepfs.core.majority import majority
from sheepfs.core.wire import NOT_COMPARED, STAT_ID, STAT_ROW, Header, Op, prepare
from sheepfs.net.link import Link, next_request
from sheepfs.net.router import Router
from sheepfs.replication.object_writes import EQUAL, Group, ObjectState, ObjectWrite, Replicas
from sheepfs.replication.stalls import why_silent
from sheepfs.replication.unflushed import ALL_LAYERS, Unflushed
from sheepfs.runtime.tasks import gather

log = logging.getLogger(__name__)

RETRY_S = 0.02
STAT_TIMEOUT_S = 5.0
REPAIR_TIMEOUT_S = 10.0

_Stamps = dict[int, tuple[int, ...]]
"""Object -> its version and lineage on one node: zeros if it does not tell, or `NOT_COMPARED`."""


class Resyncer:
    """Opens the objects of one holder.

    Args:
        on_opened: called when an object is open, or with the reason why it cannot be.
        on_fenced: called with the reason when a member says that another holder has taken over.

    Attributes:
        failed: an object could not be resynced on all members.
        flushes_first: the members may have unflushed writes of an earlier holder.
    """

    def __init__(
        self,
        router: Router,
        nursery: trio.Nursery,
        unflushed: Unflushed,
        vdi: int,
        token: int,
        *,
        on_opened: Callable[[ObjectState, SheepError | None], None],
        on_fenced: Callable[[str], None],
    ) -> None:
        self.failed = self.flushes_first = False
        self._repairs: Counter[int] = Counter()
        """Node -> how many repairs it was asked for."""
        self._flushed: dict[int, int] = {}
        """Node -> its `_repairs` when it last began a flush that succeeded."""
        self._opening: dict[ObjectState, None] = {}
        self._asking: dict[ObjectState, int] = {}
        """Those that are opened without a task -> the number of their STAT."""
        self._is_over = False
        self._router = router
        self._unflushed = unflushed
        self._vdi, self._token = vdi, token
        self._on_opened, self._on_fenced = on_opened, on_fenced
        self._nursery = nursery

    async def open(self, state: ObjectState) -> None:
        """Make sure that an object's replicas are equal and its version known.

        Raises:
            ObjectNotFoundError: no replica has it.
            CorruptError: no replica can give it.
            FencedError: another mount took the VDI over.
        """
        if state.replicas is EQUAL:
            return
        finished = trio.Event()
        outcome: list[SheepError | None] = []

        def done(error: SheepError | None) -> None:
            outcome.append(error)
            finished.set()

        state.waiters.append(done)
        self.open_soon(state)
        await finished.wait()
        if isinstance(outcome[0], ObjectNotFoundError):
            raise ObjectNotFoundError(f"{describe_oid(state.oid)}: no replica has it")
        if isinstance(outcome[0], FencedError):
            raise FencedError(str(outcome[0]))
        if outcome[0]:
            raise CorruptError(f"{describe_oid(state.oid)}: no replica can serve it")

    async def find_equal(self, oids: Sequence[int]) -> dict[int, int]:
        """Return the versions of the objects whose replicas are equal. Each node is asked once.

        It repairs nothing and does not try again. The caller opens the other objects, which also
        reports any error.

        Args:
            oids: up to `MOST_STAT_IDS` objects.
        """
        cluster_map = self._router.map
        by_group: dict[Group, list[int]] = defaultdict(list)
        for oid in oids:
            by_group[cluster_map.place(oid)].append(oid)
        groups = {
            (pool, pg): cluster_map.pools[pool][pg]
            for pool, pg in by_group
            if cluster_map.writable(pool, pg)
        }
        by_node: dict[int, list[int]] = defaultdict(list)
        for place, group in groups.items():
            for node in group.sync:
                by_node[node] += by_group[place]
        told = dict(await gather(lambda node: self._stat_many(node, by_node[node]), list(by_node)))
        equal: dict[int, int] = {}
        for (pool, pg), group in groups.items():
            agreed = _agreed(by_group[pool, pg], [told[node] for node in group.sync])
            for oid in await self._doubted(group.joining, agreed):
                del agreed[oid]
            if self._router.map.pools[pool][pg] == group:
                equal |= {oid: version for oid, (version, _) in agreed.items()}
        return equal

    async def _doubted(self, joining: Sequence[int], agreed: _Stamps) -> set[int]:
        """Return the objects of which a joining node may count another copy as in sync.

        The last write of a holder that died may have reached only that node, or all but that one.
        """
        doubted: set[int] = set()
        for node in joining if self.flushes_first and agreed else ():
            told = await self._stat_many(node, list(agreed))
            doubted.update(o for o in agreed if told.get(o) not in (agreed[o], NOT_COMPARED))
        return doubted

    async def _stat_many(self, node: int, oids: Sequence[int]) -> _Stamps:
        """Return what a node has of some objects; nothing if it does not tell."""
        if (link := self._router.link(node)) is None:
            return {}
        # The header names no object. A node of an earlier release ignores the ids, and would
        # suspect damage if it lacked the one in the header.
        fields = self._fields(oids[0]) | {"oid": 0}
        try:
            await self._flush_if_due(link)
            ids = b"".join(map(STAT_ID.pack, oids))
            _, body = await link.call(Op.STAT, ids, timeout_s=STAT_TIMEOUT_S, **fields)
        except SheepError as error:
            log.debug("node %d does not tell the versions of many objects: %s", node, error)
            return {}
        if len(body) != len(oids) * STAT_ROW.size:
            return {}
        return dict(zip(oids, STAT_ROW.iter_unpack(body), strict=True))

    def open_soon(self, state: ObjectState) -> None:
        """Open in a task; the object's queued writes proceed once it is open."""
        if not state.opening:
            state.opening = True
            self._opening[state] = None
            self._nursery.start_soon(self._open, state)

    def open_for_write(self, state: ObjectState) -> None:
        """Like `open_soon`, but cheap if the replicas are equal.

        Each object's first write after an attach comes here, and on a large disk most writes do.
        """
        if state.opening or state.replicas is not Replicas.UNKNOWN or not self._ask(state):
            self.open_soon(state)

    def _ask(self, state: ObjectState) -> bool:
        """Ask all sync members for an object's version; False if not all of them can be asked."""
        router, cluster_map = self._router, self._router.map
        pool, pg = cluster_map.place(state.oid)
        sync = cluster_map.pools[pool][pg].sync
        links = [link for node in sync if (link := router.link(node))]
        if len(links) < len(sync) or not cluster_map.writable(pool, pg):
            return False
        joining = cluster_map.pools[pool][pg].joining
        if self.flushes_first and (joining or any(map(self._must_flush, sync))):
            return False
        state.opening = True
        self._opening[state] = None
        self._asking[state] = request = next_request()
        found: list[tuple[int, int]] = []

        def answer(link: Link, header: Header | None, payload: memoryview | None) -> None:
            if self._asking.get(state) != request:
                return
            if header is None or header.status or state.replicas is not Replicas.UNKNOWN:
                self._leave_to_task(state)
                return
            found.append((header.version, header.span))
            if found[-1] != found[0]:
                self._leave_to_task(state)
            elif len(found) == len(links):
                del self._asking[state], self._opening[state]
                state.trust(header.version)
                self._on_opened(state, None)

        unsealed = prepare(
            Op.STAT, 0, request, cluster_map.epoch, self._vdi, pool, pg, self._token,
            state.oid, 0, 0, 0, 0, 0, 0,
        )  # fmt: skip
        for link in links:
            link.pending[request] = answer
            link.connection.send_prepared(unsealed)
        return True

    def _leave_to_task(self, state: ObjectState) -> None:
        del self._asking[state]
        self._nursery.start_soon(self._open, state)

    def stop_asking(self) -> None:
        """Ignore the answers that are under way, because the map has changed."""
        for state in list(self._asking):
            self._leave_to_task(state)

    def end(self) -> None:
        """Make no further attempts, because the attach has ended."""
        self._is_over = True
        self.stop_asking()

    @property
    def oldest(self) -> ObjectState | None:
        """Return the object that writes have waited for longest; None if none do."""
        return next((state for state in self._opening if state.queue), None)

    def why_stalled(self) -> str:
        """Return why that object is not open yet."""
        state = next(state for state in self._opening if state.queue)
        return why_silent(self._router, state.group)

    async def _open(self, state: ObjectState) -> None:
        failure: SheepError | None = None
        try:
            damaged: set[int] = set()
            while not await self._resync(state, damaged):
                if self._is_over:
                    raise FencedError("this mount does not hold the disk any more")
                with trio.move_on_after(RETRY_S):
                    await self._router.wait_map()
        except SheepError as error:
            failure = error
        if isinstance(failure, FencedError):
            self._on_fenced(str(failure))
        elif failure is not None:
            log.error("%s: %s", describe_oid(state.oid), failure)
        if failure is not None and not isinstance(failure, ObjectNotFoundError):
            # What no member has is the same everywhere: it was just discarded, or is lost.
            self.failed = True
        del self._opening[state]
        self._on_opened(state, failure)

    async def _resync(self, state: ObjectState, damaged: set[int]) -> bool:
        """Ask all sync members for the version, resync those that differ; True when all agree.

        Args:
            damaged: nodes whose copy turned out to be unreadable; this call may add to it.
        """
        router = self._router
        cluster_map = router.map
        pool, pg = cluster_map.place(state.oid)
        group = cluster_map.pools[pool][pg]
        if not cluster_map.writable(pool, pg):
            return False
        found = await self._stat_members(state, group.sync)
        if len(found) < len(group.sync) or router.map.pools[pool][pg] != group:
            return False
        copies = {node: copy for node, copy in found.items() if copy is not None}
        if not copies:
            raise ObjectNotFoundError("it belongs to the disk, but no replica has it")
        if len(set(found.values())) > 1:
            copies = {node: copy for node, copy in copies.items() if node not in damaged}
            if not copies:
                raise CorruptError("replicas differ, and all are damaged")
        best = (min if state.replicas is Replicas.OVERFULL else max)(copies.values())
        best = majority(copy for copy in copies.values() if copy[0] == best[0]) or best
        behind = [node for node in found if found[node] != best]
        sources = [node for node in copies if copies[node] == best]
        source = next((node for node in sources if node not in damaged), None)
        if not behind:
            if write := next((each for each in state.queue if each.damaged == best[0] != 0), None):
                await self._repair_edges(write, group.sync)
                if router.map is not cluster_map:
                    return False
            if not await self._resync_joining(state, group.joining, best, source, damaged):
                return False
            if router.map.pools[pool][pg] != group:
                return False  # A new member may have fetched a copy before that was repaired.
            state.trust(best[0])
            return True
        assert source is not None, "where versions differ, damaged copies are left out"
        log.log(
            # A postponed write is undone after each attempt, and its stall is logged once.
            logging.DEBUG if state.postponed else logging.WARNING,
            "%s: replicas differ; node %s gets the copy of node %d",
            describe_oid(state.oid), ", ".join(map(str, behind)), source,
        )  # fmt: skip
        # A node that joins, now or during the repair, may fetch the copy that is replaced.
        state.distrust()
        for node in behind:
            await self._repair(node, state.oid, source, damaged)
        # Copy and source may still be in the page cache of their nodes.
        self._unflushed.add(state)
        return False

    async def _stat_members(
        self, state: ObjectState, nodes: Sequence[int]
    ) -> dict[int, tuple[int, int] | None]:
        """Return the version and lineage of each node that answers; None if it has no good copy.

        No node is asked unless all are connected. Raises SheepError: a retry cannot help.
        """
        links = [link for node in nodes if (link := self._router.link(node))]
        if len(links) < len(nodes):
            return {}
        found: dict[int, tuple[int, int] | None] = {}
        refused: list[SheepError] = []
        async with trio.open_nursery() as nursery:
            for link in links:
                nursery.start_soon(self._stat, link, state, found, refused)
        if refused:
            raise refused[0]
        return found

    async def _resync_joining(
        self,
        state: ObjectState,
        joining: Sequence[int],
        agreed: tuple[int, int],
        source: int | None,
        damaged: set[int],
    ) -> bool:
        """Give joining nodes the copy on which all sync members agree; False to try again."""
        if not state.is_uneven and await self._doubted(joining, {state.oid: agreed}):
            state.distrust()
            self._unflushed.add(state)
        if not state.is_uneven or source is None:
            return True
        # Members that join have no say, but may have a newer copy.
        for node in joining:
            if not await self._repair(node, state.oid, source, damaged):
                return False
            # An outage could undo the repair. If the node is a sync member by then, its old copy
            # could win.
            if not await self._has_flushed(node):
                return False
        return True

    async def _repair_edges(self, write: ObjectWrite, nodes: tuple[int, ...]) -> None:
        """Let the members repair the damage for which none of them has accepted a write.

        A misaligned write needs two blocks, and each member may have a good copy of only one. The
        members take turns, because a member under repair is no source for the others.
        """
        for link in filter(None, map(self._router.link, nodes)):
            fields = self._fields(write.state.oid)
            written = {**fields, "offset": write.offset, "span": write.span}
            with suppress(SheepError):  # A read that meets damage starts the repair.
                await link.call(Op.READ, b"", timeout_s=STAT_TIMEOUT_S, **written)
            with suppress(SheepError):  # The member answers when the repair has ended.
                await link.call(Op.STAT, b"", timeout_s=REPAIR_TIMEOUT_S, **fields)

    async def _stat(
        self,
        link: Link,
        state: ObjectState,
        found: dict[int, tuple[int, int] | None],
        refused: list[SheepError],
    ) -> None:
        try:
            header, _ = await self._call_stat(link, state.oid)
            found[link.node] = (header.version, header.span)
        except (ObjectNotFoundError, CorruptError):
            found[link.node] = None
        except RetryableError as error:
            # A node whose disk failed is voted out soon, like one that does not answer.
            log.debug("stat of %s at node %d: %s", describe_oid(state.oid), link.node, error)
        except SheepError as error:
            refused.append(error)

    async def _call_stat(self, link: Link, oid: int) -> tuple[Header, bytes]:
        """Ask a member for a version, after a flush if one is due. Raises as `Link.call`."""
        await self._flush_if_due(link)
        return await link.call(Op.STAT, b"", timeout_s=STAT_TIMEOUT_S, **self._fields(oid))

    async def _has_flushed(self, node: int) -> bool:
        """Have a node flush if that is due; False if it has to be asked again."""
        if self._must_flush(node):
            if (link := self._router.link(node)) is None:
                return False
            try:
                await self._flush_if_due(link)
            except RetryableError:
                return False
        return True

    async def _flush_if_due(self, link: Link) -> None:
        if self._must_flush(link.node):
            with suppress(NoSpaceError):  # A full node must serve reads (I14).
                await self._flush(link)

    def _must_flush(self, node: int) -> bool:
        return self.flushes_first and self._flushed.get(node) != self._repairs[node]

    async def _flush(self, link: Link) -> None:
        """Have a node make all its changes durable. Raises as `Link.call`."""
        repairs = self._repairs[link.node]
        await link.call(
            Op.FLUSH, vdi=self._vdi, token=self._token, version=ALL_LAYERS,
            timeout_s=REPAIR_TIMEOUT_S,
        )  # fmt: skip
        self._flushed[link.node] = repairs

    async def _repair(self, node: int, oid: int, source: int, damaged: set[int]) -> bool:
        """Have a node take over the copy of `source`, which may turn out damaged.

        Returns:
            True if it did, or if it is joining and now knows that it lacks this copy.
        """
        link = self._router.link(node)
        if link is None:
            return False
        try:
            await link.call(
                Op.REPAIR,
                b"",
                span=source,
                timeout_s=REPAIR_TIMEOUT_S,
                **self._fields(oid),
            )
        except CorruptError as error:
            log.error("%s at node %d: %s", describe_oid(oid), source, error)
            damaged.add(source)
        except SheepError as error:
            log.info("repair of %s at node %d: %s", describe_oid(oid), node, error)
        else:
            return True
        finally:
            self._repairs[node] += 1
        return False

    def _fields(self, oid: int) -> dict[str, int]:
        return {**self._router.map.address(oid), "vdi": self._vdi, "token": self._token}


def _agreed(oids: Sequence[int], members: Sequence[_Stamps]) -> _Stamps:
    """Return the versions and lineages of those objects that all members have alike."""
    agreed = {}
    for oid, *copies in zip(oids, *[map(stamps.get, oids) for stamps in members], strict=True):
        version, _ = first = copies[0] or (0, 0)
        if version and copies.count(first) == len(copies):
            agreed[oid] = first
    return agreed
