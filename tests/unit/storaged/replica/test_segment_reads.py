"""What reads owe to the segment store: its rules S5 and S8, and readahead."""

import os

import trio

from fakes.drive import Drive
from fakes.static_cluster import static_cluster
from fakes.waiting import wait_until
from sheepfs.core.wire import FLAG_AHEAD, Op
from sheepfs.runtime import poller
from storaged.replica import batched_reads
from unit.storaged.replica import test_batched_reads as batched
from unit.storaged.replica.cold_reads import make_cold, put_in_place, read_together
from unit.storaged.replica.one_object import BLOCK, OID, V, change


def test_a_batch_in_the_ring_keeps_its_blocks_and_later_ones_see_memory(tmp_path, monkeypatch):
    descriptors, started = [], []

    class Ring(batched.HungRing):
        def __init__(self, remembered_reads):
            descriptors.append(os.eventfd(0))
            super().__init__(descriptors[-1])

        def start(self, rows, out, key):
            started.append((self, key))
            return 0

    async def main():
        async with batched.written(tmp_path) as (cluster, mount):
            node, new = batched.source(cluster, mount), b"n" * BLOCK
            mount.volume.read(BLOCK, BLOCK, lambda *_: None)
            await wait_until(lambda: started)
            await mount.write(BLOCK, new)
            settled = trio.Event()
            node.store._segments.settle(lambda _: settled.set())
            await mount.flush()
            await wait_until(lambda: not node.replica.local.disk.is_writing)
            assert not settled.is_set()
            assert Drive(node.path).read(batched.OID, 1) == batched.BLOCKS[1]
            assert await mount.read(BLOCK, BLOCK) == new
            for ring, key in started:
                ring.ended.append((key, 0))
                os.eventfd_write(ring.fileno(), 1)
            await settled.wait()

    monkeypatch.setattr(batched_reads, "_Ring", Ring)
    poller.run(main)
    for fd in descriptors:
        os.close(fd)


async def test_only_streams_are_read_ahead(tmp_path, monkeypatch):
    async with static_cluster(tmp_path, 1) as (cluster, router):
        await change(cluster, router, OID, b"a" * 300 * BLOCK, 0, V)
        await put_in_place(node := cluster.nodes[1])
        node.store.table_now(OID)
        make_cold(node, monkeypatch)
        hinted = []
        files = node.store._segments._state.files
        monkeypatch.setattr(
            files, "prefetch_at_once", lambda runs: hinted.append(sum(b - a for a, b in runs))
        )
        for block in 50, 7, 8:
            assert await read_together(router, [(OID, block)]) == [(0, b"a" * BLOCK)]
        await router.link(1).call(Op.READ, flags=FLAG_AHEAD, span=BLOCK, **router.map.address(OID))
        assert hinted == [1, 1, 1, 16, 1, 299]
