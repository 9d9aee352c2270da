"""Real daemons' insides (store, replica, server, recovery) in this process, with a map set by hand.

No etcd and no leader: a test says what the next map is, as the leader would.
"""

from __future__ import annotations

import dataclasses
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch
from uuid import uuid4

import trio

from fakes.small_store import SMALL_STORE
from fakes.store_probe import Probe
from fakes.stores import open_store
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, MAX_SERIAL
from sheepfs.core.map_delta import record_delta
from sheepfs.core.wire import USAGE, MapRequest, Op
from sheepfs.net.router import Router
from sheepfs.net.transport import TCP
from storaged.membership.hearsay import Hearsay
from storaged.net.map_serving import answer_map_request
from storaged.net.server import Server
from storaged.recovery.peer_queries import PeerAnswers
from storaged.recovery.recovery import Recovery
from storaged.replica.joining import JoinedGroup
from storaged.replica.local import Local
from storaged.replica.replica import Replica
from storaged.store.segments.sizes import Sizes
from storaged.store.store import Store

PG_COUNT = 4


class Credulous(Hearsay):
    """Takes all numbers for those of etcd, which there is none of."""

    last_layer = MAX_SERIAL

    def __init__(self) -> None:
        """Needs nothing."""

    async def check_token(self, peer: str, vdi: int, token: int) -> None:
        """Believe it."""


class StaticNode:
    """One daemon without membership."""

    def __init__(self, cluster: StaticCluster, node: int, path: Path) -> None:
        self.cluster = cluster
        self.node = node
        self.path = path
        self.incarnation = 0
        self.address = ""
        self.joined: list[JoinedGroup] = []
        self.disk_errors: list[SheepError] = []
        self.store: Store
        self.replica: Replica
        self.scope: trio.CancelScope | None = None
        self._ended = trio.Event()
        self._ended.set()

    async def start(self) -> None:
        """Run as a new incarnation, once the former one has closed its store."""
        await self.ended()
        self._ended = trio.Event()
        self.incarnation += 1
        await self.cluster.nursery.start(self._run)

    async def ended(self) -> None:
        """Wait until a stopped node has closed its store."""
        await self._ended.wait()

    def _open(self) -> None:
        with patch.object(Sizes, "of_drive", lambda _: SMALL_STORE):
            self.store = open_store(self.path, self.cluster.uuid, PG_COUNT, reserve_bytes=0)
        self.directory = self.store._directory
        self.probe = Probe(self.store)

    @asynccontextmanager
    async def at_rest(self, clean: bool = True) -> AsyncIterator[None]:
        """Open the store of a stopped node for `probe`."""
        await self.ended()
        self._open()
        try:
            yield
        finally:
            self.store.close(clean=clean)

    async def _run(self, task_status: trio.TaskStatus[None]) -> None:
        self._open()
        is_stopped = False
        try:
            await self._serve(task_status)
            is_stopped = True
        finally:
            # Also at the end of a test: open files would keep their space for the whole run.
            self.store.close(clean=is_stopped and self.clean)
        self._ended.set()

    async def _serve(self, task_status: trio.TaskStatus[None]) -> None:
        with trio.CancelScope() as self.scope:
            async with trio.open_nursery() as nursery:
                self.router = Router(self.cluster.uuid, self.cluster.fetch, self.node)
                local = Local(
                    *(self.directory, self.store, self.node, self.incarnation, self.router),
                    self.disk_errors.append,
                )
                self.replica = Replica(local, nursery, Credulous())
                self.recovery = Recovery(self.replica, self._tell_joined, trio.lowlevel.checkpoint)
                handlers = {op: self.replica.handle for op in self.replica.handlers}
                handlers[Op.MAP] = self._answer_map
                handlers[Op.PING] = lambda c, h, _: c.reply(h, epoch=self.replica.gate.map.epoch)
                handlers[Op.PEER] = PeerAnswers(self.replica).handle
                handlers[Op.USAGE] = self._answer_usage
                handlers[Op.STATUS] = lambda c, h, _: c.reply_json(
                    h, {"total": 1 << 40, "free": 1 << 40}
                )
                self.server = Server(
                    self.cluster.uuid,
                    {**handlers, 15: lambda c, h, p: c.reply(h)},
                    lambda: {"node": self.node, "incarnation": self.incarnation},
                    has_room=self.store.fast.has_room,
                    directory=self.directory.disk.root,
                )
                self.server.sift = self.replica.changes.sift
                self.server.sharing = self.replica.pacer
                self.server.offer = self.replica.reads.offer
                listener = await TCP.listen("127.0.0.1:0")
                self.address = f"127.0.0.1:{listener.port}"
                nursery.start_soon(self.replica.run)
                nursery.start_soon(self.router.run)
                nursery.start_soon(self.recovery.run)
                nursery.start_soon(self.server.serve, listener)
                task_status.started()

    def _answer_map(self, client, header, payload) -> None:
        if header.flags == MapRequest.HINT:
            client.reply(header)
        else:
            answer_map_request(client, header, self.replica.gate.map)

    def _answer_usage(self, client, header, payload) -> None:
        """Call each object full, as mounts estimate it, so that no test depends on a count."""
        layers = {layer for (layer,) in struct.iter_unpack("<Q", payload)}
        rows = [
            USAGE.pack(oid, self.replica.local.version(oid), BLOCKS_PER_OBJECT, BLOCKS_PER_OBJECT)
            for oids in self.store.ids(header.oid or -1, layers or None)
            for oid in oids
        ]
        client.reply(header, b"".join(rows))

    def take(self, cluster_map: ClusterMap) -> None:
        """See a new map."""
        self.replica.local.set_map(cluster_map)
        self.router.take_map(cluster_map)
        self.server.publish(cluster_map)

    async def _tell_joined(self, groups: list[JoinedGroup]) -> None:
        self.joined = groups
        self.cluster.joined(self.node, groups)

    clean = True

    def stop(self) -> None:
        """Stop at once; connections break."""
        if self.scope is not None:
            self.scope.cancel()
            self.scope = None


class StaticCluster:
    """Some nodes and the map that the test decides on."""

    def __init__(self, path: Path, nursery: trio.Nursery, nodes: int, copies: int) -> None:
        self.uuid = uuid4().hex
        self.nursery = nursery
        self.copies = copies
        self.nodes = {n: StaticNode(self, n, path / f"n{n}") for n in range(1, nodes + 1)}
        self.map = ClusterMap(0, self.uuid)
        self.auto_join = True
        self.idle: set[int] = set()
        """Nodes that the map shows as up although they are in no group."""

    @property
    def running(self) -> int:
        """How many nodes run."""
        return sum(node.scope is not None for node in self.nodes.values())

    async def fetch(self) -> ClusterMap:
        """Return the newest map, as etcd would."""
        return self.map

    def publish(
        self,
        sync: list[int],
        joining: Sequence[int] | None = None,
        vanished: bool = False,
        away: Sequence[int] = (),
    ) -> None:
        """Make the next epoch: the same members for every group.

        Args:
            vanished: all members are down, and stay, as they are the last.
        """
        epoch = self.map.epoch + 1
        lost = max((g.lost for g in self.map.pools.get(self.copies, ())), default=0)
        if not vanished and self.map.epoch and not any(map(self._had_all, sync)):
            lost = epoch
        group = PlacementGroup(epoch, tuple(sync), tuple(joining or ()), tuple(away), lost)
        self._set(epoch, {self.copies: (group,) * PG_COUNT}, vanished)

    def _had_all(self, node: int) -> bool:
        """Whether a node is in the same run as in the map, and was level."""
        known = self.map.nodes.get(node)
        return (
            known is not None
            and known.incarnation == self.nodes[node].incarnation
            and node in self.map.pools[self.copies][0].sync
        )

    def joined(self, node: int, groups: list[JoinedGroup]) -> None:
        """Promote a node that caught up, as the leader would."""
        if not self.auto_join:
            return
        pgs = list(self.map.pools[self.copies])
        for report in groups:
            old = pgs[report.pg]
            if node in old.joining and old.changed == report.changed:
                pgs[report.pg] = dataclasses.replace(
                    old,
                    sync=(*old.sync, node),
                    joining=tuple(n for n in old.joining if n != node),
                )
        if tuple(pgs) != self.map.pools[self.copies]:
            self._set(self.map.epoch + 1, {self.copies: tuple(pgs)})

    def _set(
        self, epoch: int, pools: dict[int, tuple[PlacementGroup, ...]], vanished: bool = False
    ) -> None:
        members = {n for pgs in pools.values() for g in pgs for n in g.members}
        members = set() if vanished else members | self.idle
        nodes = {
            n.node: Node(
                n.node,
                NodeState.ACTIVE if n.node in members else NodeState.DOWN,
                n.address,
                n.incarnation,
                "z",
                1.0,
            )
            for n in self.nodes.values()
        }
        former, self.map = self.map, ClusterMap(epoch, self.uuid, nodes, pools)
        if former.epoch:
            record_delta(former, self.map)
        for node in self.nodes.values():
            if node.scope is not None:
                node.take(self.map)


@asynccontextmanager
async def static_cluster(
    path: Path, nodes: int = 3, copies: int = 3
) -> AsyncIterator[tuple[StaticCluster, Router]]:
    """Run a cluster, and a client's router that is linked to all of it."""
    async with trio.open_nursery() as nursery:
        cluster = StaticCluster(path, nursery, nodes, copies)
        for node in cluster.nodes.values():
            await node.start()
        cluster.publish(list(cluster.nodes))
        router = Router(cluster.uuid, cluster.fetch)
        router.take_map(cluster.map)
        await nursery.start(router.run)
        with trio.fail_after(60):
            while len(router.links) < nodes:
                await trio.sleep(0.005)
        try:
            yield cluster, router
        finally:
            nursery.cancel_scope.cancel()


def counted(cluster: StaticCluster, op: Op = Op.READ) -> list[int]:
    """Return a list that gets the number of each node that is asked to read."""
    asked: list[int] = []

    def note(number, handle, *request):
        asked.append(number)
        handle(*request)

    for number, node in cluster.nodes.items():
        node.server.handlers[op] = partial(note, number, node.server.handlers[op])
    return asked
