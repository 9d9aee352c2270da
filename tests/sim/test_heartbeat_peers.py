"""Clusters that are larger than the set of peers that a program watches."""

from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import patch

import pytest
import trio

from e2e.soak import in_soak, slow
from sheepfs.cluster.connecting import join
from sheepfs.core import heartbeat
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import HeldElsewhereError, UnreachableError
from sheepfs.core.geometry import data_object
from sheepfs.core.records import Purpose
from sheepfs.core.wire import Op
from sheepfs.metadata import claims
from sheepfs.net import router
from sheepfs.runtime.callbacks import completion, read_bytes
from sim.machine import HOST
from sim.scenario import Size, run
from sim.stories import MIB, cut_off, write
from sim.world import CLUSTER, SimNode
from storaged.leader import rooms
from storaged.net.server import Server

pytestmark = slow
OBJECTS = 8
SMALL, LARGE = Size(nodes=6, peers=3), Size(nodes=20, peers=heartbeat.PEERS)


def zone_of(node):
    return node._options.zone


async def until(condition):
    with trio.fail_after(60):
        while not condition():
            await trio.sleep(0.1)


@asynccontextmanager
async def mounted(world, name):
    HOST.set(host := world.network.host(name))
    async with join(world.etcd_client(host), CLUSTER, name, stays=True, network=host) as cluster:
        yield cluster


async def commit(volume, byte):
    async with trio.open_nursery() as nursery:
        for index in range(OBJECTS):
            nursery.start_soon(write, volume, index * 4 * MIB, byte * 4096)
    await completion(volume.flush)


def tell(story, size, zones=3):
    """Run a story with a disk that is attached, and whose mount has closed its idle links."""
    start = SimNode.start

    def start_in_zone(node):
        node._options = replace(node._options, zone=f"z{int(node.name[1:]) % zones}")
        start(node)

    def prepare(world):
        world.pg_count, world.scrub_every_s, world.out_after_s = 8, 0.0, 600.0
        world.knobs[rooms, "ASK_EVERY_S"] = 3.0

    async def main(world, *_):
        async with world.running():
            await world.wait_nodes()
            async with mounted(world, "mount") as cluster:
                await cluster.catalog.vdis.create("v.raw", OBJECTS * 4 * MIB, 3)
                volume = await cluster.open((await cluster.lookup("v.raw")).id)
                await volume.attach()
                await world.wait_whole()
                await commit(volume, b"a")
                await until(lambda: len(cluster.router.links) == size.peers)
                await story(world, cluster, volume)

    with patch.object(SimNode, "start", start_in_zone):
        outcome = run(0, size, main, prepare)
    assert not outcome.problem, "\n".join([*outcome.history[-200:], outcome.problem])


def unwatched_member(world, cluster):
    """Return a node that `commit` writes to, and that the mount does not watch."""
    found, (volume,) = world.map(), cluster.volumes.held()
    places = (found.place(data_object(volume.open_layer, index)) for index in range(OBJECTS))
    members = Counter(node for pool, pg in places for node in found.pools[pool][pg].sync)
    nodes = {node._options.advertise: node for node in world.nodes}
    far = (n for n, _ in members.most_common() if n not in cluster.router.watched)
    return [next(node for n in far if (node := nodes[found.nodes[n].address]) != world.leader())]


def leader(world, cluster):
    return [world.leader()]


def leaders_zone(world, cluster):
    return [node for node in world.nodes if zone_of(node) == zone_of(world.leader())]


def other_zone(world, cluster):
    zone = min(set(map(zone_of, world.nodes)) - {zone_of(world.leader())})
    return [node for node in world.nodes if zone_of(node) == zone]


async def kill(world, nodes, power=False):
    async with trio.open_nursery() as nursery:
        for node in nodes:
            node.kept_down += 1
            nursery.start_soon(lambda node=node: node.kill(power=power))


async def cut_power(world, nodes):
    await kill(world, nodes, power=True)


async def cut_from_storage(world, nodes):
    for node in nodes:
        cut_off(world, node.name, "mount", *(n.name for n in world.nodes if n not in nodes))


async def cut_from_mount(world, nodes):
    cut_off(world, "mount", *(node.name for node in nodes))


def voted_out(world):
    return {node for node in world.nodes if world.state_of(node.name) is NodeState.DOWN}


FAULTS = [
    # Up to 4.5 s to replace the leader and 1.5 s to vote its neighbour out; then the commit itself.
    (leaders_zone, cut_from_storage, 6.1),
    (unwatched_member, cut_from_mount, 6),
    (leader, kill, 3),
    (leader, cut_power, 6),
    (leader, cut_from_storage, 6),
    (unwatched_member, kill, 3),
    (unwatched_member, cut_from_storage, 6),
    (other_zone, cut_from_storage, 6),
    (leaders_zone, cut_power, 6),
]


@pytest.mark.parametrize(
    ("size", "choose", "fault", "limit_s"),
    [(SMALL, *row) for row in FAULTS[:3]]
    + [pytest.param(LARGE, *row, marks=in_soak) for row in FAULTS],
)
def test_a_writer_waits_as_promised_and_no_bystander_is_voted_out(size, choose, fault, limit_s):
    async def story(world, cluster, volume):
        victims = choose(world, cluster)
        with trio.fail_after(limit_s):
            await fault(world, victims)
            await commit(volume, b"b")
            await until(lambda: voted_out(world) >= set(victims))
        assert voted_out(world) == set(victims)

    tell(story, size)


@in_soak
def test_one_half_of_an_even_split_goes_on_and_keeps_its_leader():
    async def story(world, cluster, volume):
        halves = leaders_zone(world, cluster), other_zone(world, cluster)
        await cut_from_storage(world, halves[1])
        with trio.fail_after(6):
            await until(lambda: voted_out(world) in map(set, halves))
        outcome = world.leader(), voted_out(world)
        await trio.sleep(8)
        assert (world.leader(), voted_out(world)) == outcome

    tell(story, LARGE, zones=2)


@pytest.mark.parametrize("size", [SMALL, pytest.param(LARGE, marks=in_soak)])
def test_links_close_when_idle_and_open_on_demand(size):
    servers, serve = [], Server.serve

    async def noted(server, listener):
        servers.append(server)
        await serve(server, listener)

    async def story(world, cluster, volume):
        # Each program's peers, the leader's links to all, and those of its three deputies.
        most = (size.nodes + 1) * size.peers + (size.nodes - 1 - size.peers) + 3
        await until(lambda: sum(len(server.clients) for server in servers) <= most)
        mine = cluster.router
        assert (await cluster.capacity()).total
        assert len(mine.links) <= size.peers + 1
        assert not any(server.presence.describe(mine.client)["ended"] for server in servers)
        first, second, *_ = mine.map.nodes.keys() - mine.contacts
        assert (await mine.link(first).call_json(Op.STATUS))["node"] == first
        cut_off(world, "mount", mine.map.nodes[second].address.partition(":")[0])
        with trio.fail_after(router.CONNECT_TIMEOUT_S + 0.1), pytest.raises(UnreachableError):
            await mine.link(second).call(Op.PING)
        assert mine.link(second) is None
        world.network.repair()
        for index in range(OBJECTS):
            assert await read_bytes(volume, index * 4 * MIB, 4096) == b"a" * 4096

    with patch.object(Server, "serve", noted):
        tell(story, size)


def test_nodes_that_a_holder_does_not_ping_cannot_declare_it_dead(monkeypatch):
    monkeypatch.setattr(claims, "GIVEN_UP_S", 0.0)

    async def story(world, cluster, volume):
        record, _ = await cluster.catalog.vdis.get("v.raw")
        async with mounted(world, "other") as other:
            with pytest.raises(HeldElsewhereError, match="does not reach etcd"):
                await other.catalog.claims.check("v.raw", record, None, Purpose.WORK)
            addresses = (world.map().nodes[node].address for node in cluster.router.watched)
            cut_off(world, "other", *(address.partition(":")[0] for address in addresses))
            with pytest.raises(HeldElsewhereError, match="may be in use"):
                await other.catalog.claims.check("v.raw", record, None, Purpose.WORK)

    tell(story, SMALL)
