"""Stories in which nodes convert their object files."""

from __future__ import annotations

from dataclasses import asdict

import pytest
import trio

from e2e.soak import SOAK, in_soak, slow
from sheepctl.commands.node import print_nodes
from sheepfs.api.nodes import node_statuses
from sheepfs.callbacks import completion, read_bytes
from sheepfs.cluster.connecting import join
from sheepfs.core.records import Patience
from sheepfs.core.wire import Op
from sim import test_crash_and_damage as crashes
from sim import test_peering as peering
from sim.converting import RESUMED, Conversions
from sim.directories import remove_file
from sim.machine import HOST
from sim.running import simulate
from sim.test_peering import LATER, NEW, OLD, assert_well, end, start
from sim.test_sick_nodes import change_setting
from sim.test_stories import MIB, change, tell, write
from sim.world import CLUSTER

pytestmark = [slow, pytest.mark.files_engine]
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


def test_a_full_node_serves_its_files_and_converts_at_a_start_with_room(conversions):
    async def story(world, cluster):
        await fill(cluster)
        node, capacity = world.nodes[0], world.nodes[0].disk.capacity
        for has_room in False, True:
            await end([node], "stop")
            node.disk.fill(capacity if has_room else 8 * MIB)
            await start([node])
            await world.wait_whole()
            assert await peering.content(cluster) == [NEW, OLD, OLD]
            assert ("cannot convert" in await peering.health(cluster)) != has_room
            (told,) = [s for s in (await statuses(cluster)).values() if "conversion" in s]
            assert ("make room" in told["conversion"]["problem"]) != has_room
        await assert_well(world, cluster, [NEW, OLD, OLD])
        await conversions.finish(world)

    tell(story, groups=1, as_it_is=True)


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


OF_FILES = [
    *(
        (crashes.test_lost_flushes_that_no_node_has_are_errors_until_accepted, loss, 2, hit)
        for loss in ("file", "table", "stopped file", "log")
        for hit in (1, 2)
    ),
    *(
        (peering.test_one_good_copy_wins_although_it_returns_last, 3, how, loss)
        for how in ("kill", "stop")
        for loss in ("missing", "truncated", "old files")
    ),
    (crashes.test_a_clean_copy_does_not_overrule_two_suspects_that_agree,),
    (crashes.test_rot_in_zeros_and_holes_of_a_suspect_is_undone, 2),
    (crashes.test_rot_in_a_logged_block_does_not_bring_back_older_data, 2, 2),
    (crashes.test_after_a_lost_log_a_peer_that_comes_too_late_loses_nothing,),
    (peering.test_a_truncated_overlay_of_the_first_node_back_is_fetched_whole, "kill"),
    (peering.test_diverged_histories_are_both_kept_until_an_operator_chooses, "quarantined", NEW),
]


@in_soak
@pytest.mark.parametrize("pause_s", [0, NEVER_S], ids=["eager", "lazy"])
@pytest.mark.parametrize("call", OF_FILES, ids=lambda call: call[0].__name__[5:40])
def test_a_story_of_damaged_files_ends_alike(conversions, call, pause_s):
    conversions.pause_s = pause_s
    call[0](*call[1:])
    assert conversions.seen["converted files"]


@in_soak
@pytest.mark.parametrize("options", [(), ("--packing",)], ids=["plain", "packing"])
def test_seeds_with_conversions_at_restarts(options):
    seeds = ("0-19", "h0-39") if SOAK else ("h0",)
    result = simulate("--engine", "converting", *options, *seeds)
    assert not result.returncode, result.stdout + result.stderr
