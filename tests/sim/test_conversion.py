"""Stories in which nodes convert their object files."""

from __future__ import annotations

from dataclasses import asdict

import pytest
import trio

from e2e.soak import SOAK, gate_cases, in_soak, slow
from sheepctl.commands.node import print_nodes
from sheepfs.api.nodes import node_statuses
from sheepfs.callbacks import completion, read_bytes
from sheepfs.cluster.connecting import join
from sheepfs.core.records import Patience
from sheepfs.core.wire import Op
from sim import test_peering as peering
from sim.converting import RESUMED, Conversions
from sim.directories import remove_file
from sim.machine import HOST
from sim.outages import LATER, NEW, OLD, assert_well, end, start
from sim.running import simulate
from sim.sick_nodes import change_setting
from sim.stories import MIB, change, tell, write
from sim.world import CLUSTER

pytestmark = slow
NEVER_S = 1e9


@pytest.fixture
def conversions():
    with Conversions(NEVER_S).installed() as installed:
        yield installed


async def statuses(cluster):
    return {n: await link.call_json(Op.STATUS) for n, link in dict(cluster.router.links).items()}


async def fill(cluster):
    record = await cluster.catalog.vdis.create("v.raw", 12 * MIB, 3)
    for place in range(3):
        await change(cluster, "v.raw", place * 4 * MIB, OLD + OLD)
    await cluster.snapshot(record.id, "s")
    await change(cluster, "v.raw", 0, NEW)


def test_nodes_convert_in_turn_without_copying_from_peers(conversions, capsys):
    async def story(world, cluster):
        await fill(cluster)
        for node in world.nodes:
            await end([node], "stop")
            await start([node])
            await world.wait_whole()
        assert await peering.content(cluster) == [NEW, OLD, OLD]
        assert not conversions.seen["converted files"]
        await change(cluster, "v.raw", 4 * MIB, LATER)
        before = await statuses(cluster)
        print_nodes(list(map(asdict, node_statuses(cluster.router.map, before))))
        assert capsys.readouterr().out.count("files to convert") == 3
        await conversions.finish(world)
        await assert_well(world, cluster, [NEW, LATER, OLD])
        for node, status in (await statuses(cluster)).items():
            assert "conversion" not in status
            assert not (status["pulled_bytes"])
            assert status["objects"] == before[node]["objects"]

    tell(story, groups=2, as_it_is=True)


def test_a_read_of_a_bad_file_has_it_converted_and_repaired(conversions):
    async def story(world, cluster):
        await fill(cluster)
        await end(world.nodes, "stop")
        for node in world.nodes[1:]:
            for path in node.disk.paths("objects"):
                node.disk.rot(path, 0)
        await start(world.nodes)
        await world.wait_whole()
        assert await peering.content(cluster) == [NEW, OLD, OLD]
        while not any(s["repaired_blocks"] for s in (await statuses(cluster)).values()):
            await trio.sleep(1)

    tell(story, groups=2, as_it_is=True)


def test_a_discarded_object_goes_without_a_conversion(conversions):
    async def story(world, cluster):
        await fill(cluster)
        await end(world.nodes, "stop")
        await start(world.nodes)
        await world.wait_whole()
        async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
            await volume.attach()
            await volume.punch(0, 4 * MIB)
            await completion(volume.flush)
        await assert_well(world, cluster, [peering.ZEROS, OLD, OLD])
        assert conversions.seen["deleted files"] == 3
        await conversions.finish(world)

    tell(story, groups=2, as_it_is=True)


def test_a_crashed_cluster_converts_between_power_cuts(conversions):
    async def story(world, cluster):
        await fill(cluster)
        for calls in 20, 45:
            conversions.pause_s = NEVER_S
            await end(world.nodes)
            for node in world.nodes:
                node.disk.power_cut(world.rng)
            await start(world.nodes, 0.7)
            conversions.pause_s = 0
            for number, node in enumerate(world.nodes):
                node.process.calls_left = calls + 4 * number
            await trio.sleep(0.3)
        await end(world.nodes)
        await start(world.nodes)
        await assert_well(world, cluster, [NEW, OLD, OLD])
        async with cluster.opened((await cluster.lookup("v@s.raw")).id) as snapshot:
            assert await read_bytes(snapshot, 0, 2 * len(OLD)) == OLD + OLD
        await conversions.finish(world)
        assert conversions.seen[RESUMED] >= 3
        assert conversions.seen["accepted suspects"]

    tell(story, groups=2, as_it_is=True)


def test_a_node_that_first_writes_make_slow_is_not_taken_out(conversions):
    async def story(world, cluster):
        world.network.latency_s, world.network.far = 0.0002, (1.0,)
        world.network._factors.clear()
        node, offsets = world.nodes[2], range(0, 12 * 4 * MIB, 4 * MIB)
        record = await cluster.catalog.vdis.create("v.raw", offsets.stop, 3)
        for offset in offsets:
            await change(cluster, "v.raw", offset, OLD)
        await end([node], "stop")
        await start([node])
        await world.wait_whole()
        change_setting(world, "patience", Patience())
        HOST.set(host := world.network.host("vm"))
        async with (
            join(world.etcd_client(host), CLUSTER, "vm", stays=True, network=host) as mount,
            mount.opened(record.id) as volume,
        ):
            await volume.attach()
            world.threads.delay_s[node.name] = 0.3  # The simulation knows no load.
            for offset in offsets:
                await write(volume, offset, NEW)
                await completion(volume.flush)
                assert not world.map().sick
            with trio.fail_after(60):  # Now nothing explains it.
                while not world.map().sick:
                    await write(volume, 0, NEW)
                    await completion(volume.flush)
            world.threads.delay_s.clear()

    tell(story, groups=2, as_it_is=True)


@gate_cases("1-log", "3-segments/0")
@pytest.mark.parametrize("path", ["log", "segments/0"])
@pytest.mark.parametrize("down", [1, 3])
def test_peers_make_up_for_a_file_that_is_lost_during_a_conversion(conversions, path, down):
    async def story(world, cluster):
        await fill(cluster)
        await end(world.nodes, "stop")
        await start(world.nodes)
        await world.wait_whole()
        await change(cluster, "v.raw", 4 * MIB, LATER)
        await end(world.nodes[:down])
        remove_file(world.nodes[0].disk, path)
        await start(world.nodes[:1])
        await start(world.nodes[1:down])
        await world.wait_whole()
        await conversions.finish(world)
        await assert_well(world, cluster, [NEW, LATER, OLD])
        await end(world.nodes[1:], "stop")
        async with cluster.opened((await cluster.lookup("v@s.raw")).id) as snapshot:
            for place in range(3):
                assert await read_bytes(snapshot, place * 4 * MIB, 2 * len(OLD)) == OLD + OLD

    tell(story, groups=2, as_it_is=True)


@in_soak
@pytest.mark.parametrize("options", [(), ("--packing",)], ids=["plain", "packing"])
def test_seeds_with_conversions_at_restarts(options):
    seeds = ("0-19", "h0-39") if SOAK else ("h0",)
    result = simulate("--converting", *options, *seeds)
    assert not result.returncode, result.stdout + result.stderr
