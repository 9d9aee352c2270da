"""Writes that are not whole blocks: when they are cached, and how nodes batch them."""

import random
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from e2e.soak import slow
from fakes.static_mount import LAYER
from fakes.waiting import wait_until
from sheepfs.core.geometry import data_object
from sheepfs.runtime.callbacks import OperationError
from sheepfs.runtime.scheduler import STUCK_S, Lane, Party, Scheduler
from storaged.store.segments import planning
from unit.sheepfs.volume.cached_writes import BLOCK, burst, written_once
from unit.sheepfs.volume.faults import B, C, answer_writes, restart
from unit.storaged.replica.cold_reads import make_cold, put_in_place

pytestmark = slow
OID = data_object(LAYER, 0)
SKEW = 63 * 512 % BLOCK


@asynccontextmanager
async def verified(path):
    """All members have verified the first two blocks."""
    async with written_once(path) as (cluster, mount):
        await mount.write(2 * BLOCK, B)
        await mount.write(SKEW, B)
        await mount.flush()
        yield cluster, mount


async def is_cached(mount, offset):
    codes = burst(mount, [offset], [C])
    at_once = codes == [0]
    await wait_until(lambda: codes == [0])
    await mount.flush()
    return at_once


async def test_the_cache_needs_edges_that_two_members_verified_in_this_epoch(tmp_path, monkeypatch):
    monkeypatch.setattr("sheepfs.core.clustermap.ClusterMap.needed", lambda *_: 1)
    async with verified(tmp_path) as (cluster, mount):
        assert await is_cached(mount, 1)
        assert [await is_cached(mount, BLOCK + SKEW) for _ in "ab"] == [False, True]
        for members in ([1, 2], [1]):
            cluster.publish(members)
            await wait_until(lambda: mount.router.map.epoch == cluster.map.epoch)
            assert [await is_cached(mount, SKEW) for _ in "ab"] == [False, len(members) > 1]


async def test_a_cached_one_is_read_and_outlives_its_process(tmp_path):
    async with verified(tmp_path) as (cluster, mount):
        answer_writes(cluster, lambda *request: None)
        await mount.write_back(SKEW + 1, C)
        expected = b"ab" + C + b"a"
        assert await mount.read(SKEW - 1, len(expected)) == expected
        await mount.end()
        answer_writes(cluster)
        mount = await restart(mount)
        await mount.flush()
        assert await mount.read(SKEW - 1, len(expected)) == expected


async def test_a_cached_one_counts_as_data_in_both_of_its_blocks(tmp_path):
    async with verified(tmp_path) as (cluster, mount):
        await mount.volume.punch(0, 2 * BLOCK)
        answer_writes(cluster, lambda *request: None)
        await mount.write_back(SKEW, C)
        assert await mount.volume.seek_data(BLOCK) == BLOCK


@pytest.mark.parametrize("damaged", [2, 3])
async def test_later_damage_of_an_edge_is_repaired_or_fails_the_flush(tmp_path, damaged):
    async with verified(tmp_path) as (cluster, mount):
        for node in range(1, damaged + 1):
            await cluster.nodes[node].probe.spoil(OID)
        assert burst(mount, [SKEW], [C]) == [0]
        if damaged == len(cluster.nodes):
            with pytest.raises(OperationError, match="EIO"):
                await mount.flush()
            return
        await mount.flush()
        for node in cluster.nodes.values():
            assert await node.store.read(OID, 0, SKEW + BLOCK) == b"a" * SKEW + C


async def test_overlapping_ones_with_uncached_edges_stay_in_their_batch(tmp_path, monkeypatch):
    rng = random.Random(1)
    monkeypatch.setattr("sheepfs.runtime.scheduler.STUCK_S", 600)
    async with written_once(tmp_path) as (cluster, mount):
        image = bytearray(rng.randbytes(22 * BLOCK))
        await mount.write(0, bytes(image))
        for node in cluster.nodes.values():
            await put_in_place(node)
            await node.store.table(OID)
            make_cold(node, monkeypatch)
        await mount.write(20 * BLOCK + 1, bytes(image[20 * BLOCK + 1 :]))  # It meets a cold edge.
        monkeypatch.delattr(planning, "_widened")
        offsets = [rng.randrange(18 * BLOCK) for _ in range(30)]
        data = [rng.randbytes(rng.choice([1, 512, BLOCK, 2 * BLOCK])) for _ in offsets]
        codes = burst(mount, offsets, data)
        await wait_until(lambda: set(codes) == {0})
        for offset, part in zip(offsets, data, strict=True):
            image[offset : offset + len(part)] = part
        for node in cluster.nodes.values():
            assert await node.store.read(OID, 0, len(image)) == image


@pytest.mark.parametrize("ready_s", [STUCK_S / 4, 9 * STUCK_S])
async def test_a_batch_keeps_its_place_but_waits_for_no_hung_read(autojump_clock, nursery, ready_s):
    lane, started = Lane(Scheduler(nursery), Party()), []

    def start(name):
        started.append((name, trio.current_time()))

    lane.wait(BLOCK, batch := partial(start, "batch"))
    ready = lane.defer(batch)
    lane.wait(0, partial(start, "flush"))
    await trio.sleep(ready_s)
    ready()
    await trio.sleep(STUCK_S)
    assert started == [(name, min(ready_s, STUCK_S)) for name in ("batch", "flush")]
