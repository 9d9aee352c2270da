"""The pieces of a copy between pools, and how many of them are in flight."""

import errno
from unittest.mock import Mock

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import wait_all_tasks_blocked

from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, data_object
from sheepfs.core.runs import bits_of
from sheepfs.replication.object_writes import Housekeeping
from sheepfs.runtime.callbacks import OperationError
from sheepfs.runtime.scheduler import REQUEST_COST, Lane, Party, Scheduler
from sheepfs.runtime.tasks import for_each
from sheepfs.volume.pool_copies import PIECE_BLOCKS, PoolCopier, pieces_of


@given(st.sets(st.integers(0, BLOCKS_PER_OBJECT - 1)))
def test_pieces_cover_each_block_of_data_once(blocks):
    covered = []
    for offset, length in pieces_of(bits_of(blocks)):
        piece = range(offset // BLOCK_SIZE, (offset + length) // BLOCK_SIZE)
        assert len(piece) <= PIECE_BLOCKS
        assert {piece[0], piece[-1]} <= blocks
        covered += piece
    assert [block for block in covered if block in blocks] == sorted(blocks)


def test_short_holes_cost_no_requests_and_long_ones_no_bytes():
    assert len(list(pieces_of(bits_of(range(0, BLOCKS_PER_OBJECT, 3))))) == 8
    assert [piece.length for piece in pieces_of(bits_of([0, 100]))] == 2 * [BLOCK_SIZE]


class Nodes:
    """Full objects on a drive that serves one read at a time. It notes the length of its queue."""

    def __init__(self, nursery, read_s):
        self.scheduler = Scheduler(nursery)
        self.copier = PoolCopier(self, self, self.scheduler)
        self.queued, self._read_s, self._drive = [], read_s, trio.Lock()

    async def extents(self, oid):
        return b"\xff" * (BLOCKS_PER_OBJECT // 8)

    async def fetch(self, oid, offset, length):
        async with self._drive:
            await trio.sleep(self._read_s)
            self.queued.append(1 + self._drive.statistics().tasks_waiting)
        return b"data"

    def state(self, oid):
        return Mock()

    def change(self, state, op, offset, span, data, done, *_):
        done(0)

    async def draft(self, index):
        self.copier.expect_draft(index)
        await self.copier.copy(data_object(1, index), Mock(), Housekeeping)


@pytest.mark.parametrize(("read_s", "most"), [(0.001, 16), (0.5, 1)])
async def test_the_drives_speed_decides_the_pieces_in_flight(autojump_clock, nursery, read_s, most):
    nodes = Nodes(nursery, read_s)
    await for_each(nodes.draft, range(8), 8)
    assert max(nodes.queued) == most


async def commit_often(nodes):
    lane = Lane(nodes.scheduler, Party())
    while True:
        (await lane.turn(REQUEST_COST)).end()
        await trio.sleep(0.01)


async def test_a_guests_own_copies_overlap_while_they_give_way(autojump_clock, nursery):
    nodes = Nodes(nursery, 0.02)
    nursery.start_soon(commit_often, nodes)
    bases = [data_object(1, 4 * index) for index in range(16)]
    await for_each(lambda base: nodes.copier.copy(base, Mock(), Housekeeping), bases, 8)
    assert max(nodes.queued[64:]) == 4


async def test_a_move_gives_way_to_a_quiet_disk(autojump_clock, nursery):
    nodes = Nodes(nursery, 0.005)
    nursery.start_soon(commit_often, nodes)
    await for_each(nodes.draft, range(16), 8)
    assert max(nodes.queued[64:]) <= 2


async def test_an_interrupted_draft_ends_only_after_its_writes(nursery):
    async def draft():
        with pytest.raises(OperationError) as raised:
            await nodes.draft(0)
        codes.append(raised.value.errno)

    nodes, in_flight, codes = Nodes(nursery, 0), [], []
    nodes.change = lambda *arguments: in_flight.append(arguments[5])
    nursery.start_soon(draft)
    await wait_all_tasks_blocked()
    nodes.copier.interrupt(0)
    await wait_all_tasks_blocked()
    assert not codes
    in_flight.pop()(0)
    await wait_all_tasks_blocked()
    assert (codes, in_flight) == ([errno.ECANCELED], [])
