"""A joining member overwrites the block that the last copy needs for its repair."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

from e2e.soak import slow
from fakes.static_cluster import static_cluster
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.errors import CorruptError, RecoveringError, SheepError
from sheepfs.core.wire import Op
from unit.storaged.replica.one_object import BLOCK, OID, V, change, read, repair

pytestmark = slow

SECTOR = 512
OLD, ROTTEN = b"a" * BLOCK, b"r" * BLOCK
NEW = b"n" * SECTOR


@asynccontextmanager
async def last_copy_is_damaged(path, away=()):
    """Node 1 is the only sync member, and its second block is bad. Node 2 joins, and is level.

    Yields the cluster, and a function that sends one request of the holder to one node.
    """
    async with static_cluster(path, 2) as (cluster, router):
        await change(cluster, router, OID, OLD * 4, 0, V)
        await cluster.nodes[1].probe.overwrite(OID, BLOCK, ROTTEN)
        cluster.auto_join = False
        cluster.publish([1], [2], away=away)
        joins = cluster.nodes[2].replica.local.joins
        await wait_until(lambda: joins.of(OID).is_durable)
        await wait_until(lambda: router.map.epoch == cluster.map.epoch)

        async def send(node, op, data=b"", **fields):
            fields = {**router.map.address(OID), "vdi": 2, "token": 1, **fields}
            with trio.fail_after(DEADLINE_S):
                await router.link(node).call(op, data, **fields)

        yield cluster, send


def sector(version):
    """Return the fields of a change to the first sector of the bad block."""
    return {"offset": BLOCK, "span": SECTOR, "prev": V, "version": version}


def assert_unchanged(cluster):
    assert cluster.nodes[1].replica.local.version(OID) == V
    with pytest.raises(CorruptError):
        read(cluster, 1, OID, 1)


@pytest.mark.parametrize(("op", "data"), [(Op.WRITE, NEW), (Op.PUNCH, b"")], ids=["write", "punch"])
async def test_the_rest_of_the_block_comes_from_the_member_that_has_the_write(tmp_path, op, data):
    async with last_copy_is_damaged(tmp_path) as (cluster, send):
        for node in 2, 1:
            await send(node, op, data, **sector(V + 1))
        changed = data.ljust(SECTOR, b"\0") + OLD[SECTOR:]
        for node in 1, 2:
            assert [read(cluster, node, OID, i) for i in range(4)] == [OLD, changed, OLD, OLD]
            assert cluster.nodes[node].replica.local.version(OID) == V + 1
        counters = cluster.nodes[1].replica.counters
        assert (counters.repaired_blocks, counters.restored_objects) == (1, 0)


async def test_a_node_that_is_away_is_not_waited_for(tmp_path):
    async with last_copy_is_damaged(tmp_path, away=[3]) as (cluster, send):
        for node in 2, 1:
            await send(node, Op.WRITE, NEW, **sector(V + 1))
        assert read(cluster, 1, OID, 1) == NEW + OLD[SECTOR:]


async def test_the_member_hands_its_copy_over_while_it_holds_the_object(tmp_path):
    """After a change of the group, it holds the object until the last copy confirms the write."""
    async with last_copy_is_damaged(tmp_path) as (cluster, send):
        await send(2, Op.WRITE, NEW, **sector(V + 1))
        async with cluster.nodes[2].replica.requests.holding(OID):
            await send(1, Op.WRITE, NEW, **sector(V + 1))
        assert read(cluster, 1, OID, 1) == NEW + OLD[SECTOR:]


def before_first_adoption(cluster, prepare):
    """Make node 2 await `prepare` when it is first asked for its copy."""
    comparing = cluster.nodes[2].replica.comparing
    hand_over = comparing._hand_over

    async def late(*request):
        comparing._hand_over = hand_over
        await prepare()
        await hand_over(*request)

    comparing._hand_over = late


@pytest.mark.parametrize("away", [[], [3]], ids=["all are there", "one is away"])
async def test_the_member_is_asked_again_before_the_repair_fails(tmp_path, away):
    async def refuse():
        raise RecoveringError("not now")

    async with last_copy_is_damaged(tmp_path, away) as (cluster, send):
        before_first_adoption(cluster, refuse)
        for node in 2, 1:
            await send(node, Op.WRITE, NEW, **sector(V + 1))
        assert read(cluster, 1, OID, 1) == NEW + OLD[SECTOR:]


async def test_a_fence_stops_a_copy_that_is_on_its_way(tmp_path):
    async with last_copy_is_damaged(tmp_path) as (cluster, send):
        before_first_adoption(cluster, lambda: send(1, Op.FENCE, oid=0, token=2))
        await send(2, Op.WRITE, NEW, **sector(V + 1))
        with pytest.raises(SheepError):
            await send(1, Op.WRITE, NEW, **sector(V + 1))
        assert_unchanged(cluster)


async def test_a_newer_copy_is_not_taken_while_no_write_waits(tmp_path):
    async with last_copy_is_damaged(tmp_path) as (cluster, send):
        await send(2, Op.WRITE, NEW, **sector(V + 1))
        with pytest.raises(CorruptError):
            await repair(cluster, 1)
        assert_unchanged(cluster)


async def test_a_write_that_the_holder_has_gone_on_without_is_not_taken(tmp_path):
    async with last_copy_is_damaged(tmp_path) as (cluster, send):
        await send(2, Op.WRITE, NEW, **sector(V + 1))
        with pytest.raises(CorruptError):
            await send(1, Op.WRITE, b"m" * SECTOR, **sector(V + 2))
        assert_unchanged(cluster)


@pytest.mark.parametrize("cause", ["fenced", "stale epoch"])
async def test_a_write_that_would_be_refused_is_not_taken(tmp_path, cause):
    async with last_copy_is_damaged(tmp_path) as (cluster, send):
        replica = cluster.nodes[1].replica
        await send(2, Op.WRITE, NEW, **sector(V + 1))
        if cause == "fenced":
            await send(1, Op.FENCE, oid=0, token=2)
        epoch = cluster.map.epoch - (cause == "stale epoch")

        async def write_late():
            with pytest.raises(SheepError):
                await send(1, Op.WRITE, NEW, epoch=epoch, **sector(V + 1))

        async with trio.open_nursery() as nursery, replica.requests.holding(OID):
            nursery.start_soon(write_late)
            await wait_until(lambda: replica.requests.waiting[OID])
            with pytest.raises(CorruptError):
                await replica.resyncer.resync(OID)
        assert_unchanged(cluster)
