"""The cluster as a client sees it: the newest map, and links to its nodes.

Always holds:
- `map` only moves to higher epochs of the same cluster, and no link leads to another timeline.
- A link in `links` goes to the incarnation that the map names; to another one, nothing is sent.
- Only watched nodes are always linked and pinged (sheepfs.core.heartbeat). Other links open on
  demand, are pinged while a request waits, and close when idle.
- A node that is up never looks unreachable just because it has not been dialled.
- A watched node that cannot be reached is reported to a few others. The leader pings all itself.
- A silent connection is replaced: after a long network outage, TCP's backoff would delay the
  retransmission by as long again.
- A node that accepts connections but answers late gets more time with each attempt.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from uuid import uuid4

import trio

from sheepfs.core import heartbeat
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, endpoint
from sheepfs.core.errors import ProtocolError, SheepError, UnreachableError
from sheepfs.core.map_delta import advance
from sheepfs.core.pools import describe_pool
from sheepfs.core.wire import FROM_LEADER, Buffer, Op
from sheepfs.net.backoff import Backoff
from sheepfs.net.buffer_budget import BufferBudget
from sheepfs.net.early_link import EarlyLink
from sheepfs.net.epoch_proofs import EpochProofs, take_mark
from sheepfs.net.greeting import connect
from sheepfs.net.link import Link, connect_node, ignore_answer, next_request
from sheepfs.net.map_feed import MapFeed
from sheepfs.net.transport import TCP, Network
from sheepfs.runtime.service import raise_open_files
from sheepfs.runtime.tasks import plain_errors, sleep_about

log = logging.getLogger(__name__)

RECONNECT_MIN_S = 0.02
RECONNECT_MAX_S = 1.0
OTHER_RUN_S = 10.0
"""The wait for the next map if another run has answered. After a blackout that holds for all nodes,
and greeting them again each second would keep the leader from making that map."""
CONNECT_TIMEOUT_S = 2.0
MAP_POLL_S = 1.0
POOL_POLL_S = 0.5
POOL_TIMEOUT_S = 10.0
PING_EVERY_S = 1.0
PING_TIMEOUT_S = 4.0
IDLE_S = 90.0
"""An unused link is closed after this. What recurs each minute keeps its links."""
REDIAL_FOR_S = 5.0
"""For how long after its last use a node that is not watched is dialled again."""
DIALS_PER_TURN = 32
"""Of the event loop: a thousand handshakes at once would all time out together."""
MANY_LINKS = 256
"""From here on, the usual soft limit of 1,024 descriptors is too close."""


class _Contact:
    """A node that is linked, or being dialled. `link`: the current or last attempt."""

    def __init__(self, node: Node, *, is_presumed_up: bool) -> None:
        self.scope = trio.CancelScope()
        self.link = EarlyLink(node)
        self.is_presumed_up = is_presumed_up
        """No attempt has failed, so requests may wait for the connection."""
        self.used = trio.current_time()
        self.backoff = Backoff(CONNECT_TIMEOUT_S)
        """Of greetings and pings."""
        self.has_met_other_run = False


class Router:
    """Keeps links to the nodes of the map; tells listeners what changes.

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
        """Those that are established. To reach a node, use `link`."""
        self.watched: dict[int, None] = {}
        """The nodes that are always linked and pinged: the heartbeat peers first."""
        self.heard: dict[tuple[int, int], float] = {}
        """(node, incarnation) -> when it last answered a ping; of watched nodes that are up."""
        self.read_sources: dict[tuple[int, int], tuple[Link, ...]] = {}
        """The links on which the read lane may read each (pool, group). Readers fill it, and it is
        emptied whenever the map changes or a link ends."""
        self.client = uuid4().hex
        self.epochs = EpochProofs()
        self.on_map: list[Callable[[ClusterMap, ClusterMap], object]] = []
        """Called with (old, new) after each new map."""
        self.on_link: list[Callable[[Link], None]] = []
        """Called when a link is up."""
        self.on_lost: list[Callable[[Link], None]] = []
        """Called when a link has ended."""
        self.on_ping: Callable[[Link, float, int], None] = lambda link, took_s, ahead_bytes: None
        """Called when a watched node has answered a ping, with the bytes that were in its way."""
        self.on_end: list[Callable[[], None]] = []
        """Called when the router stops, so that nothing waits for a node forever."""
        self.feed = MapFeed(lambda: self.map, self.take_encoded, is_daemon=bool(skip_node))
        if not skip_node:  # A daemon subscribes to nobody: the leader pushes to it.
            self.on_map.append(self._choose_sources)
            self.on_link.append(self._choose_sources)
            self.on_lost.append(self._choose_sources)
        self._fetch_map = fetch_map
        self._skip_node = skip_node
        self.network = network
        self._nursery: trio.Nursery | None = None
        self._contacts: dict[int, _Contact] = {}
        self._also_watched: Collection[int] = ()
        self._buffers = BufferBudget()
        self._dials = trio.Semaphore(DIALS_PER_TURN)
        self._indexed: Mapping[int, Node] = {}
        self._by_endpoint: dict[str, list[Node]] = {}
        self._map_event = trio.Event()
        self._link_event = trio.Event()
        self._retry = trio.Event()

    def link(self, node: int) -> Link | None:
        """Return the link to a node, and dial if need be; requests then wait for the connection.

        None while it is not connected, if an attempt has failed or the node is down.
        """
        contact = self._contacts.get(node) or self._dial(node)
        if contact is None:
            return None
        if node not in self.watched:
            contact.used = trio.current_time()
        link = contact.link if contact.is_presumed_up else self.links.get(node)
        return None if link is None or link.lost else link

    def established(self, node: int) -> Link | None:
        """Like `link`, but None until the node has greeted; `on_link` tells when."""
        return self.link(node) and self.links.get(node)

    def all_links(self) -> list[Link]:
        """Return `link` of every node that has one. This dials the whole cluster."""
        return list(filter(None, map(self.link, self.map.nodes)))

    def watched_links(self) -> list[Link]:
        """Return the established links to watched nodes."""
        return list(filter(None, map(self.links.get, self.watched)))

    @property
    def contacts(self) -> Collection[int]:
        """The nodes that are watched or in use, whether or not they can be reached."""
        return self._contacts.keys()

    def awaits(self, node: int) -> bool:
        """Return whether an answer of a node is due. Otherwise its silence means nothing."""
        link = self.links.get(node)
        if link is None:
            return node in self._contacts
        return node in self.watched or bool(link.pending or link.changes)

    def watch_also(self, nodes: Collection[int]) -> None:
        """Watch these nodes besides the heartbeat peers, instead of those of the last call."""
        if nodes != self._also_watched:
            self._also_watched = nodes
            self._keep_links()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the links until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                try:
                    self._keep_links()
                    self._nursery.start_soon(self._poll_map)
                    self._nursery.start_soon(self.feed.run)
                    task_status.started()
                    await trio.sleep_forever()
                finally:
                    self._nursery = None
        finally:
            for listener in list(self.on_end):
                listener()

    def take_map(self, new: ClusterMap) -> None:
        """Take a map from wherever it came; older ones and other clusters' are dropped."""
        old = self.map
        if new.cluster != old.cluster or new.epoch <= old.epoch or not new.may_follow(old):
            return
        self.map = new
        outdated = [
            contact
            for number, contact in self._contacts.items()
            if new.timeline != old.timeline
            or number not in new.nodes
            or new.nodes[number].incarnation != contact.link.incarnation
        ]
        for contact in outdated:
            self._drop(contact)
        self.read_sources.clear()
        self._map_event.set()
        self._map_event = trio.Event()
        self._keep_links()
        for listener in self.on_map:
            listener(old, new)
        # Only now: a failed request may send writes, which must not take the old map's routes (I7).
        for contact in outdated:
            contact.link.give_up()
        self._give_up_on_lost(old)

    def _give_up_on_lost(self, old: ClusterMap) -> None:
        """Break the links to nodes that were voted out or found sick: they may never answer.

        Pending requests go to the remaining members. A node that is alive is reconnected.
        """
        for number, contact in list(self._contacts.items()):
            former, node = old.nodes.get(number), self.map.nodes.get(number)
            if node is None or former is None or former.state is NodeState.DOWN:
                continue
            has_sickened = self.map.sickness(number) and not old.sickness(number)
            is_out = node.state is NodeState.DOWN or has_sickened
            if is_out and (contact.is_presumed_up or number in self.links):
                contact.link.give_up()

    def _choose_sources(self, *_: object) -> None:
        self.feed.choose_sources(self.watched_links())

    def take_encoded(self, data: Buffer) -> None:
        """Take a map or deltas as they came in a frame."""
        try:
            self.take_map(advance(self.map, bytes(data)))
        except ProtocolError as error:
            log.warning("dropped a cluster map: %s", error)

    async def refresh(self) -> None:
        """Take the map that etcd has now. Raises UnreachableError, ProtocolError."""
        began = take_mark()
        found = await self._fetch_map()
        if found is not None and found.cluster == self.map.cluster:
            if not found.may_follow(self.map):
                raise UnreachableError("etcd is on another timeline: see sheepctl metadata status")
            self.take_map(found)
            self.epochs.map_was_read(began)

    async def wait_map(self) -> None:
        """Wait for the next map."""
        await self._map_event.wait()

    async def wait_link(self) -> None:
        """Wait for the next link to a node."""
        await self._link_event.wait()

    async def wait_links(self, timeout_s: float) -> None:
        """Dial all nodes, and wait for those that are up; return anyway after `timeout_s`."""
        self.all_links()
        up = [n.id for n in self.map.nodes.values() if n.state is not NodeState.DOWN]
        with trio.move_on_after(timeout_s):
            for node in up:
                while not self.established(node):
                    await self.wait_link()

    async def wait_pool(self, copies: int) -> None:
        """Wait until the map has the pool of this number; required before using it.

        Raises:
            UnreachableError: nobody has made them in time.
        """
        # Placing a new pool takes the leader about a second for 100 nodes.
        with trio.move_on_after(POOL_TIMEOUT_S * max(1, len(self.map.nodes) / 100)):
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
            f"no storage daemon has made the pool of {describe_pool(copies)}: are daemons running?"
        )

    def _keep_links(self) -> None:
        """Dial the nodes to watch."""
        if self._nursery is None:
            return
        nodes, me = self.map.nodes, self._skip_node
        if me:
            peers = heartbeat.of_node(self.map, me)
            # Pings must go on showing whether a sick node still falls silent while it is out.
            peers += filter(self.map.sickness, self.watched)
        else:
            peers = heartbeat.of_client(self.map, self.client)
        peers += [node for node in self._also_watched if node in nodes and node != me]
        self.watched = dict.fromkeys(peers)
        up = {(n, nodes[n].incarnation) for n in peers if nodes[n].state is not NodeState.DOWN}
        self.heard = {run: when for run, when in self.heard.items() if run in up}
        for number in peers:
            if number not in self._contacts:
                self._dial(number)
        self._retry.set()
        self._retry = trio.Event()

    def _dial(self, number: int) -> _Contact | None:
        node = self.map.nodes.get(number)
        if node is None or number == self._skip_node or self._nursery is None:
            return None
        is_on_demand = not heartbeat.is_full_mesh(self.map, self._skip_node)
        contact = _Contact(node, is_presumed_up=is_on_demand and node.state is not NodeState.DOWN)
        self._contacts[number] = contact
        if len(self._contacts) == MANY_LINKS:
            raise_open_files()
        self._nursery.start_soon(self._keep, number, contact)
        return contact

    def _hang_up(self, contact: _Contact) -> None:
        self._drop(contact)
        contact.link.give_up()

    def _drop(self, contact: _Contact) -> None:
        """Stop using a link, but do not answer its requests yet."""
        if self._contacts.get(contact.link.node) is contact:
            del self._contacts[contact.link.node]
            self.links.pop(contact.link.node, None)
            self.read_sources.clear()
        contact.scope.cancel()

    def _is_unused(self, contact: _Contact, for_s: float) -> bool:
        return contact.link.node not in self.watched and trio.current_time() > contact.used + for_s

    async def _keep(self, number: int, contact: _Contact) -> None:
        """Keep a link to one incarnation, for as long as it is watched or used."""
        delay_s = RECONNECT_MIN_S
        with contact.scope:
            while self._contacts.get(number) is contact and (node := self.map.nodes.get(number)):
                try:
                    if await self._connect(node, contact):
                        delay_s = RECONNECT_MIN_S
                        level = logging.INFO if number in self.watched else logging.DEBUG
                        log.log(level, "connected to node %d at %s", node.id, node.address)
                        with plain_errors():
                            await self._serve(contact)
                        await trio.lowlevel.checkpoint_if_cancelled()
                        log.info("lost node %d at %s", node.id, node.address)
                finally:
                    contact.is_presumed_up = False
                    contact.link.close()
                if node.state is not NodeState.DOWN:
                    self.report(node)
                retry = self._retry
                with trio.move_on_after(OTHER_RUN_S if contact.has_met_other_run else delay_s):
                    await retry.wait()
                delay_s = min(2 * delay_s, RECONNECT_MAX_S)
                contact.link = EarlyLink(node)
                if self._is_unused(contact, REDIAL_FOR_S):
                    self._hang_up(contact)

    def _is_replaced(self, node: Node) -> bool:
        """Return whether another node, with a new disk, runs at this one's address.

        To connect there again would break the link to that one.
        """
        return any(
            other.state is not NodeState.DOWN
            and (node.state is NodeState.DOWN or other.id > node.id)
            for other in self.nodes_at(node.address)
        )

    def nodes_at(self, address: str) -> Collection[Node]:
        """Return the nodes of the map that have this host and port."""
        if self._indexed is not self.map.nodes:
            self._indexed, self._by_endpoint = self.map.nodes, {}
            for node in self._indexed.values():
                self._by_endpoint.setdefault(endpoint(node.address), []).append(node)
        return self._by_endpoint.get(endpoint(address), ())

    async def _connect(self, node: Node, contact: _Contact) -> bool:
        """Return whether the link was established."""
        link, contact.has_met_other_run = contact.link, False
        if self._is_replaced(node):
            return False
        if len(self._contacts) > DIALS_PER_TURN:
            async with self._dials:
                await trio.lowlevel.checkpoint()
        try:
            connection, greeting = await connect(
                node.address,
                self.map.cluster,
                self.client,
                timeout_s=CONNECT_TIMEOUT_S,
                maps=FROM_LEADER if self._skip_node else False,
                network=self.network,
                backoff=contact.backoff,
            )
        except SheepError as error:
            log.debug("node %d: %s", node.id, error)
            return False
        is_expected = (greeting["node"], greeting["incarnation"]) == (node.id, link.incarnation)
        is_elsewhere = greeting.get("timeline") not in (None, self.map.timeline)
        if link.lost or not is_expected or is_elsewhere or greeting.is_of_older_daemon:
            Link(connection, greeting).give_up()
            contact.has_met_other_run = not is_expected
            return False
        connection.on_resize = self._buffers.resized
        link.establish(connection, greeting)
        link.on_map = partial(self.feed.take, link)
        return True

    async def _serve(self, contact: _Contact) -> None:
        link = contact.link
        async with trio.open_nursery() as nursery:
            self.links[link.node] = link
            nursery.start_soon(self._tend, contact)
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
                    self.read_sources.clear()
                link.close()
                for lost in list(self.on_lost):
                    lost(link)
            nursery.cancel_scope.cancel()

    async def _tend(self, contact: _Contact) -> None:
        """Ping a link if it is watched, or a request waits in silence; close it when it is idle."""
        link = contact.link
        # A client reads the files of a node on its host for as long as it has the link.
        stays = bool(link.directory) and not self._skip_node
        while True:
            answered_bytes = link.answered_bytes
            await sleep_about(PING_EVERY_S)
            has_answered = link.answered_bytes > answered_bytes
            is_waiting = bool(link.pending or link.changes)
            if has_answered or is_waiting or stays:
                contact.used = trio.current_time()
            if link.node in self.watched or (is_waiting and not has_answered):
                await self._ping(link, contact.backoff)
            elif self._is_unused(contact, IDLE_S):
                self._hang_up(contact)

    async def _ping(self, link: Link, backoff: Backoff) -> None:
        """Notice a node that went silent while its connection still looks alive."""
        answered_bytes, sent = link.answered_bytes, trio.current_time()
        queued_bytes = link.connection.queued_bytes
        try:
            reply, _ = await link.call(Op.PING, timeout_s=max(PING_TIMEOUT_S, backoff.timeout_s))
            backoff.answered(trio.current_time() - sent)
            self.feed.ping_answered(link, reply)
            if link.node in self.watched:
                self.heard[link.node, link.incarnation] = now = trio.current_time()
                self.on_ping(link, now - sent, queued_bytes + link.answered_bytes - answered_bytes)
        except SheepError:
            node = self.map.nodes.get(link.node)
            if node is not None and not link.lost:
                log.warning("node %d does not answer", link.node)
                self.report(node)
                if link.answered_bytes <= answered_bytes:
                    # Only if silent, not merely slow: this resends everything in flight.
                    link.give_up()
                    backoff.expired()

    async def replace_if_stalled(self, link: Link, probe_bytes: int) -> bool:
        """Replace a link that stays silent while a new connection carries a probe.

        Return whether it was replaced. Cancellation leaves the link as it is.
        """
        node = self.map.nodes.get(link.node)
        if node is None:
            return False
        answered_bytes = link.answered_bytes
        try:
            async with connect_node(node.address, self.map.cluster, network=self.network) as new:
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
        """Tell a few nodes that a watched one cannot be reached; in a small cluster, all."""
        if node.id not in self.watched:
            return
        body = json.dumps({"node": node.id, "incarnation": node.incarnation}).encode()
        for link in map(self.links.get, islice(self.watched, heartbeat.PEERS + 1)):
            if link is not None and link.node != node.id:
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
