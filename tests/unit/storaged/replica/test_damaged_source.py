"""A node joins a group whose last copies are damaged: it takes what is good, and serves no more."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import pytest

from e2e.soak import in_soak
from fakes.bad_sectors import BadSectors
from fakes.drive import Drive
from fakes.static_cluster import StaticCluster, static_cluster
from fakes.waiting import wait_until
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import make_layer
from sheepfs.core.wire import Op
from sheepfs.net.router import Router
from storaged.store.entry import sibling
from storaged.store.segments.record import PAGE_SLOTS
from storaged.store.tables import sums_of
from unit.sheepfs.kernels.test_local_blocks import crafted
from unit.storaged.replica.one_object import BLOCK, OID, OTHER, V, change, joined, read, repair


async def lone(cluster: StaticCluster, router: Router, *others: int) -> None:
    """Write 8 blocks to two objects while only node 1 (and `others`) are there."""
    cluster.nodes[3].stop()
    cluster.publish([1, *others])
    await wait_until(lambda: router.map.epoch == cluster.map.epoch)
    for oid in (OID, OTHER):
        await change(cluster, router, oid, b"a" * 8 * BLOCK, 0, V)


async def test_a_damaged_block_of_the_last_copy_is_handed_over_as_damaged(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 3) as (cluster, router):
        cluster.nodes[2].stop()
        await lone(cluster, router)
        await cluster.nodes[1].probe.spoil(OID, 3 * BLOCK + 7)
        await cluster.nodes[3].start()
        cluster.publish([1], [3])
        await wait_until(lambda: joined(cluster, 3))
        store = cluster.nodes[3].store
        found = store.get(OID)
        assert found is not None
        assert found.version == V
        assert [read(cluster, 3, OID, i) for i in range(8) if i != 3] == [b"a" * BLOCK] * 7
        with pytest.raises(CorruptError):
            read(cluster, 3, OID, 3)
        assert read(cluster, 3, OTHER, 3) == b"a" * BLOCK
        assert sums_of(await store.table(OID)) == sums_of(await cluster.nodes[1].store.table(OID))
        await change(cluster, router, OID, b"b" * 4 * BLOCK, V, V + 1)
        assert {read(cluster, node, OID, 3) for node in (1, 3)} == {b"b" * BLOCK}


async def test_a_bad_sector_of_the_last_copy_costs_that_block_alone(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 2) as (cluster, router):
        cluster.nodes[2].stop()
        cluster.publish([1])
        await wait_until(lambda: router.map.epoch == cluster.map.epoch)
        for oid in (OID, OTHER):
            await change(cluster, router, oid, b"a" * 8 * BLOCK, 0, V)
        await cluster.nodes[1].probe.put_in_place()
        sectors = BadSectors(cluster.nodes[1].store, OID, 3)
        await cluster.nodes[2].start()
        cluster.publish([1], [2])
        await wait_until(lambda: joined(cluster, 2))
        assert not cluster.nodes[1].disk_errors
        assert [read(cluster, 2, OID, i) for i in range(8) if i != 3] == [b"a" * BLOCK] * 7
        assert read(cluster, 2, OTHER, 3) == b"a" * BLOCK
        for node in (1, 2):
            with pytest.raises(CorruptError):
                read(cluster, node, OID, 3)
        await change(cluster, router, OID, b"b" * 4 * BLOCK, V, V + 1)
        await cluster.nodes[1].probe.put_in_place()
        assert not sectors.left
        assert {read(cluster, node, OID, 3) for node in (1, 2)} == {b"b" * BLOCK}


async def test_while_another_is_expected_back_nobody_takes_less(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 3) as (cluster, router):
        await lone(cluster, router, 2)
        await cluster.nodes[1].probe.spoil(OID, 3 * BLOCK + 7)
        cluster.nodes[2].stop()
        cluster.publish([1], away=[2])
        await cluster.nodes[3].start()
        cluster.publish([1], [3], away=[2])
        await wait_until(lambda: cluster.nodes[3].store.get(OTHER) is not None)
        assert not joined(cluster, 3)
        await cluster.nodes[2].start()
        cluster.publish([1], [2, 3])
        await wait_until(lambda: joined(cluster, 2) and joined(cluster, 3))
        await repair(cluster, 3)
        assert all(read(cluster, n, OID, 3) == b"a" * BLOCK for n in (2, 3))


@in_soak
@pytest.mark.parametrize("members", [[1], [1, 4]])
@pytest.mark.parametrize("has_lost_one", [False, True])
async def test_a_node_that_has_left_the_group_supplies_bad_blocks(tmp_path, members, has_lost_one):
    async with static_cluster(tmp_path, 5) as (cluster, router):
        await lone(cluster, router, 2, *members[1:])
        cluster.idle = {2, 5}
        cluster.nodes[5].server.handlers[Op.VOUCH] = lambda *_: None  # It never answers.
        cluster.publish(members)
        await wait_until(lambda: router.map.epoch == cluster.map.epoch)
        await change(cluster, router, OID, b"b" * BLOCK, V, V + 1)
        sums = sums_of(await cluster.nodes[1].store.table(OID))
        for node in members:
            for block in (0, 3) if has_lost_one else (3,):
                await cluster.nodes[node].probe.spoil(OID, block * BLOCK + 7)
        await cluster.nodes[3].start()
        cluster.publish(members, [3])
        await wait_until(lambda: joined(cluster, 3))
        for node in 1, 3:
            assert read(cluster, node, OID, 3) == b"a" * BLOCK
            assert sums_of(await cluster.nodes[node].store.table(OID)) == sums
            # Node 2 has only an outdated block 0.
            with pytest.raises(CorruptError) if has_lost_one else nullcontext():
                assert read(cluster, node, OID, 0) == b"b" * BLOCK


@in_soak
@pytest.mark.parametrize("other_copy", ["damaged", "missing"])
async def test_a_member_whose_peer_cannot_help_asks_a_former_one(tmp_path, other_copy):
    async with static_cluster(tmp_path, 4) as (cluster, router):
        await lone(cluster, router, 2, 4)
        cluster.idle = {2}
        cluster.publish([1, 4])
        for node in 1, 4:
            await cluster.nodes[node].probe.spoil(OID, 3 * BLOCK + 7)
        if other_copy == "missing":
            cluster.nodes[4].store.delete(OID)
        await repair(cluster, 1)
        assert read(cluster, 1, OID, 3) == b"a" * BLOCK


@in_soak
@pytest.mark.parametrize("keeps_object", [False, True])
async def test_a_bad_block_comes_back_from_a_former_members_quarantine(tmp_path, keeps_object):
    async with static_cluster(tmp_path, 4) as (cluster, router):
        await lone(cluster, router, 2, 4)
        former = cluster.nodes[2]
        former.store.keep_copy(OID, 1)
        await change(cluster, router, OID, b"b" * BLOCK, V, V + 1)
        former.store.keep_copy(OID, 2)
        await change(cluster, router, OID, b"c" * 2 * BLOCK, V + 1, V + 2)
        cluster.idle = {2}
        cluster.publish([1, 4])
        await wait_until(lambda: router.map.epoch == cluster.map.epoch)
        if not keeps_object:
            former.store.delete(OID)
        # Block 0 is now as in the second copy alone, and block 1 as in no copy of node 2.
        await change(cluster, router, OID, b"b" * BLOCK + b"d" * BLOCK, V + 2, V + 3)
        for node in 1, 4:
            for block in 0, 1, 3:
                await cluster.nodes[node].probe.spoil(OID, block * BLOCK + 7)
        with pytest.raises(CorruptError):
            await repair(cluster, 1)
        assert [read(cluster, 1, OID, i) for i in (0, 3)] == [b"b" * BLOCK, b"a" * BLOCK]
        with pytest.raises(CorruptError):
            read(cluster, 1, OID, 1)


@in_soak
async def test_the_quarantine_supplies_a_block_whose_page_the_live_copy_has_lost(tmp_path):
    async with static_cluster(tmp_path, 3) as (cluster, router):
        await lone(cluster, router, 2)
        former = cluster.nodes[2]
        former.store.keep_copy(OID)
        # A write this long gives the live copy a page of slots that the quarantine does not share.
        await change(cluster, router, OID, b"a" * PAGE_SLOTS * BLOCK, V, V + 1)
        await former.probe.put_in_place()
        former.stop()
        await former.ended()
        Drive(former.path).lose_page(OID)
        await former.start()
        cluster.idle = {2}
        cluster.publish([1])
        await wait_until(lambda: cluster.nodes[1].router.link(2) is not None)
        with pytest.raises(CorruptError):
            read(cluster, 2, OID, 3)
        await cluster.nodes[1].probe.spoil(OID, 3 * BLOCK + 7)
        await repair(cluster, 1)
        assert read(cluster, 1, OID, 3) == b"a" * BLOCK


@in_soak
async def test_a_block_that_is_bad_in_quarantine_too_is_not_handed_out(tmp_path):
    async with static_cluster(tmp_path, 3) as (cluster, router):
        await lone(cluster, router, 2)
        cluster.idle = {2}
        cluster.publish([1])
        await cluster.nodes[2].probe.spoil(OID, 3 * BLOCK + 7)
        cluster.nodes[2].store.quarantine(OID)
        for block in 3, 4:
            await cluster.nodes[1].probe.spoil(OID, block * BLOCK + 7)
        with pytest.raises(CorruptError):
            await repair(cluster, 1)
        assert read(cluster, 1, OID, 4) == b"a" * BLOCK
        with pytest.raises(CorruptError):
            read(cluster, 1, OID, 3)


@in_soak
async def test_a_clones_block_with_the_same_checksum_never_repairs_its_template(tmp_path):
    async with static_cluster(tmp_path, 3) as (cluster, router):
        await lone(cluster, router, 2)
        await change(cluster, router, OID, crafted(1), V, V + 1)
        former, clone = cluster.nodes[2], sibling(OID, make_layer(5, 2, 3))
        former.probe.write(clone, 0, crafted(2), V + 2, create=True, base=OID)
        cluster.idle = {2}
        cluster.publish([1])
        former.store.quarantine(clone)
        former.store.delete(OID)
        await cluster.nodes[1].probe.spoil(OID, 2000)
        with pytest.raises(CorruptError):
            await repair(cluster, 1)
        with pytest.raises(CorruptError):
            read(cluster, 1, OID, 0)


async def test_what_one_damaged_copy_lacks_comes_from_another(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 3) as (cluster, router):
        await lone(cluster, router, 2)
        await cluster.nodes[1].probe.spoil(OID, 3 * BLOCK + 7)
        await cluster.nodes[2].probe.spoil(OID, 5 * BLOCK + 7)
        await cluster.nodes[3].start()
        cluster.publish([1, 2], [3])
        await wait_until(lambda: joined(cluster, 3))
        await repair(cluster, 3)
        assert [read(cluster, 3, OID, i) for i in range(8)] == [b"a" * BLOCK] * 8


async def test_a_last_copy_with_a_lost_page_keeps_no_other_object_from_its_second(
    tmp_path: Path,
) -> None:
    async with static_cluster(tmp_path, 3) as (cluster, router):
        cluster.nodes[2].stop()
        await lone(cluster, router)
        await change(cluster, router, OID, b"b" * PAGE_SLOTS * BLOCK, V, V + 1)
        await cluster.nodes[1].probe.put_in_place()
        cluster.nodes[1].stop()
        await cluster.nodes[1].ended()
        Drive(cluster.nodes[1].path).lose_page(OID)
        await cluster.nodes[1].start()
        await cluster.nodes[3].start()
        cluster.publish([1], [3])
        await wait_until(lambda: joined(cluster, 3))
        assert read(cluster, 3, OTHER, 0) == b"a" * BLOCK
        with pytest.raises(CorruptError):
            read(cluster, 3, OID, 0)
