"""Single packed blocks that are read together, and what is left to the pack reader."""

from collections import Counter
from contextlib import contextmanager

import pytest
import trio

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import READS_ROW, Op
from sheepfs.net.link import Link, next_request
from sim.packed_cluster import BLOCKS, DISK, GROUP, POOL, told, within
from storaged.cold.pack_reader import HEDGE_S
from storaged.cold.shards import ShardStore
from storaged.replica.pack_access import PackAccess


@contextmanager
def counting():
    """Count requests by their operation, the reads that took a task, and the shards' threads."""
    counts = Counter()

    def count(owner, name, key):
        method = getattr(owner, name)

        def counted(self, *arguments, **named):
            counts[key or arguments[0]] += 1
            return method(self, *arguments, **named)

        patch.setattr(owner, name, counted)

    with pytest.MonkeyPatch.context() as patch:
        count(Link, "request", None)
        count(PackAccess, "read_range", "tasks")
        count(ShardStore, "blocks", "threads")
        yield counts


async def read_all(cold, slot=2):
    """Ask a slot's node for all blocks in one READS; return the counts, and the rows served."""
    node, found, ended = cold.in_slot(slot), {}, trio.Event()
    (oid,) = cold.objects(node)

    def answer(link, header, payload):
        served = [n for n in range(BLOCKS) if header.version >> n & 1]
        for n in range(BLOCKS):
            if (header.version | header.prev) >> n & 1:
                assert n not in found
                found[n] = n in served
        assert payload == b"".join(
            cold.content[DISK][n * BLOCK_SIZE :][:BLOCK_SIZE] for n in served
        )
        if len(found) == BLOCKS:
            ended.set()
        else:
            link.pending[header.request] = answer

    router = cold.mount.router
    link = router.link(cold.id_of(node))
    rows = b"".join(READS_ROW.pack(oid, *GROUP, n * BLOCK_SIZE) for n in range(BLOCKS))
    with counting() as counts, within(10, "a batch"):
        link.request(Op.READS, next_request(), answer, rows, epoch=router.map.epoch)
        await ended.wait()
    return counts, sum(found.values())


def handlers(cold, slot):
    return cold.at(cold.in_slot(slot)).server.handlers


@told()
async def test_a_batch_takes_a_frame_and_a_thread_for_each_node_and_no_task(world, cold):
    await cold.pack()
    for slot, is_cold, frames in (2, True, 2), (2, False, 2), (0, True, 1), (0, False, 1):
        for node in world.nodes:
            node.disk.is_cold = is_cold
        counts, served = await read_all(cold, slot)
        assert (served, counts[Op.SHARD_BLOCKS], counts["tasks"]) == (BLOCKS, frames, 0)
        assert counts["threads"] == 2 * is_cold


@told()
async def test_a_silent_node_costs_one_wait_and_two_lose_nothing(world, cold):
    await cold.pack()
    with pytest.MonkeyPatch.context() as patch:
        for slot, expected, seconds in (0, BLOCKS, 1.5 * HEDGE_S), (1, 0, 3):
            for op in Op.SHARD_BLOCKS, Op.SHARD_READ:
                patch.setitem(handlers(cold, slot), op, lambda *_: None)
            with within(seconds, "an answer"):
                assert (await read_all(cold))[1] == expected
    assert not cold.at(cold.in_slot(2)).tiering.status()["lost_packs"]
    assert (await read_all(cold))[1] == BLOCKS


@told()
async def test_wrong_blocks_of_a_peer_are_not_passed_on(world, cold):
    await cold.pack()
    handlers(cold, 0)[Op.SHARD_BLOCKS] = lambda client, header, _: client.reply(
        header, b"x" * 5000, version=(1 << 64) - 1
    )
    assert (await read_all(cold))[1] == BLOCKS


@told()
async def test_a_bad_block_is_decoded_and_its_shard_repaired(world, cold):
    await cold.pack()
    store = cold.at(node := cold.in_slot(0)).shards.server.store
    (name,) = store.names(POOL, 0)
    good = store.whole(name)
    node.disk.rot(name.path, len(good) - 1)
    counts, served = await read_all(cold)
    assert (served, counts["tasks"]) == (BLOCKS, 1)
    await cold.until("it is repaired", lambda: store.unchecked(name) == good)


@told()
async def test_the_blocks_of_a_dead_node_are_decoded_without_a_wait(world, cold):
    await cold.pack()
    async with cold.without(cold.in_slot(0)):
        await trio.sleep(1)
        with within(HEDGE_S / 2, "a batch"):
            assert (await read_all(cold))[1] == BLOCKS
