"""Sending the writes of one holder to all members of their groups, until all have answered.

Always holds:
- A write goes to all members of its group or to none: while the group takes no writes, or one of
  them is not linked, it is parked, and sent again as soon as that may have changed.
- When a group changes, writes in flight are resent to all its members, in the order of the
  versions; replies to the earlier attempt are ignored.
- An object's writes are first sent in the order of their versions, gathered or not.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter

import trio
from xxhash import xxh3_64_intdigest

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.wire import (
    BASE,
    FLAG_BEHIND,
    FLAG_EARLY,
    HEADER,
    MAX_WRITES,
    Buffer,
    Op,
    prepare,
    prepare_writes,
)
from sheepfs.net.large_frames import Outgoing
from sheepfs.net.link import Link, next_request, next_requests
from sheepfs.net.router import Router
from sheepfs.replication.object_writes import Group, ObjectState, ObjectWrite
from sheepfs.replication.stalls import why_silent
from sheepfs.runtime import poller
from sheepfs.runtime.buffers import LARGE_BYTES

RETRY_S = 0.02
BATCH_WRITES = MAX_WRITES
BATCH_BYTES = 256 << 10
GATHER_S = 0.01
"""Gathered writes are sent when any of these three limits is reached."""
LARGEST_ROW = 32 << 10
"""An uncached write of more bytes has its own frame, which saves copying them."""
MOST_UNREPORTED_BYTES = 16 << 20
"""A quarter of the least room that a node reports."""

_WRITE, _FLUSH = int(Op.WRITE), int(Op.FLUSH)
_by_version = attrgetter("version")
_pack_header = HEADER.pack
_Part = tuple[bytes, Buffer]
"""Header and data of one write in a batch."""
_Run = tuple[Sequence[Link], dict[int, ObjectWrite], list[_Part]]
"""Writes that go to the same links: these, the writes by their numbers, and their parts."""


class Sender:
    """Sends the writes of one attach.

    Attributes:
        token: of the attach.
        under_way: the writes in flight, in the order of the versions.
        gathered: those of them that wait to share a frame. The commit lane adds to them too.
        routes: the links to all members of the groups that were written under the present map.
        makers: the nodes that have made an object, and refused nothing for lack of room since.
            Their word that they have room says nothing of inodes and descriptors.
    """

    def __init__(self, router: Router, vdi: int, token: int) -> None:
        self.under_way: dict[ObjectWrite, None] = {}
        self.makers: set[int] = set()
        self._router = router
        self._vdi = vdi
        self.token = token
        self._parked: dict[ObjectWrite, None] = {}
        self.routes: dict[Group, list[Link]] = {}
        self._shared_routes: dict[frozenset[Link], list[Link]] = {}
        """Groups with the same members have the same list."""
        self._retry = trio.Event()
        self.gathered: dict[ObjectWrite, None] = {}
        self.gathered_bytes = 0
        self._gathers_all = False
        self._is_awaited = False
        """An uncached write is among those gathered."""
        self._is_timed = False
        """What is gathered will be sent within `GATHER_S`."""
        self._timer_wanted = trio.Event()
        self._poller = poller.current()

    def send(self, *writes: ObjectWrite) -> None:
        """Send writes to all members of their groups, or park them.

        An early acknowledged write is held back briefly, to share a frame with others.
        """
        for write in writes:
            if write.flags & FLAG_EARLY:
                if not self._is_timed:
                    self._start_timer()
            elif self._gathers_all and write.op == _WRITE and 0 < write.span <= LARGEST_ROW:
                self._is_awaited = True
            else:
                if self.gathered:
                    self.send_gathered()
                self._send_one(write)
                continue
            self.gathered[write] = None
            self.gathered_bytes += write.span
            if len(self.gathered) >= BATCH_WRITES or self.gathered_bytes >= BATCH_BYTES:
                self.send_gathered()

    @contextmanager
    def gathering(self) -> Iterator[None]:
        """Let the small uncached writes of the block share frames too. It must not await."""
        self._gathers_all = True
        try:
            yield
        finally:
            self._gathers_all = False
            if self._is_awaited:
                self.send_gathered()

    def _start_timer(self) -> None:
        self._is_timed = True
        if self._poller is None:
            self._timer_wanted.set()
        else:
            self._poller.call_later(GATHER_S, self._time_is_up)

    def _time_is_up(self) -> None:
        self._is_timed = False
        self.send_gathered()

    def send_gathered(self) -> None:
        """Send the gathered writes now, in one frame for each node."""
        gathered, self.gathered = self.gathered, {}
        self.gathered_bytes, self._is_awaited = 0, False
        if gathered:
            self._send_batch(gathered)

    def send_flush(self, links: list[Link], layer: int, is_behind: bool) -> int:
        """Send a flush of a layer, and return its number.

        Args:
            is_behind: it covers unanswered writes too, and goes with those that are gathered.
        """
        if is_behind and self.gathered:
            gathered, self.gathered = self.gathered, {}
            self.gathered_bytes, self._is_awaited = 0, False
            links = links.copy()
            request = self._send_batch(gathered, links, layer)
        else:
            if is_behind:
                self.send_gathered()
            request = next_request()
        if links:
            flags, vdi, token = FLAG_BEHIND if is_behind else 0, self._vdi, self.token
            header = prepare(_FLUSH, flags, request, 0, vdi, 0, 0, token, 0, 0, 0, 0, layer, 0, 0)
            for link in links:
                link.connection.send_prepared(header)
        return request

    def _send_one(self, write: ObjectWrite) -> None:
        links = self._links_for(write)
        if not links:
            return
        write.request = request = next_request()
        write.epoch = epoch = self._router.map.epoch
        write.left = len(links)
        state, payload = write.state, write.payload
        if write.base is not None:
            payload = BASE.pack(write.base.layer) + payload
        pool, pg = state.group
        is_large = len(payload) >= LARGE_BYTES
        unsealed = prepare(
            write.op, write.flags, request, epoch, self._vdi, pool, pg, self.token,
            state.oid, write.offset, write.span, write.prev, write.version,
            len(payload), xxh3_64_intdigest(payload) if payload and not is_large else 0,
        )  # fmt: skip
        large = Outgoing(unsealed, payload) if is_large else None
        for link in links:
            link.changes[request] = write
            if large:
                link.connection.send_large(large)
            else:
                link.connection.send_prepared(unsealed, payload)

    def _send_batch(
        self, writes: Iterable[ObjectWrite], to_flush: list[Link] | None = None, layer: int = 0
    ) -> int:
        """Return the number of the frames. Links whose frame is their flush leave `to_flush`."""
        request = next_request()  # Lower than those in it: numbers only grow.
        shares: defaultdict[Link, list[_Part]] = defaultdict(list)
        for links, numbered, parts in self._pack(writes):
            for link in links:
                link.changes.update(numbered)
                shares[link] += parts
        former = None
        for link, share in shares.items():
            flush = None
            if to_flush and link in to_flush:
                to_flush.remove(link)
                flush = self._vdi, self.token, layer
            # With as many nodes as copies all get the same: it is hashed and encrypted once.
            if (share, flush) != former:
                former, frame = (share, flush), prepare_writes(request, share, flush)
            link.connection.send_prepared(*frame)
        return request

    def _pack(self, writes: Iterable[ObjectWrite]) -> list[_Run]:
        """Number and encode writes, or park them; neighbours with the same members form a run."""
        routes, epoch, vdi, token = self.routes, self._router.map.epoch, self._vdi, self.token
        runs: list[_Run] = []
        links: Sequence[Link] = ()
        for write, request in zip(writes, next_requests(), strict=False):
            state = write.state
            pool, pg = group = state.group
            if routes.get(group) is not links:
                links = self._links_for(write)
                if not links:
                    continue
                numbered: dict[int, ObjectWrite] = {}
                parts: list[_Part] = []
                runs.append((links, numbered, parts))
            write.request = request
            write.epoch = epoch
            write.left = len(links)
            numbered[request] = write
            parent = 0 if write.base is None else write.base.layer
            header = _pack_header(
                0, write.op, write.flags, 0, parent, request, epoch, vdi, pool, pg, token,
                state.oid, write.offset, write.span, write.prev, write.version,
            )  # fmt: skip
            parts.append((header, write.payload))
        return runs

    def _links_for(self, write: ObjectWrite) -> Sequence[Link]:
        """Return where to send a write; if that is nowhere, park it."""
        group = write.state.group
        links = self.routes.get(group) or self._route(group)
        if links is None:
            self.park(write)
            return ()
        for link in links:
            if link.lost:
                del self.routes[group]
                return self._links_for(write)  # It may only have been idle: dial at once.
        return links

    def _route(self, group: Group) -> list[Link] | None:
        """Return links to all members, if the group takes writes and all of them are linked."""
        cluster_map = self._router.map
        pool, pg = group
        if not cluster_map.writable(pool, pg):
            return None
        members = cluster_map.pools[pool][pg].members
        links = list(filter(None, map(self._router.established, members)))
        if len(links) < len(members):
            return None
        links = self.routes[group] = self._shared_routes.setdefault(frozenset(links), links)
        return links

    def has_room(self, group: Group) -> bool:
        """Return whether all members of a group are linked and far from full."""
        links = self.routes.get(group) or self._route(group)
        if links is None:
            return False
        for link in links:  # noqa: SIM110 (a generator takes three times as long)
            if not link.has_room:
                return False
        return True

    def is_nearly_full(self, group: Group) -> bool:
        """Return whether a member of a group has said that it has little room."""
        links = self.routes.get(group) or self._route(group) or ()
        return any(link.is_nearly_full for link in links)

    def can_make(self, group: Group) -> bool:
        """Return whether `has_room` can be trusted for a new object."""
        for link in self.routes.get(group) or self._route(group) or ():
            if link.node not in self.makers or link.unreported_bytes > MOST_UNREPORTED_BYTES:
                return False
        return True

    def count_with_room(self, states: Sequence[ObjectState]) -> int:
        """Return for how many of the first objects `has_room` holds."""
        routes = self.routes
        checked: Sequence[Link] = ()
        for count, state in enumerate(states):
            if routes.get(state.group) is not checked:
                if not self.has_room(state.group):
                    return count
                checked = routes[state.group]
        return len(states)

    def forget_routes(self) -> None:
        """Invalidate the cached links of all groups."""
        self.routes.clear()
        self._shared_routes.clear()

    def take_back(self, write: ObjectWrite) -> None:
        """Withdraw a write; replies to it are ignored from now on."""
        write.request = 0
        if write in self.under_way:
            del self.under_way[write]
            write.state.writes.remove(write)
        self._parked.pop(write, None)
        self.gathered.pop(write, None)

    def park(self, write: ObjectWrite) -> None:
        """Send a write again a little later, or as soon as the map or a link changes."""
        if write in self.under_way:
            write.request = 0
            self._parked[write] = None
            self._retry.set()

    def send_parked(self) -> None:
        """Resend the parked writes."""
        self.forget_routes()
        self._send_again(list(self._parked))

    def send_stale(self, new: ClusterMap) -> None:
        """Resend writes that predate their group's last change, or may not have arrived."""
        pools = new.pools

        def is_stale(write: ObjectWrite) -> bool:
            pool, pg = write.state.group
            return not write.request or pools[pool][pg].changed > write.epoch

        self._send_again([write for write in self.under_way if is_stale(write)])

    def _send_again(self, writes: list[ObjectWrite]) -> None:
        for write in sorted({*writes, *self.gathered}, key=_by_version):
            if write in self.under_way:
                self._parked.pop(write, None)
                self.gathered.pop(write, None)
                self._send_one(write)

    async def run(self) -> None:
        """Send parked and gathered writes when they are due, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._retry_parked)
            while True:
                await self._timer_wanted.wait()
                self._timer_wanted = trio.Event()
                await trio.sleep(GATHER_S)
                self._time_is_up()

    async def _retry_parked(self) -> None:
        while True:
            await self._retry.wait()
            self._retry = trio.Event()
            await trio.sleep(RETRY_S)
            self.send_parked()

    @property
    def oldest(self) -> ObjectWrite | None:
        """Return the oldest write in flight; None if there is none."""
        return next(iter(self.under_way), None)

    def why_stalled(self) -> str:
        """Return why the oldest write is stalled; at least one must be in flight."""
        group, cluster_map = next(iter(self.under_way)).state.group, self._router.map
        if group in cluster_map.unwritten and self._route(group):
            return (
                f"group {group[1]} is still comparing its copies after an outage, or needs etcd to"
                " record its first write"
            )
        return why_silent(self._router, group)
