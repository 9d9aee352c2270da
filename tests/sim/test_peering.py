"""Stories in which the first node back has less than it acknowledged."""

from __future__ import annotations

import errno
from contextlib import suppress
from unittest.mock import patch

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.drive import Drive
from sheepfs.admin.base.client import Client
from sheepfs.admin.repair.cluster_check import ClusterCheck
from sheepfs.admin.repair.losses import accept_loss, assess_loss
from sheepfs.core.errors import ObjectNotFoundError
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.records import RecoveryRecord
from sheepfs.core.wire import Op
from sheepfs.runtime.callbacks import OperationError, completion, read_bytes
from sheepfs.volume import flusher
from sim.directories import copy_of, lose_content, roll_back
from sim.outages import (
    LATER,
    NEW,
    OLD,
    WAIT_S,
    ZEROS,
    assert_waits,
    assert_well,
    configure,
    content,
    end,
    health,
    oldest,
    prepare,
    start,
)
from sim.stories import MIB, change, tell
from storaged.recovery.recovery import Recovery
from storaged.replica.resync_from_peer import Resyncer

pytestmark = slow


def spoil(node, before, loss):
    if loss == "snapshot":
        node.disk = before
        return
    drive = Drive(node.disk)
    for oid in sorted(drive.objects()):
        if loss == "truncated":
            with suppress(ObjectNotFoundError):  # It went with the last append.
                lose_content(node.disk, oid)
        elif loss == "old files" and oid in Drive(before).objects():
            roll_back(node.disk, oid, before)
        else:
            drive.lose(oid)


@gate_cases("2-kill-snapshot", "3-kill-truncated")
@pytest.mark.parametrize("loss", ["snapshot", "missing", "truncated", "old files"])
@pytest.mark.parametrize(("nodes", "how"), [(2, "kill"), (2, "stop"), (3, "kill"), (3, "stop")])
def test_one_good_copy_wins_although_it_returns_last(nodes, how, loss):
    async def story(world, cluster):
        before = await prepare(world, cluster)
        good, *stale = world.nodes
        await end(world.nodes, how)
        for node in stale:
            spoil(node, before[node], loss)
        if how == "stop":
            # Members that return from clean stops in the same epoch do not peer.
            for node in stale:
                await start([node])
        else:
            await start(stale)

        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def read_early():
                assert await content(cluster) == [NEW] * 3

            await trio.sleep(2)
            await start([good])
        await world.wait_whole()
        assert await content(cluster) == [NEW] * 3

    tell(story, groups=2, nodes=nodes, as_it_is=True)


@pytest.mark.parametrize("how", ["kill", "stop in turn"])
def test_a_truncated_overlay_of_the_first_node_back_is_fetched_whole(how):
    async def story(world, cluster):
        await prepare(world, cluster)
        await cluster.snapshot("v.raw", "s")
        for place in range(3):
            await change(cluster, "v.raw", place * 4 * MIB + 4096, LATER)
        await trio.sleep(2)
        *good, first = world.nodes
        await end(world.nodes, how)
        spoil(first, None, "truncated")
        await start([first])
        # They answer the first node, but get no further than joining.
        with patch.object(Recovery, "_resync_group", lambda *_: trio.sleep_forever()):
            await start(good)
            assert await content(cluster) == [NEW] * 3

    tell(story, groups=2, as_it_is=True)


@pytest.mark.parametrize("older", [0, 1])
def test_the_holes_of_an_older_copy_do_not_vouch_for_a_truncated_file(older):
    async def story(world, cluster):
        before = await prepare(world, cluster)
        await change(cluster, "v.raw", 4096, LATER)
        await end(world.nodes, "stop in turn")
        for node, loss in (world.nodes[older], "snapshot"), (world.nodes[2], "truncated"):
            spoil(node, before[node], loss)
        await start(world.nodes, 0)
        assert await content(cluster) == [NEW] * 3
        async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
            assert await read_bytes(volume, 4096, 4096) == LATER

    tell(story, groups=1, as_it_is=True)


def test_an_object_is_kept_that_was_flushed_just_before_its_map():
    async def story(world, cluster):
        before = await prepare(world, cluster)
        store_pages = flusher.store_pages

        async def after_an_outage(*arguments):
            stale, *good = world.nodes
            await end(world.nodes)
            spoil(stale, before[stale], "snapshot")
            await start([stale])
            await start(good)
            await world.wait_whole()
            await store_pages(*arguments)

        with patch.object(flusher, "store_pages", after_an_outage):
            await change(cluster, "v.raw", 12 * MIB, LATER)
        async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
            assert await read_bytes(volume, 12 * MIB, 4096) == LATER

    tell(story, groups=1, as_it_is=True)


def test_health_names_truncated_files_only_until_they_are_replaced():
    async def story(world, cluster):
        await prepare(world, cluster)
        await end(world.nodes, "stop in turn")
        for node in world.nodes[1:]:
            spoil(node, None, "truncated")
        await start(world.nodes)
        assert await content(cluster) == [NEW] * 3
        await assert_well(world, cluster, [NEW] * 3)
        links = list(cluster.router.links.values())
        assert any([(await link.call_json(Op.STATUS))["corrupt_blocks"] for link in links])

        await end(world.nodes, "stop in turn")
        for node in world.nodes:
            spoil(node, None, "truncated")
        await start(world.nodes)
        with pytest.raises(OperationError):
            await content(cluster)
        assert "not repaired yet" in await health(cluster)

    tell(story, groups=1, as_it_is=True)


def test_what_was_deleted_while_a_node_was_away_stays_deleted():
    async def story(world, cluster):
        await prepare(world, cluster)
        await end(world.nodes[:1])
        async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
            await volume.attach()
            await volume.punch(0, 4 * MIB)
            await completion(volume.flush)
        await end(world.nodes[1:])
        await start(world.nodes)
        await assert_well(world, cluster, [ZEROS, NEW, NEW])

    tell(story, as_it_is=True)


def test_a_copy_that_missed_writes_replaces_a_lost_one_only_on_request():
    async def story(world, cluster):
        await prepare(world, cluster)
        away, last = world.nodes
        await end([away])
        await change(cluster, "v.raw", 0, LATER)
        await trio.sleep(1)
        await end([last])
        Drive(last.disk).lose(oldest(last))
        await start(world.nodes, 10)
        with pytest.raises(OperationError):
            await content(cluster)
        assert len(await ClusterCheck(cluster).restore()) == 1
        await assert_well(world, cluster, [NEW] * 3)

    tell(story, groups=1, nodes=2, as_it_is=True)


@pytest.mark.parametrize("is_overlay", [False, True], ids=["plain", "overlay"])
def test_a_power_cut_while_a_newer_copy_is_taken_brings_no_zeroed_block_back(
    is_overlay, monkeypatch
):
    adopt, adopted = Resyncer.adopt, trio.Event()

    async def adopt_and_tell(*arguments):
        taken = await adopt(*arguments)
        adopted.set()
        return taken

    async def story(world, cluster):
        await prepare(world, cluster)
        stale, good = world.nodes
        if is_overlay:
            await cluster.snapshot((await cluster.lookup("v.raw")).id, "base")
        await change(cluster, "v.raw", 4096, LATER)
        before = copy_of(stale.disk)
        await change(cluster, "v.raw", 0, ZEROS)
        await end(world.nodes)
        stale.disk = before
        await start([stale])
        await start([good], 0)
        await adopted.wait()
        stale.disk.lose_dirty_pages()
        await end([stale])
        await start([stale])
        await assert_well(world, cluster, [ZEROS, NEW, NEW])

    monkeypatch.setattr(Resyncer, "adopt", adopt_and_tell)
    tell(story, groups=1, nodes=2, as_it_is=True)


def test_a_node_that_was_given_up_is_preferred_to_an_older_directory():
    async def story(world, cluster):
        configure(world, "recovery", RecoveryRecord(peer_wait_s=WAIT_S, out_after_s=5, paused=True))
        await cluster.catalog.vdis.create("v.raw", 16 * MIB, 2)
        await change(cluster, "v.raw", 0, OLD)
        await trio.sleep(1)
        stale, good = (node for node in world.nodes if Drive(node.disk).objects())
        before = copy_of(stale.disk)
        await change(cluster, "v.raw", 0, NEW)
        await end([good], "stop")
        await change(cluster, "v.raw", 0, NEW)  # Otherwise it would take over by itself.
        await trio.sleep(15)
        await end([stale])
        stale.disk = before
        await start([stale], 5)
        await start([good], 5)
        configure(world, "recovery", RecoveryRecord(peer_wait_s=WAIT_S))
        await assert_waits(cluster, "(behind)")
        client = Client.over(cluster, await cluster.catalog.config())
        await accept_loss(client, *await assess_loss(client))
        await trio.sleep(10)
        await assert_well(world, cluster, [NEW, ZEROS, ZEROS])

    tell(story, groups=1, as_it_is=True)


@pytest.mark.parametrize("original", ["answers", "is unreachable", "has no lease"])
def test_a_clone_of_a_running_node_is_refused(original):
    async def story(world, cluster):
        await prepare(world, cluster)
        node = world.nodes[0]
        clone = node.clone()
        if original == "is unreachable":
            world.network.cut(clone.name, node.name)
        elif original == "has no lease":
            world.clients[node.name].partition(silent=False)
            await trio.sleep(15)
        epoch = world.map().epoch
        clone.start()
        with trio.fail_after(30):
            await clone.ended()
        assert any("is already running at n1:" in line for line in world.history.lines)
        assert world.map().epoch == epoch

    tell(story, as_it_is=True)


def test_of_two_copies_that_start_at_once_one_stays():
    async def story(world, cluster):
        await prepare(world, cluster)
        node = world.nodes[0]
        await end([node], "stop")
        clone = node.clone()
        clone.start()
        node.start()
        await trio.sleep(10)
        assert node.is_up != clone.is_up

    tell(story, as_it_is=True)


def test_an_unreadable_record_in_etcd_does_not_stop_peering():
    async def story(world, cluster):
        before = await prepare(world, cluster)
        stale, *good = world.nodes
        await end(world.nodes)
        spoil(stale, before[stale], "snapshot")
        key = f"{world.keys.snapshots}other.raw@broken"
        world.etcd.commit(Transaction([], [Put(key, b"no record")]))
        await start([stale])
        await start(good)
        with trio.fail_after(60):
            await world.wait_whole()
            assert await content(cluster) == [NEW] * 3
        world.etcd.commit(Transaction([], [Delete(key)]))

    tell(story, groups=1, as_it_is=True)


@pytest.mark.parametrize("short", ["source", "taker"])
def test_a_newer_copy_is_not_left_out_for_lack_of_descriptors(short):
    async def story(world, cluster):
        before = await prepare(world, cluster)
        stale, good = world.nodes
        await end(world.nodes)
        spoil(stale, before[stale], "snapshot")
        disk = (good if short == "source" else stale).disk
        adopt = Resyncer.adopt
        tried = []

        async def short_at_first(*arguments):
            if not tried:
                tried.append(True)
                disk.faults["open"] = errno.EMFILE
            try:
                return await adopt(*arguments)
            finally:
                disk.faults.clear()

        with patch.object(Resyncer, "adopt", short_at_first):
            await start([stale])
            await start([good])
            await world.wait_whole()
        assert tried
        await assert_well(world, cluster, [NEW] * 3)

    tell(story, nodes=2, groups=1, as_it_is=True)


def test_a_read_goes_on_to_a_member_that_has_descriptors():
    async def story(world, cluster):
        await prepare(world, cluster)
        await end(world.nodes, "stop")
        await start(world.nodes)
        await world.wait_whole()
        for node in world.nodes[1:]:
            node.disk.faults["open"] = errno.EMFILE
        assert await content(cluster) == [NEW] * 3
        for node in world.nodes:
            node.disk.faults.clear()

    tell(story, groups=1, as_it_is=True)
