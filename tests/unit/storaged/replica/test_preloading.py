"""A frame whose pages are on the drive has them read together, and stays in its batch."""

from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
import trio

from e2e.soak import slow
from fakes.drive import Drive
from fakes.static_cluster import PG_COUNT
from sheepfs.core.errors import Status
from sheepfs.core.geometry import BLOCK_SIZE, pg_of
from sheepfs.core.wire import READS_ROW, Op
from sheepfs.runtime import poller
from storaged.replica.batched_reads import BatchedReads
from storaged.store.rows import NOTHING, Write
from storaged.store.waiting import ask
from unit.sheepfs.replication.page_cache import evict
from unit.storaged.replica.cold_reads import make_cold, put_in_place
from unit.storaged.replica.test_segment_changes import holder_of, row
from unit.storaged.store.segments.rig import block, oid

pytestmark = slow
NAMES = [oid(2, index) for index in range(4)]
"""Each has 40 blocks, whose slots lie in a page."""
HOLE = 100 * BLOCK_SIZE


class Cold:
    """A node whose index has two levels, and is all on the drive."""

    def __init__(self, holder):
        self.holder, self.node = holder, holder.node
        self.cache, preloader = self.node.store._segments._state.cache, self.node.replica.preloader
        self.cache._load = self.lone_loads = Mock(wraps=self.cache._load)
        preloader.load_pages = self.loads = Mock(wraps=preloader.load_pages)
        reads = BatchedReads(self.node.replica, Mock(), self.node.cluster.nursery)
        self.node.server.handlers[Op.READS] = reads.handle

    async def store(self, rows):
        assert not any(await ask(self.node.store._segments.apply, rows))
        await put_in_place(self.node)
        evict(self.node.path / "tables/0")
        self.cache.pages.clear()
        self.lone_loads.reset_mock()

    @property
    def slot_pages(self):
        """How many pages of slots each round has loaded."""
        return [[*call.args[0].values()].count(None) for call in self.loads.call_args_list]

    async def read(self, names=NAMES, blocks=(0,)):
        rows = [
            READS_ROW.pack(name, 3, pg_of(name, PG_COUNT), n * BLOCK_SIZE)
            for name in names
            for n in blocks
        ]
        _, data = await self.holder.link.call(Op.READS, b"".join(rows), epoch=1, vdi=1, token=2)
        return data

    async def write(self, offset=0):
        store = self.node.store
        store.fast.write_misses.note()
        self.holder.write(*[row(name, store.get(name).version, offset=offset) for name in NAMES])
        return await self.holder.answers()


@asynccontextmanager
async def cold_node(path, monkeypatch):
    async with holder_of(path) as holder:
        cold = Cold(holder)
        rows = [Write(name, 0, block(7) * 40, 0, 1, NOTHING) for name in NAMES]
        await cold.store(rows + [Write(oid(3, n), 0, block(1), 0, 1, NOTHING) for n in range(40)])
        make_cold(cold.node, monkeypatch)
        yield cold


@pytest.mark.parametrize("run", [poller.run, trio.run], ids=["ring", "threads"])
def test_a_frame_takes_one_round_for_each_level(tmp_path, monkeypatch, run):
    async def main():
        async with cold_node(tmp_path, monkeypatch) as cold:
            for _ in "cold", "warm":
                assert await cold.read() == block(7) * 4
            assert (cold.slot_pages, cold.lone_loads.called) == ([0, 0, 4], False)
            await cold.store([])
            for offset in 0, BLOCK_SIZE:
                assert not any(await cold.write(offset))
            assert (cold.slot_pages[3:], cold.lone_loads.called) == ([0, 0, 4], False)

    run(main)


async def test_a_write_to_a_hole_loads_only_a_page_that_it_spills_to(tmp_path, monkeypatch):
    async with cold_node(tmp_path, monkeypatch) as cold:
        await cold.store([Write(NAMES[0], 0, block(8) * 30, 1, 2, 0)])  # This fills its record.
        assert not any(await cold.write(HOLE))
        assert (cold.slot_pages, cold.lone_loads.called) == ([0, 0, 1], False)


async def test_misaligned_writes_are_looked_up_only_while_they_lack_pages(tmp_path, monkeypatch):
    async with cold_node(tmp_path, monkeypatch) as cold:
        assert not any(await cold.write(512))
        assert cold.slot_pages == [0, 0, 4]
        cold.node.store.fast.cold_pages.of_writes = looks = Mock(return_value={})
        assert not any(await cold.write(8 * BLOCK_SIZE + 512))
        assert not looks.called


async def test_writes_look_ahead_only_after_one_has_waited(tmp_path, monkeypatch):
    async with cold_node(tmp_path, monkeypatch) as cold:
        for name, pages in (NAMES[0], 0), (NAMES[1], 1):
            cold.holder.write(row(name, 1))
            assert not any(await cold.holder.answers())
            assert sum(cold.slot_pages) == pages


async def test_a_frame_is_checked_after_its_pages_have_come(tmp_path, monkeypatch):
    async with cold_node(tmp_path, monkeypatch) as cold:
        tokens = cold.node.replica.fences.tokens

        def fence(*page):
            tokens[1] = 3
            cold.cache.keep(*page)

        cold.node.store.fast.cold_pages.keep = fence
        assert await cold.read() == b""
        tokens[1] = 2
        assert await cold.write() == [Status.FENCED] * 4


async def test_a_damaged_page_comes_from_its_second_copy(tmp_path, monkeypatch):
    async with cold_node(tmp_path, monkeypatch) as cold:
        with (drive := Drive(cold.node.path)).view() as view:
            for name in NAMES[:2]:
                drive.flip(view.pages(name)[0])
        assert await cold.read(NAMES[:1]) == block(7)
        assert not any(await cold.write())
        assert (cold.slot_pages, cold.lone_loads.call_count) == ([0, 0, 1, 3], 2)


async def test_without_a_ring_consecutive_rows_are_fetched_as_one_range(tmp_path, monkeypatch):
    async with cold_node(tmp_path, monkeypatch) as cold:
        name, fast = NAMES[0], cold.node.store.fast
        await cold.store([Write(name, 0, b"".join(map(block, range(1, 9))), 1, 2, 0)])
        fast.fetch, blocks = Mock(wraps=fast.fetch), (5, 1, 2, 3)
        assert await cold.read([name], blocks) == b"".join([block(n + 1) for n in blocks])
        ranges = [(name, 5 * BLOCK_SIZE, BLOCK_SIZE), (name, BLOCK_SIZE, 3 * BLOCK_SIZE)]
        assert fast.fetch.call_args.args[0] == ranges


async def test_a_cache_that_keeps_nothing_causes_no_loop(tmp_path, monkeypatch):
    async with cold_node(tmp_path, monkeypatch) as cold:
        cold.node.store.fast.cold_pages.keep = Mock()
        assert await cold.read(NAMES[:1]) == block(7)
        await cold.store([])
        assert not any(await cold.write())
