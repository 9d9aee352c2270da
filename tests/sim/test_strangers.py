"""Somebody who may reach the daemons' ports, and nothing else, tells them what is not true."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
import trio

from e2e.soak import SOAK
from fakes.garbage import NUMBERS, Garbage
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.connecting import join
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.geometry import MAX_SERIAL, data_object, make_layer, map_object, pg_of
from sheepfs.core.traffic import Traffic
from sheepfs.core.wire import FLAG_CREATE, Op, encode, prepare_writes
from sheepfs.net.greeting import connect
from sheepfs.net.link import Link, next_request
from sheepfs.net.map_feed import MapFeed
from sim.machine import HOST
from sim.stories import MIB, change, tell
from sim.world import CLUSTER, PORT, World
from storaged.net.server import Server

HIGHEST_TOKEN = (1 << 64) - 1
BITS = {
    **{"flags": 8, "epoch": 32, "vdi": 32, "pool": 8, "pg": 16, "token": 64, "oid": 64},
    **{"offset": 32, "span": 32, "prev": 64, "version": 64},
}
"""Of the fields of a request's header."""
FATAL_ONCE = (
    (Op.REPORT, b'{"traffic": {"at": 1%s, "vdis": []}}' % (b"0" * 400)),
    (Op.MAP, b'{"format": "\\ud800"}'),
)
"""Each ended a daemon: a number that no float can hold, and a text that cannot be encoded."""


@asynccontextmanager
async def stranger(world: World, cluster: Cluster, node: str) -> AsyncIterator[Link]:
    """Connect to a daemon from a host that nobody knows."""
    network = world.network.host("stranger")
    connection, greeting = await connect(
        f"{node}:{PORT}", cluster.router.map.cluster, f"stranger of {node}", network=network
    )
    async with trio.open_nursery() as nursery:
        link = Link(connection, greeting)
        nursery.start_soon(link.run)
        yield link
        nursery.cancel_scope.cancel()


def forged(cluster: Cluster) -> ClusterMap:
    """Return a map that leads all to the stranger's host."""
    real = cluster.router.map
    nodes = {n.id: dataclasses.replace(n, address="stranger:1") for n in real.nodes.values()}
    return dataclasses.replace(real, epoch=real.epoch + 1000, nodes=nodes)


async def make_object(link: Link, cluster: Cluster, serial: int) -> None:
    """Write to an object of a layer of this serial, which is not there yet."""
    oid = data_object(make_layer(serial, 0, 3), 0)
    real = cluster.router.map
    await link.call(
        Op.WRITE, bytes(4096), oid=oid, span=4096, pool=3, pg=pg_of(oid, len(real.pools[3])),
        epoch=real.epoch, vdi=1 << 30, token=1, version=1, flags=FLAG_CREATE,
    )  # fmt: skip


def test_what_a_stranger_makes_up_changes_nothing() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        record = await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        for node in world.nodes:
            async with stranger(world, cluster, node.name) as link:
                for vdi, token in ((record.id, HIGHEST_TOKEN), (record.id + 1000, 1)):
                    with pytest.raises(UsageError, match="etcd has not given out"):
                        await link.call(Op.FENCE, vdi=vdi, token=token)
                with pytest.raises(UsageError, match="etcd has no cluster map of epoch"):
                    await link.call(Op.MAP, forged(cluster).encoded)
                with pytest.raises(UsageError, match="etcd has not given out layer"):
                    await make_object(link, cluster, MAX_SERIAL)
                refused = (await link.call_json(Op.STATUS))["refused"]
                assert [refused[what] for what in ("token", "map", "layer")] == [2, 1, 1]
        await change(cluster, "v1.raw", 0, b"b" * 4096)
        for node in world.nodes:
            await node.stop()
            await world.wait_nodes()
        host = world.network.host("another")
        HOST.set(host)
        async with join(world.etcd_client(host), CLUSTER, "another", network=host) as other:
            assert other.router.map.epoch < forged(cluster).epoch
            await change(other, "v1.raw", 0, b"c" * 4096)
            await other.close()

    tell(story, as_it_is=True)


@pytest.mark.parametrize("silent", [False, True])
def test_a_node_that_has_lost_etcd_learns_who_is_fenced_from_others(silent: bool) -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        world.clients["n1"].partition(silent=silent)
        with trio.fail_after(3):  # Its lease lasts longer, so the node is not voted out yet.
            await change(cluster, "v1.raw", 0, b"b" * 4096)
        async with stranger(world, cluster, "n1") as link:
            with pytest.raises(SheepError, match="cannot verify that"):
                await link.call(Op.FENCE, vdi=1, token=HIGHEST_TOKEN)
            with pytest.raises(SheepError, match="cannot verify that"):
                await link.call(Op.MAP, forged(cluster).encoded)
        world.clients["n1"].heal()

    tell(story, as_it_is=True)


def test_nobody_can_say_that_another_node_has_caught_up() -> None:
    """Else writes could be complete without it, and lost with the others."""

    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        leader, other = world.leader(), world.nodes[0]
        assert leader is not None
        if other is leader:
            other = world.nodes[1]
        known = {node.address: node for node in cluster.router.map.nodes.values()}
        victim = known[f"{other.name}:{PORT}"]
        content = {"node": victim.id, "incarnation": victim.incarnation, "groups": [[3, 0, 1]]}
        async with stranger(world, cluster, leader.name) as link:
            with pytest.raises(UsageError, match="has not resynced"):
                await link.call_json(Op.JOINED, content)
            assert (await link.call_json(Op.STATUS))["refused"]["joined"] == 1

    tell(story, as_it_is=True)


def test_a_node_that_has_lost_etcd_takes_a_newer_map_from_others_when_a_mount_shows_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(world: World, cluster: Cluster) -> None:
        monkeypatch.setattr(Server, "publish", lambda self, cluster_map: None)
        monkeypatch.setattr(MapFeed, "ping_answered", lambda *_: None)
        world.clients["n1"].partition()
        async with stranger(world, cluster, "n1") as link:
            before = cluster.router.map.epoch
            await world.nodes[2].stop()
            while cluster.router.map.epoch == before:
                await trio.sleep(0.1)
            _, old = await link.call(Op.MAP)
            assert ClusterMap.decode(old).epoch == before
            await link.call(Op.MAP, cluster.router.map.encoded)
            _, new = await link.call(Op.MAP)
            assert ClusterMap.decode(new).epoch >= cluster.router.map.epoch
        world.clients["n1"].heal()

    tell(story, as_it_is=True)


def documents(cluster: Cluster) -> dict[Op, list[Any]]:
    """Return good payloads of all requests that carry JSON."""
    real = cluster.router.map
    node = next(iter(real.nodes.values()))
    run = {"node": node.id, "incarnation": node.incarnation}
    row = {"id": 1, "name": "vm", **Traffic().encode()}
    traffic = {"client": "c", "mount": "m", "at": 1.0, "vdis": [row]}
    return {
        Op.MAP: [json.loads(real.encoded)],
        Op.REPORT: [run, {"stalled": ["why"]}, {"goes_on": True}, {"traffic": traffic}],
        Op.JOINED: [{**run, "groups": [[3, 0, 1]]}],
        Op.STATUS: [{"client": "c"}, {"holder": 1}],
        Op.SCRUB: [{"start": ["light", "deep"]}],
    }


@pytest.mark.parametrize("seed", range(100 if SOAK else 1))
def test_no_request_ends_a_daemon(seed: int) -> None:
    """Whatever stands in it. Some are good by chance, and change data of those who let it be."""

    async def story(world: World, cluster: Cluster) -> None:
        record = await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        nodes = cluster.router.map.nodes
        garbage, samples = Garbage(seed), documents(cluster)
        operations = [op for op in Op if op not in (Op.HELLO, Op.ACKS)]
        objects = [make(record.map, 0) for make in (data_object, map_object)]
        good = {"vdi": record.id, "token": 1, "span": 4096, "version": 1}
        for node in world.nodes:
            async with stranger(world, cluster, node.name) as link:
                for op, payload in FATAL_ONCE:
                    with pytest.raises(SheepError):
                        await link.call(op, payload)
                for _ in range(334):
                    op = garbage.choice(operations)
                    size = garbage.choice((0, 8, 4096, 8192))
                    payload = (
                        garbage.document(samples[op])
                        if op in samples
                        else garbage.spoiled(bytes(size))
                    )
                    header = {**good, **cluster.router.map.address(garbage.choice(objects))}
                    for name in garbage.sample(list(BITS), garbage.randrange(4)):
                        header[name] = garbage.choice(NUMBERS) % (1 << BITS[name])
                    if op is Op.WRITES:
                        # The frame itself is whole: a broken one only ends the connection.
                        number, header["span"] = next_request(), len(payload)
                        write = encode(0, Op.WRITE, next_request(), payload, **header)
                        link.connection.send_prepared(*prepare_writes(number, [(write, payload)]))
                        op = Op.PING
                    with suppress(SheepError):
                        await link.call(op, payload, timeout_s=0.2, **header)
                    assert not link.lost, (op, payload, header)
        await cluster.catalog.vdis.create("v2.raw", 16 * MIB, 3)
        await change(cluster, "v2.raw", 0, b"b" * 4096)
        runs = [
            [node.incarnation for node in known.values()]
            for known in (nodes, cluster.router.map.nodes)
        ]
        assert runs[0] == runs[1], "a daemon was started again"

    tell(story, as_it_is=True)
