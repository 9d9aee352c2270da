"""How changes of the cluster map reach daemons and mounts."""

from collections import Counter
from dataclasses import replace
from unittest.mock import patch

import pytest
import trio

from sheepfs.core import map_delta, map_log
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.map_delta import advance
from sheepfs.metadata.stored_map import read_map, write_map
from sheepfs.net.link import connect_node
from sheepfs.net.map_feed import MapFeed
from sim.machine import HOST
from sim.stories import MIB, change, tell
from sim.world import PORT
from storaged.net import map_serving
from storaged.net.server import Server

PUBLISH, PING_ANSWERED = Server.publish, MapFeed.ping_answered


def with_hints(story, nodes=3, groups=4):
    async def told(world, cluster):
        with (
            patch.object(Server, "publish", PUBLISH),
            patch.object(MapFeed, "ping_answered", PING_ANSWERED),
        ):
            await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
            await change(cluster, "v1.raw", 0, b"a" * 4096)
            await next_epoch(world)
            await until(lambda: cluster.router.map == world.map())
            await story(world, cluster)

    tell(told, groups, nodes, as_it_is=True)


async def until(condition):
    with trio.fail_after(30):
        while not condition():
            await trio.sleep(0.05)


async def next_epoch(world):
    store = world.etcd.client()
    old = await read_map(store, world.keys)
    new = replace(old.map, unknown={"later": old.map.epoch}).with_changes()
    assert await write_map(store, world.keys, old, new)
    await trio.sleep(1)


@pytest.mark.parametrize("is_large", [False, True])
def test_a_change_is_pushed_twice_to_a_mount_and_once_to_a_daemon(monkeypatch, is_large):
    pushes = []

    def noted(known, data):
        pushes.append((HOST.get().name, len(data)))
        return advance(known, data)

    async def story(world, cluster):
        await until(lambda: map_log.is_logged(cluster.router.map) == is_large)
        await next_epoch(world)
        assert bool(map_log.Head.parse(world.etcd.keys[world.keys.map].value)) == is_large
        whole, address = [], f"n1:{PORT}"
        async with connect_node(
            address, world.map().cluster, on_map=whole.append, network=HOST.get()
        ):
            monkeypatch.setattr("sheepfs.net.router.advance", noted)
            await next_epoch(world)
        assert [*map(ClusterMap.decode, whole)] == [cluster.router.map] == [world.map()]
        counts = Counter(host for host, _ in pushes)
        assert (counts.pop("mount"), set(counts.values())) == (2, {1})
        assert all(0 < size < 400 for _, size in pushes)

    if is_large:
        monkeypatch.setattr(map_log, "MAX_WHOLE_ROWS", 8)
    with_hints(story, nodes=5)


def test_a_mount_without_etcd_learns_that_both_its_sources_are_out():
    async def story(world, cluster):
        router = cluster.router
        lost = [router.map.nodes[link.node] for link in router.feed.sources]
        world.clients["mount"].partition(silent=True)
        for name in (node.address.partition(":")[0] for node in lost):
            world.clients[name].partition()
            world.network.cut(name, "mount")

        def knows(found):
            return all(found.nodes[node.id].state is NodeState.DOWN for node in lost)

        await until(lambda: knows(world.map()))
        with trio.fail_after(1.5):
            await until(lambda: knows(router.map))
        assert len({link.node for link in router.feed.sources} - {node.id for node in lost}) == 2
        world.clients["mount"].heal()

    with_hints(story, nodes=5)


@pytest.mark.parametrize("kept", [2, 10])
def test_a_gap_is_filled_in_pages_without_etcd(monkeypatch, kept):
    async def story(world, cluster):
        world.clients["mount"].partition()
        with patch.object(Server, "publish"), patch.object(MapFeed, "ping_answered"):
            for _ in range(3):
                await next_epoch(world)
            assert cluster.router.map.epoch < world.map().epoch
        await until(lambda: cluster.router.map == world.map())
        assert bool(cluster.router.map.memo.deltas) == (kept > 3)
        world.clients["mount"].heal()

    monkeypatch.setattr(map_delta, "KEPT_DELTAS", kept)
    monkeypatch.setattr(map_serving, "PAGE_BYTES", 100)
    with_hints(story)
