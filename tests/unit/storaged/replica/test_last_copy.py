"""All members of a group ended at once: what is not as it was flushed last, the others judge."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from e2e.soak import slow
from fakes.static_cluster import StaticCluster, static_cluster
from fakes.waiting import wait_until
from sheepfs.core.errors import CorruptError, RecoveringError
from unit.storaged.replica.one_object import BLOCK, OID, V, change, joined, read, repair

FLUSHED, NEW, ROTTEN = (letter * BLOCK for letter in (b"a", b"n", b"r"))


@asynccontextmanager
async def after_a_crash(
    path: Path, blocks: Mapping[int, bytes], nodes: int = 3
) -> AsyncIterator[StaticCluster]:
    """Flush an object on all nodes, then end all; the second block of each is what is said."""
    async with static_cluster(path, nodes) as (cluster, router):
        await change(cluster, router, OID, FLUSHED * 4, 0, V)
        for number, node in cluster.nodes.items():
            await node.probe.put_in_place()
            if number in blocks:
                await node.probe.overwrite(OID, BLOCK, blocks[number])
        for node in cluster.nodes.values():
            node.clean = False
            node.stop()
        yield cluster


async def start_with_the_first(cluster: StaticCluster) -> None:
    for node in cluster.nodes.values():
        await node.start()
    cluster.publish([1], [*cluster.nodes][1:])
    await wait_until(lambda: all(joined(cluster, node) for node in cluster.nodes))


async def assert_lost(cluster: StaticCluster, *numbers: int) -> None:
    """No repair makes the second block readable."""
    for number in numbers:
        with suppress(CorruptError):
            await repair(cluster, number)
        with pytest.raises(CorruptError):
            read(cluster, number, OID, 1)


@slow
@pytest.mark.parametrize(
    "disks",
    [{1: ROTTEN}, {1: ROTTEN, 2: NEW}, {1: bytes(BLOCK)}, {2: ROTTEN, 3: ROTTEN}],
    ids=["damaged", "two differ", "lost", "damaged elsewhere"],
)
async def test_a_block_that_is_as_it_was_flushed_wins(tmp_path, disks):
    async with after_a_crash(tmp_path, disks) as cluster:
        await start_with_the_first(cluster)
        for number in cluster.nodes:
            await repair(cluster, number)
            assert [read(cluster, number, OID, i) for i in range(4)] == [FLUSHED] * 4


@pytest.mark.parametrize("first", [NEW, ROTTEN], ids=["all", "the others"])
async def test_damage_does_not_win_because_copies_agree_on_it(tmp_path, first):
    async with after_a_crash(tmp_path, {1: first, 2: NEW, 3: NEW}) as cluster:
        await start_with_the_first(cluster)
        await assert_lost(cluster, 1, 2, 3)


async def test_damage_at_a_later_node_does_not_spoil_a_repair(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 3) as (cluster, router):
        await change(cluster, router, OID, FLUSHED * 4, 0, V)
        await cluster.nodes[1].probe.overwrite(OID, BLOCK, ROTTEN)
        await cluster.nodes[3].probe.overwrite(OID, BLOCK, NEW)
        cluster.publish([1], [2, 3])
        await repair(cluster, 1)
        assert read(cluster, 1, OID, 1) == FLUSHED


async def test_a_clean_copy_follows_two_of_its_version_that_agree(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 3) as (cluster, router):
        await change(cluster, router, OID, FLUSHED * 4, 0, V)
        cluster.nodes[1].probe.write(OID, 3 * BLOCK, ROTTEN * 2, V)
        cluster.auto_join = False
        for number in 2, 1:
            cluster.publish([number], [*cluster.nodes.keys() - {number}])
            await repair(cluster, number)
            assert [read(cluster, number, OID, i) for i in (3, 4)] == [FLUSHED, bytes(BLOCK)]


async def test_who_is_expected_back_is_waited_for(tmp_path: Path) -> None:
    async with after_a_crash(tmp_path, {2: NEW}) as cluster:
        await empty(cluster, 1)
        await cluster.nodes[1].start()
        await cluster.nodes[2].start()
        cluster.publish([1], [2], away=[3])
        with pytest.raises(RecoveringError, match="node 3 may have good copies"):
            await repair(cluster, 1)
        (told,) = cluster.nodes[1].replica.resyncer.last_copy.waits()
        assert "node 3 may have good copies: start it" in told
        await cluster.nodes[3].start()
        cluster.publish([1], [2, 3])
        await repair(cluster, 1)
        assert not cluster.nodes[1].replica.resyncer.last_copy.waits()
        assert read(cluster, 1, OID, 1) == FLUSHED


async def test_who_is_given_up_is_not_waited_for(tmp_path: Path) -> None:
    async with after_a_crash(tmp_path, {}) as cluster:
        await empty(cluster, 1)
        await cluster.nodes[1].start()
        cluster.publish([1], away=[2])
        with pytest.raises(RecoveringError, match="node 2 may have good copies"):
            await repair(cluster, 1)
        cluster.publish([1])
        await assert_lost(cluster, 1)


async def test_nobody_is_waited_for_if_all_is_as_it_was_flushed(tmp_path: Path) -> None:
    async with after_a_crash(tmp_path, {}) as cluster:
        await cluster.nodes[1].start()
        cluster.publish([1], away=[2, 3])
        await repair(cluster, 1)
        assert read(cluster, 1, OID, 1) == FLUSHED


async def test_a_block_that_rots_before_a_crash_stays_bad_until_a_peer_returns(tmp_path):
    async with static_cluster(tmp_path, 2) as (cluster, router):
        await change(cluster, router, OID, FLUSHED * 4, 0, V)
        await cluster.nodes[1].probe.overwrite(OID, BLOCK, ROTTEN)
        for node in cluster.nodes.values():
            node.clean = False
            node.stop()
        await cluster.nodes[1].start()
        cluster.publish([1], away=[2])
        with pytest.raises(RecoveringError, match="node 2 may have good copies"):
            await repair(cluster, 1)
        with pytest.raises(CorruptError):
            read(cluster, 1, OID, 1)
        await cluster.nodes[2].start()
        cluster.publish([1], [2])
        await wait_until(lambda: joined(cluster, 2))
        await repair(cluster, 1)
        assert [read(cluster, number, OID, 1) for number in cluster.nodes] == [FLUSHED] * 2


async def empty(cluster: StaticCluster, node: int) -> None:
    """Do what a check of the file system does to a segment whose inode is damaged."""
    await cluster.nodes[node].ended()
    os.truncate(cluster.nodes[node].path / "segments/0", 0)


@pytest.mark.parametrize("nodes", [2, 3])
async def test_a_file_that_lost_its_content_in_a_crash_does_not_win(
    tmp_path: Path, nodes: int
) -> None:
    async with after_a_crash(tmp_path, {}, nodes) as cluster:
        await empty(cluster, 1)
        await start_with_the_first(cluster)
        await repair(cluster, 1)
        for number in cluster.nodes:
            assert [read(cluster, number, OID, i) for i in range(4)] == [FLUSHED] * 4


async def test_a_last_copy_that_lost_its_content_waits_for_the_other_one(tmp_path: Path) -> None:
    async with after_a_crash(tmp_path, {}, 2) as cluster:
        await empty(cluster, 1)
        await cluster.nodes[1].start()
        cluster.publish([1], away=[2])
        with pytest.raises(RecoveringError, match="node 2 may have good copies"):
            await repair(cluster, 1)
        await cluster.nodes[2].start()
        cluster.publish([1], [2])
        await wait_until(lambda: joined(cluster, 2))
        await repair(cluster, 1)
        for number in cluster.nodes:
            assert [read(cluster, number, OID, i) for i in range(4)] == [FLUSHED] * 4


async def test_the_only_copy_that_lost_its_content_is_an_error_and_no_zeros(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 1) as (cluster, router):
        await change(cluster, router, OID, FLUSHED * 4, 0, V)
        await cluster.nodes[1].probe.put_in_place()
        cluster.nodes[1].stop()
        await empty(cluster, 1)
        await cluster.nodes[1].start()
        cluster.publish([1])
        await wait_until(lambda: router.map.epoch == cluster.map.epoch and 1 in router.links)
        for _ in range(2):
            with pytest.raises(CorruptError):
                await change(cluster, router, OID, NEW[:512], V, V + 1)
            with pytest.raises(CorruptError):
                read(cluster, 1, OID, 1)


async def test_what_others_have_alike_does_not_win_if_it_is_old(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 3) as (cluster, router):
        await change(cluster, router, OID, FLUSHED * 4, 0, V)
        for number in (2, 3):
            cluster.nodes[number].stop()
        cluster.publish([1])
        await wait_until(lambda: router.map.epoch == cluster.map.epoch)
        await change(cluster, router, OID, b"b" * 4 * BLOCK, V, V + 1)
        await cluster.nodes[1].probe.overwrite(OID, BLOCK, NEW)
        cluster.nodes[1].clean = False
        cluster.nodes[1].stop()
        await start_with_the_first(cluster)
        await assert_lost(cluster, 1, 2, 3)
