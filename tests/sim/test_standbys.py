"""Which former members may take a group over, and what ends their claim."""

from __future__ import annotations

from contextlib import suppress
from unittest.mock import patch

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.drive import Drive
from sheepfs.admin.nodes.loss_assessment import waiting_groups
from sheepfs.admin.nodes.readiness import readiness
from sheepfs.admin.repair.cluster_check import ClusterCheck
from sheepfs.core.errors import FencedError, LostWritesError, SheepError
from sheepfs.core.features import CLAIMS, FEATURES
from sheepfs.core.geometry import data_object
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import NodeWish, RecoveryRecord
from sheepfs.core.wire import Op
from sheepfs.net import greeting
from sheepfs.net.fencing import fence_everywhere, is_token_accepted
from sheepfs.net.link import Link
from sheepfs.runtime.callbacks import completion, read_bytes
from sim.directories import copy_of
from sim.outages import (
    LATER,
    NEW,
    OLD,
    WAIT_S,
    ZEROS,
    assert_well,
    configure,
    content,
    end,
    health,
    log_only_at,
    losing,
    oldest,
    opened,
    prepare,
    start,
    unpolled,
)
from sim.stories import MIB, change, tell, write
from storaged.recovery import older_programs

pytestmark = slow
QUIET_S = 3.0


@pytest.mark.parametrize(("nodes", "how"), [(2, "kill"), (3, "kill"), (3, "stop in turn")])
def test_the_others_take_over_from_a_first_node_that_dies_while_it_waits(nodes, how):
    async def story(world, cluster):
        await prepare(world, cluster)
        *others, first = world.nodes
        await end(world.nodes, how)
        await start([first], 7)
        await end([first])
        await start(others)
        assert await content(cluster) == [NEW] * 3
        await change(cluster, "v.raw", 0, LATER)
        await start([first])
        await assert_well(world, cluster, [LATER, NEW, NEW])

    tell(story, groups=2, nodes=nodes, as_it_is=True)


@pytest.mark.parametrize("nodes", [2, 3])
def test_a_takeover_keeps_the_holder_and_the_fence_that_only_the_first_node_had(nodes):
    async def story(world, cluster):
        await prepare(world, cluster)
        first, *others = world.nodes
        await end(world.nodes)
        await start([first], 7)
        async with await opened(cluster) as volume:
            await volume.attach()
            vdi, token, pool = volume.record.id, volume.attachment.token, volume.record.copies
            # It may be replaced without knowing it.
            assert not await is_token_accepted(cluster.router, vdi, token, pool)
            await end([first])
            await start(others)
            await write(volume, 0, LATER)
            await completion(volume.flush)
            # The other group may still have standbys, and would not be asked.
            _, written = cluster.router.map.place(data_object(volume.record.layer, 0))
            with pytest.raises(FencedError):
                await is_token_accepted(cluster.router, vdi, token - 1, pool, written - vdi)
        assert await content(cluster) == [LATER, NEW, NEW]

    tell(story, groups=2, nodes=nodes, as_it_is=True)


@pytest.mark.parametrize("nodes", [2, 3])
def test_a_node_that_missed_a_write_takes_nothing_over(nodes):
    async def story(world, cluster):
        await prepare(world, cluster)
        late, *first = world.nodes
        await end(world.nodes)
        await start(first)
        await change(cluster, "v.raw", 0, LATER)
        await end(first)
        await start([late], 3 * WAIT_S)
        assert waiting_groups(world.map())
        await start(first)
        await assert_well(world, cluster, [LATER, NEW, NEW])

    tell(story, groups=1, nodes=nodes, as_it_is=True)


async def lose_power_in_turn(nodes):
    """Each node is voted out before the next one fails."""
    for node in nodes:
        await end([node], "power")
        await trio.sleep(7)


@gate_cases("3")
@pytest.mark.parametrize("nodes", [2, 3])
def test_nodes_that_lose_power_seconds_apart_resume_without_the_last_one(nodes):
    async def story(world, cluster):
        await prepare(world, cluster)
        *others, last = world.nodes
        await lose_power_in_turn(others)
        assert await content(cluster) == [NEW] * 3
        await end([last], "power")
        await start(others, 8)
        assert "take over after the peer wait" in await health(cluster)
        assert "peer wait" in readiness(world.map(), {}).resuming[0]
        assert await content(cluster) == [NEW] * 3
        await change(cluster, "v.raw", 0, LATER)
        await start([last])
        await assert_well(world, cluster, [LATER, NEW, NEW])

    tell(story, groups=2, nodes=nodes, as_it_is=True)


@gate_cases("3")
@pytest.mark.parametrize("nodes", [2, 3])
def test_no_write_is_reported_lost_if_the_last_of_nodes_that_stop_in_turn_stays_away(nodes):
    async def story(world, cluster):
        await prepare(world, cluster)
        *others, last = world.nodes
        async with await opened(cluster) as volume:
            await volume.attach()
            await write(volume, 0, LATER)
            await volume.attached.replicator.settle()
            await end(world.nodes, "stop in turn")
            await start(others)
            await completion(volume.flush)
        assert await content(cluster) == [LATER, NEW, NEW]
        await start([last])
        await assert_well(world, cluster, [LATER, NEW, NEW])

    tell(story, groups=2, nodes=nodes, as_it_is=True)


def test_a_takeover_after_a_clean_stop_keeps_the_fence_that_only_the_last_node_had():
    async def story(world, cluster):
        await prepare(world, cluster)
        first, last = world.nodes
        await end([first], "stop")
        async with await opened(cluster) as volume:
            await volume.attach()
            vdi, token, pool = volume.record.id, volume.attachment.token, volume.record.copies
            await end([last])
            await start([first])
            await write(volume, 0, LATER)
            await completion(volume.flush)
            assert not world.map().last_outage
            with pytest.raises(FencedError):
                await is_token_accepted(cluster.router, vdi, token - 1, pool)

    tell(story, groups=1, nodes=2, as_it_is=True)


@pytest.mark.parametrize("nodes", [2, 3])
def test_nodes_that_missed_only_a_flush_take_nothing_over(nodes):
    async def story(world, cluster):
        await prepare(world, cluster)
        *others, last = world.nodes
        async with await opened(cluster) as volume:
            await volume.attach()
            await write(volume, 0, LATER)
            await volume.attached.replicator.settle()
            await end(others)
            await completion(volume.flush)
            await end([last])
            await start(others, 3 * WAIT_S)
            assert waiting_groups(world.map())
            await start([last])

    tell(story, groups=1, nodes=nodes, as_it_is=True)


def test_a_flush_on_the_last_copy_of_three_leaves_time_for_the_rest_of_a_blackout():
    async def story(world, cluster):
        await prepare(world, cluster)
        *others, last = world.nodes
        async with losing(cluster) as volume:
            await write(volume, 4096, LATER)
            await volume.attached.replicator.settle()
            await end(others)
            outcomes = []
            volume.flush(outcomes.append)
            await trio.sleep(WAIT_S - 2)
            assert "1 of 2 needed members" in volume.stalled
            await end([last], "power")
            await start(others, WAIT_S + 10)
            assert [type(error) for error in outcomes] == [LostWritesError]
        assert await content(cluster) == [NEW] * 3

    tell(story, groups=1, as_it_is=True)


def test_a_holder_that_was_replaced_learns_that_when_it_flushes_a_group_with_claims():
    async def story(world, cluster):
        await prepare(world, cluster)
        async with losing(cluster) as volume:
            await write(volume, 0, LATER)
            await volume.attached.replicator.settle()
            await end(world.nodes[:1])
            await fence_everywhere(cluster.router, volume.record.id, volume.attachment.token + 1)
            assert world.map().unwritten
            with trio.fail_after(1), pytest.raises(FencedError):
                await completion(volume.flush)

    tell(story, groups=1, as_it_is=True)


def test_a_write_that_only_a_former_member_got_stays_undone_once_the_next_holder_has_asked():
    async def story(world, cluster):
        await prepare(world, cluster)
        await lose_power_in_turn(world.nodes[:1])
        async with await opened(cluster) as volume:
            await volume.attach()
            assert world.map().mark(2, 0).earlier
            replicator = volume.attached.replicator
            await replicator.open(replicator.state(data_object(volume.record.layer, 0)))
            assert not world.map().unwritten

    tell(story, groups=1, nodes=2, as_it_is=True)


def test_no_member_keeps_a_claim_while_an_older_mount_may_flush():
    async def story(world, cluster):
        await prepare(world, cluster)
        first, second, _ = world.nodes
        await lose_power_in_turn([first])
        assert world.map().unwritten
        address = world.map().nodes[world.map().pools[3][0].sync[0]].address
        with patch.object(greeting, "FEATURES", FEATURES.replace(CLAIMS, "")):
            host, name = world.network.host("mount"), world.map().cluster
            connection, _ = await greeting.connect(address, name, "older", network=host)
        await trio.sleep(1)
        assert not world.map().unwritten
        connection.close()
        await trio.sleep(2 * QUIET_S + 1)
        await lose_power_in_turn([second])
        assert world.map().unwritten

    with patch.object(older_programs, "QUIET_S", QUIET_S):
        tell(story, groups=1, as_it_is=True)


@pytest.mark.parametrize("late_s", [0, WAIT_S + 10])
def test_unflushed_writes_that_only_a_voted_out_node_has_raise_no_alarm(late_s):
    async def story(world, cluster):
        await prepare(world, cluster)
        out, last = world.nodes
        with suppress(SheepError):  # The holder learns of the loss.
            async with await opened(cluster) as volume:
                await volume.attach()
                with world.threads.hanging(last.name):
                    await write(volume, 4096, LATER)
                    await trio.sleep(0.5)
                    await end([out])
                    await trio.sleep(1)
                    while len(world.map().pools[2][0].sync) > 1:
                        await trio.sleep(0.1)
                    last.process.alive = False
                await end([last])
                assert Drive(out.disk).version(oldest(out)) > Drive(last.disk).version(oldest(out))
                await start([last], late_s)
                await start([out], 15)
        await assert_well(world, cluster, [NEW] * 3)

    tell(story, groups=1, nodes=2, as_it_is=True)


@pytest.mark.parametrize("first", ["returns", "is removed"])
def test_a_clone_needs_no_etcd_once_its_groups_are_whole_after_a_takeover(first):
    async def story(world, cluster):
        await prepare(world, cluster)
        clone = await cluster.clone((await cluster.lookup("v.raw")).id, "c.raw")
        one, other = world.nodes
        await end(world.nodes)
        await start([one], 7)
        (number,) = world.map().pools[2][0].sync
        await end([one])
        await start([other], WAIT_S + 10)
        assert world.map().mark(2, 0).taken_over
        if first == "is removed":
            wish = Put(world.keys.wish(number), NodeWish(number, removed=True).encode())
            world.etcd.commit(Transaction([], [wish]))
        await start([one] if first == "returns" else [], 10)
        assert not world.map().unwritten
        async with cluster.opened(clone.id) as volume:
            await volume.attach()
            world.etcd.is_down = True
            await trio.sleep(2)
            assert await read_bytes(volume, 0, 4096) == NEW
            await write(volume, 0, LATER)
            await volume.attached.replicator.settle()
            world.etcd.elect()

    tell(story, groups=2, nodes=2, as_it_is=True)


def test_a_first_write_says_why_it_waits_and_costs_one_epoch(monkeypatch):
    told, call = set(), Link.call

    def noted(self, op, payload=b"", *more, **fields):
        if op == Op.JOINED and payload:
            told.add(self.node)
        return call(self, op, payload, *more, **fields)

    async def story(world, cluster):
        await prepare(world, cluster)
        await end(world.nodes)
        await start(world.nodes[1:], WAIT_S + 10)
        async with await opened(cluster) as volume:
            await volume.attach()
            monkeypatch.setattr(Link, "call", noted)
            epoch, world.etcd.is_down = world.map().epoch, True
            async with trio.open_nursery() as nursery:
                nursery.start_soon(write, volume, 0, LATER)
                await trio.sleep(8)
                assert "etcd" in volume.stalled
                assert len(told) == 1, "only the leader is asked"
                world.etcd.elect()
            await completion(volume.flush)
        assert (world.map().epoch, world.map().unwritten) == (epoch + 1, {})

    tell(story, groups=4, nodes=5, as_it_is=True)


def test_a_restore_from_quarantine_ends_the_claim_of_standbys():
    async def story(world, cluster):
        await prepare(world, cluster)
        first, *good = world.nodes
        async with losing(cluster) as volume:
            await log_only_at(*good, world, volume)
            await start([first], WAIT_S + 10)
        await start(good, 10)
        await end(world.nodes)
        await start(good, WAIT_S + 10)
        assert world.map().mark(2, 0).standby
        await ClusterCheck(cluster).restore("quarantined")
        assert not world.map().unwritten
        assert (await content(cluster))[0] == LATER

    tell(story, groups=1, nodes=2, as_it_is=True)


@pytest.mark.parametrize("drained_after_s", [0, 8])
def test_a_down_node_is_waited_for_although_it_loses_its_place(drained_after_s):
    async def story(world, cluster):
        configure(world, "recovery", RecoveryRecord(peer_wait_s=30))
        await cluster.catalog.vdis.create("v.raw", 16 * MIB, 2)
        await change(cluster, "v.raw", 0, OLD)
        stale, good = (node for node in world.nodes if Drive(node.disk).objects())
        before = copy_of(stale.disk)
        await change(cluster, "v.raw", 0, NEW)
        numbers = world.map().pools[2][0].sync
        await end(world.nodes)
        stale.disk = before
        await start([node for node in world.nodes if node is not good], drained_after_s)
        wishes = [Put(world.keys.wish(n), NodeWish(n, draining=True).encode()) for n in numbers]
        world.etcd.commit(Transaction([], wishes))
        await trio.sleep(8)
        assert not world.map().pools[2][0].away
        assert "may have newer data" in await health(cluster)
        await start([good], 5)
        assert await content(cluster) == [NEW, ZEROS, ZEROS]

    with unpolled():
        tell(story, groups=1, nodes=4, as_it_is=True)
