"""How new cluster maps reach a router from storage daemons.

Always holds:
- A client subscribes to two nodes. A daemon follows etcd, and only the leader pushes to it.
- Pushes are hints. What they miss is fetched, from one node at a time, when a ping or a refusal
  shows a newer epoch. That needs no etcd (I10).
- Maps are taken only from nodes that the router has dialled itself.
Source: docs/internals/maps.md.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import SheepError
from sheepfs.core.map_delta import digest_of, last_epoch
from sheepfs.core.wire import Buffer, Header, MapRequest, Op
from sheepfs.net.link import Link, ignore_answer, next_request

log = logging.getLogger(__name__)

SOURCES = 2
"""One of them may be the node whose failure the next map tells of."""
CLIENT_GRACE_S = 0.05
DAEMON_GRACE_S = 0.25
"""How long a map that others have may take to come by itself."""
PAGE_TIMEOUT_S = 1.0


class MapFeed:
    """Subscribes to new maps, and fetches those that no push has brought.

    Args:
        known_map: returns the newest map that the receiver has.
        deliver: gives the receiver a map, or deltas from `known_map`, as they came in a frame.
    """

    def __init__(
        self,
        known_map: Callable[[], ClusterMap],
        deliver: Callable[[bytes], None],
        *,
        is_daemon: bool,
    ) -> None:
        self.sources: list[Link] = []
        self._known_map = known_map
        self._deliver = deliver
        self._is_daemon = is_daemon
        self._ahead: tuple[Link, int] | None = None
        """The node that last showed a newer epoch, and that epoch."""
        self._is_behind = trio.Event()
        self._fetching = trio.Lock()

    def take(self, link: Link, payload: Buffer, epoch: int = 0) -> None:
        """Take a push, or the payload and epoch of STALE_EPOCH. An empty one only tells of news."""
        lines = bytes(payload)
        epoch = epoch or (last_epoch(lines) if lines else self._known_map().epoch + 1)
        self._deliver(lines)
        self._heard_of(link, epoch)

    def ping_answered(self, link: Link, reply: Header) -> None:
        """Note the epoch of a node's map."""
        self._heard_of(link, reply.epoch)

    def _heard_of(self, link: Link, epoch: int) -> None:
        if epoch > self._known_map().epoch:
            self._ahead = link, epoch
            self._is_behind.set()

    def hint(self, link: Link) -> None:
        """Tell a node that it lacks this router's map."""
        epoch = self._known_map().epoch
        link.request(Op.MAP, next_request(), ignore_answer, flags=MapRequest.HINT, epoch=epoch)

    async def catch_up(self, link: Link) -> None:
        """Take a node's map if it is newer. Raises SheepError."""
        reply, _ = await link.call(Op.PING)
        await self._fetch(link, reply.epoch)

    async def run(self) -> None:
        """Fill gaps until cancelled."""
        while True:
            await self._is_behind.wait()
            self._is_behind = trio.Event()
            assert self._ahead is not None
            link, epoch = self._ahead
            await trio.sleep(DAEMON_GRACE_S if self._is_daemon else CLIENT_GRACE_S)
            try:
                await self._fetch(link, epoch)
            except SheepError as error:
                log.debug("no map from node %d: %s", link.node, error)

    async def _fetch(self, link: Link, epoch: int) -> None:
        async with self._fetching:
            known = self._known_map()
            if epoch <= known.epoch:
                return
            asked: dict[str, Any] = {
                "flags": MapRequest.CHANGES,
                "epoch": known.epoch,
                "version": digest_of(known),
            }
            reply, lines = await link.call(Op.MAP, b"", timeout_s=PAGE_TIMEOUT_S, **asked)
            page = lines
            while page and len(lines) < reply.span:
                _, page = await link.call(
                    Op.MAP, b"", timeout_s=PAGE_TIMEOUT_S, offset=len(lines), **asked
                )
                lines += page
            self._deliver(lines)

    def choose_sources(self, candidates: Sequence[Link]) -> None:
        """Keep two healthy sources, as far apart as the candidates allow."""
        known, before = self._known_map(), self.sources
        nodes = known.nodes
        kept = [link for link in before if link in candidates]
        fit = [link for link in dict.fromkeys((*kept, *candidates)) if _is_fit(known, link)]

        def nearness(link: Link) -> tuple[bool, bool]:
            first, other = nodes[fit[0].node], nodes[link.node]
            return first.rack == other.rack, first.zone == other.zone

        self.sources = (fit[:1] + sorted(fit[1:], key=nearness))[:SOURCES]
        for link in before:
            if link not in self.sources:
                link.request(Op.MAP, next_request(), ignore_answer, flags=MapRequest.UNSUBSCRIBE)
        for link in self.sources:
            if link not in before:
                link.request(Op.MAP, next_request(), self._subscribed, flags=MapRequest.SUBSCRIBE)

    def _subscribed(self, link: Link, header: Header | None, payload: memoryview | None) -> None:
        if header is not None:
            self._heard_of(link, header.epoch)


def _is_fit(cluster_map: ClusterMap, link: Link) -> bool:
    node = cluster_map.nodes.get(link.node)
    if node is None or link.lost:
        return False
    return node.state is not NodeState.DOWN and not cluster_map.sickness(node.id)
