"""The cluster as a client sees it: the newest map, and a live link to every node in it.

Always holds:
- `map` only moves to higher epochs of the same cluster.
- A link in `links` goes to the incarnation that the map names; to another one, nothing is sent.
- A node that cannot be reached is reported to the leader, by way of every node that can be.
- A silent connection is replaced: after a long network outage, TCP's backoff would delay the
  retransmission by as long again.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from uuid import uuid4

import trio

from sheepfs.core.clustermap import ClusterMap, Node, NodeState, endpoint
from sheepfs.core.errors import ProtocolError, SheepError, UnreachableError, UsageError
from sheepfs.core.wire import Buffer, Op
from sheepfs.net.epoch_checks import EpochChecks, take_mark
from sheepfs.net.greeting import connect
from sheepfs.net.link import Link, connect_node, ignore_answer, next_request
from sheepfs.net.transport import TCP, Network
from sheepfs.tasks import plain_errors, sleep_about

log = logging.getLogger(__name__)

RECONNECT_MIN_S = 0.02
RECONNECT_MAX_S = 1.0
CONNECT_TIMEOUT_S = 2.0
MAP_POLL_S = 1.0
POOL_POLL_S = 0.5
POOL_TIMEOUT_S = 10.0
PING_EVERY_S = 1.0
PING_TIMEOUT_S = 4.0


class Router:
    """Keeps links to all nodes of the map; tells listeners what changes.

    Args:
        cluster: the cluster's unique id.
        fetch_map: reads the map from etcd; used when no daemon pushes new maps.
        skip_node: a daemon does not link to itself.
    """

    def __init__(
        self,
        cluster: str,
        fetch_map: Callable[[], Awaitable[ClusterMap | None]],
        skip_node: int = 0,
        network: Network = TCP,
    ) -> None:
        self.map = ClusterMap(0, cluster)
        self.links: dict[int, Link] = {}
        self.heard: dict[tuple[int, int], float] = {}
        """(node, incarnation) -> when it last answered a ping; of nodes that are up."""
        self.client = uuid4().hex
        self.epochs = EpochChecks(self)
        self.on_map: list[Callable[[ClusterMap, ClusterMap], object]] = []
        """Called with (old, new) after each new map."""
        self.on_link: list[Callable[[Link], None]] = []
        """Called when a link is up."""
        self.on_lost: list[Callable[[Link], None]] = []
        """Called when a link has ended."""
        self.on_end: list[Callable[[], None]] = []
        """Called when the router stops, so that nothing waits for a node forever."""
        self._fetch_map = fetch_map
        self._skip_node = skip_node
        self._network = network
        self._nursery: trio.Nursery | None = None
        self._keepers: dict[int, trio.CancelScope] = {}
        self._map_event = trio.Event()
        self._link_event = trio.Event()
        self._retry = trio.Event()

    def link(self, node: int) -> Link | None:
        """Return the live link to a node, if there is one."""
        link = self.links.get(node)
        return None if link is None or link.lost else link

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the links until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                self._keep_links()
                nursery.start_soon(self._poll_map)
                task_status.started()
        finally:
            for listener in list(self.on_end):
                listener()

    def take_map(self, new: ClusterMap) -> None:
        """Take a map from wherever it came; older ones and other clusters' are dropped."""
        old = self.map
        if new.cluster != old.cluster or new.epoch <= old.epoch:
            return
        self.map = new
        self._map_event.set()
        self._map_event = trio.Event()
        self._keep_links()
        up = {(n.id, n.incarnation) for n in new.nodes.values() if n.state is not NodeState.DOWN}
        self.heard = {run: when for run, when in self.heard.items() if run in up}
        for listener in self.on_map:
            listener(old, new)
        self._give_up_on_lost(old)

    def _give_up_on_lost(self, old: ClusterMap) -> None:
        """Break the links to nodes that were voted out or found sick: they may never answer.

        Pending requests go to the remaining members. A node that is alive is reconnected.
        """
        for node in self.map.nodes.values():
            former = old.nodes.get(node.id)
            was_up = former is not None and former.state is not NodeState.DOWN
            has_sickened = self.map.sickness(node.id) and not old.sickness(node.id)
            is_out = node.state is NodeState.DOWN or has_sickened
            if was_up and is_out and (link := self.link(node.id)):
                link.give_up()

    def take_encoded(self, data: Buffer) -> None:
        """Take a map as it came in a frame."""
        try:
            self.take_map(ClusterMap.decode(data))
        except ProtocolError as error:
            log.warning("dropped a cluster map: %s", error)

    async def refresh(self) -> None:
        """Take the map that etcd has now. Raises UnreachableError, ProtocolError."""
        began = take_mark()
        found = await self._fetch_map()
        if found is not None and found.cluster == self.map.cluster:
            self.take_map(found)
            self.epochs.map_was_read(began)

    async def wait_map(self) -> None:
        """Wait for the next map."""
        await self._map_event.wait()

    async def wait_link(self) -> None:
        """Wait for the next link to a node."""
        await self._link_event.wait()

    async def wait_links(self, timeout_s: float) -> None:
        """Wait for links to all nodes that are up; return anyway after `timeout_s`."""
        up = [n.id for n in self.map.nodes.values() if n.state is not NodeState.DOWN]
        with trio.move_on_after(timeout_s):
            while not all(map(self.link, up)):
                await self.wait_link()

    async def wait_pool(self, copies: int) -> None:
        """Wait until the map has the pool with this many copies; required before using it.

        Raises:
            UnreachableError: nobody has made them within 10 s.
        """
        with trio.move_on_after(POOL_TIMEOUT_S):
            if copies in self.map.retired:
                # Until its first layer, the leader may have given it other nodes at any time.
                with suppress(UnreachableError):
                    await self.refresh()
            while copies not in self.map.pools:
                # Maps pushed by daemons are only hints.
                with suppress(UnreachableError):
                    await self.refresh()
                with trio.move_on_after(POOL_POLL_S):
                    await self.wait_map()
            return
        raise UnreachableError(
            f"no storage daemon has made the pool of {copies} copies: are daemons running?"
        )

    def _keep_links(self) -> None:
        """One task for each incarnation that may be up; all others end."""
        if self._nursery is None:
            return
        for removed in self._keepers.keys() - self.map.nodes.keys():
            self._keepers.pop(removed).cancel()
            link = self.links.pop(removed, None)
            if link is not None:
                link.give_up()
        for node in self.map.nodes.values():
            link = self.links.get(node.id)
            if link is not None and link.incarnation != node.incarnation:
                self._keepers.pop(node.id).cancel()
                del self.links[node.id]
                link.give_up()
            if node.id not in self._keepers and node.id != self._skip_node:
                scope = self._keepers[node.id] = trio.CancelScope()
                self._nursery.start_soon(self._keep, node.id, scope)
        self._retry.set()
        self._retry = trio.Event()

    async def _keep(self, node_id: int, scope: trio.CancelScope) -> None:
        delay_s = RECONNECT_MIN_S
        with scope:
            while True:
                node = self.map.nodes.get(node_id)
                if node is None:
                    return
                link = None if self._is_replaced(node) else await self._connect(node)
                if link is not None:
                    delay_s = RECONNECT_MIN_S
                    log.info("connected to node %d at %s", node.id, node.address)
                    with plain_errors():
                        await self._serve(link)
                    log.info("lost node %d at %s", node.id, node.address)
                if node.state is not NodeState.DOWN:
                    self.report(node)
                retry = self._retry
                with trio.move_on_after(delay_s):
                    await retry.wait()
                delay_s = min(2 * delay_s, RECONNECT_MAX_S)

    def _is_replaced(self, node: Node) -> bool:
        """Return whether another node, with a new disk, runs at this one's address.

        To connect there again would break the link to that one.
        """
        return any(
            endpoint(other.address) == endpoint(node.address)
            and other.state is not NodeState.DOWN
            and (node.state is NodeState.DOWN or other.id > node.id)
            for other in self.map.nodes.values()
        )

    async def _connect(self, node: Node) -> Link | None:
        try:
            connection, greeting = await connect(
                node.address,
                self.map.cluster,
                self.client,
                timeout_s=CONNECT_TIMEOUT_S,
                maps=True,
                network=self._network,
            )
        except SheepError as error:
            log.debug("node %d: %s", node.id, error)
            return None
        link = Link(connection, greeting)
        if (link.node, link.incarnation) != (node.id, node.incarnation):
            link.give_up()
            return None
        link.on_map = self.take_encoded
        return link

    async def _serve(self, link: Link) -> None:
        current = self.map.nodes.get(link.node)
        if current is None or current.incarnation != link.incarnation:
            link.give_up()
            return
        async with trio.open_nursery() as nursery:
            self.links[link.node] = link
            nursery.start_soon(self._ping, link)
            self._link_event.set()
            self._link_event = trio.Event()
            for listener in self.on_link:
                listener(link)
            try:
                await link.run()
            except ProtocolError as error:
                log.error("node %d speaks another protocol: %s", link.node, error)
            finally:
                if self.links.get(link.node) is link:
                    del self.links[link.node]
                link.close()
                for lost in list(self.on_lost):
                    lost(link)
            nursery.cancel_scope.cancel()

    async def _ping(self, link: Link) -> None:
        """Notice a node that went silent while its connection still looks alive."""
        while True:
            await sleep_about(PING_EVERY_S)
            answered_bytes = link.answered_bytes
            try:
                await link.call(Op.PING, timeout_s=PING_TIMEOUT_S)
                self.heard[link.node, link.incarnation] = trio.current_time()
            except SheepError:
                node = self.map.nodes.get(link.node)
                if node is not None and not link.lost:
                    log.warning("node %d does not answer", link.node)
                    self.report(node)
                    if link.answered_bytes <= answered_bytes:
                        # Only if silent, not merely slow: this resends everything in flight.
                        link.give_up()

    async def replace_if_stalled(self, link: Link, probe_bytes: int) -> bool:
        """Replace a link that stays silent while a new connection carries a probe.

        Return whether it was replaced. Cancellation leaves the link as it is.
        """
        node = self.map.nodes.get(link.node)
        if node is None:
            return False
        answered_bytes = link.answered_bytes
        try:
            async with connect_node(node.address, self.map.cluster, network=self._network) as new:
                # An older version refuses it, but only once all of it has arrived.
                with suppress(UsageError):
                    await new.call(Op.PROBE, bytes(probe_bytes))
        except SheepError:
            return False
        is_same_run = (new.node, new.incarnation) == (link.node, link.incarnation)
        if link.lost or not is_same_run or link.answered_bytes > answered_bytes:
            return False
        log.info("node %d answers only on a new connection", link.node)
        link.give_up()
        return True

    def report(self, node: Node) -> None:
        """Tell the leader, by way of everyone, that a node's incarnation cannot be reached."""
        body = json.dumps({"node": node.id, "incarnation": node.incarnation}).encode()
        for link in list(self.links.values()):
            if link.node != node.id:
                link.request(Op.REPORT, next_request(), ignore_answer, body)

    async def _poll_map(self) -> None:
        """Poll etcd for the map: often without links, rarely while links are up."""
        quiet = 0
        while True:
            quiet += 1
            if not self.links or quiet >= 10:
                quiet = 0
                try:
                    await self.refresh()
                except SheepError as error:
                    log.debug("no map from etcd: %s", error)
            await sleep_about(MAP_POLL_S if self.map.epoch else 0.1)
