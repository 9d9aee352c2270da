"""The edges of a batch are read together, through io_uring or in a thread."""

import os
import random
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
import trio

from e2e.soak import slow
from fakes.drive import Drive
from fakes.static_mount import LAYER
from fakes.waiting import wait_until
from sheepfs.core.geometry import data_object
from sheepfs.kernels.block_reads import MOST_ROWS, read_blocks
from sheepfs.runtime import poller
from unit.sheepfs.replication.page_cache import evict
from unit.sheepfs.volume.cached_writes import BLOCK, written_once
from unit.storaged.replica.cold_reads import make_cold, put_in_place

pytestmark = slow
OID = data_object(LAYER, 0)
BLOCKS = {(OID, n): random.Random(n).randbytes(BLOCK) for n in range(MOST_ROWS + 6)}


@asynccontextmanager
async def written(path):
    async with written_once(path) as (cluster, mount):
        await mount.write(0, b"".join(BLOCKS.values()))
        await mount.flush()
        await put_in_place(node := cluster.nodes[1])
        await node.store.table(OID)  # This loads the index.
        yield node, node.replica.preloader._edge_reads


def is_pinned(node):
    return bool(node.store._segments._state.tasks._reads)


@pytest.mark.parametrize("run", [poller.run, trio.run], ids=["ring", "threads"])
def test_good_edges_are_loaded_and_all_others_left_out(tmp_path, run):
    async def main():
        async with written(tmp_path) as (node, reads):
            Drive(node.path).rot(OID, 5)
            evict(node.path / Drive(node.path).spots(OID, 1)[0].path)
            hole, missing = (OID, 900), (OID + 1, 0)
            for _ in ("uncached", "cached"):
                reads.load([hole, missing, *BLOCKS], loaded := {}, done := Mock())
                await wait_until(lambda: not is_pinned(node))
                done.assert_called_once()
                assert loaded == {edge: data for edge, data in BLOCKS.items() if edge[1] != 5}

    run(main)


async def test_a_batch_waits_for_its_part_in_the_ring_and_the_one_without_room(
    tmp_path, monkeypatch
):
    async with written(tmp_path) as (node, reads):
        make_cold(node, monkeypatch)
        reads._loader._ring = ring = Mock(start=Mock(side_effect=[0, None]), collect=list)
        reads.load(list(BLOCKS), loaded := {}, done := Mock())
        places, data, key = ring.start.call_args_list[0].args
        await wait_until(lambda: key.batch.blocks)
        assert not done.called
        assert is_pinned(node)
        assert node.replica.local.disk.is_busy  # So that a hung drive is noticed (I12).

        good = read_blocks(lambda fd, block, at: os.preadv(fd, [block], at), places, data)
        reads._loader._collect(Mock(collect=Mock(side_effect=[[(key, good)], []])))
        done.assert_called_once()
        assert loaded == BLOCKS
        await wait_until(lambda: not (is_pinned(node) or node.replica.local.disk.is_busy))
