"""Rows that have to wait, and are tried again from within the store's tasks."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.format import block_sum
from storaged.store.packed import Fetched, PacksNeededError
from storaged.store.rows import NOTHING, Block, Patch, Write
from storaged.store.waiting import NotReadyError
from unit.storaged.store.segments.rig import PACK, SMALL, Rig, block, oid


@pytest.mark.parametrize("borrow", [0, 1 / 2])
def test_a_write_into_a_packed_block_gets_its_answer_on_a_full_drive(borrow):
    rig, retries = Rig(), []
    rig.apply(Patch(oid(2), 0, 0, 1, 0, {1: Block(None, block_sum(block(7)), PACK)}))
    rig.disk.fill(SMALL.reserve * BLOCK_SIZE)
    rig.write(oid(1), 0, block(1) * SMALL.pool, NOTHING)
    rig.used()
    rig.disk.fill(SMALL.reserve * BLOCK_SIZE)
    row = Write(oid(2), BLOCK_SIZE, b"new", 1, 2, 0)

    def retry(error):
        with nullcontext() if borrow else pytest.raises(NoSpaceError):
            rig.store.now.change(row, borrow)
        retries.append(error)

    with rig.store.packed.lent([Fetched(PACK, {1: block(7)})]):
        with pytest.raises(NotReadyError) as waits:
            rig.store.now.change(row, borrow)
        waits.value.prepare(retry)
    rig.rest()
    assert retries == [None]
    assert not borrow or rig.read(oid(2), 1) == b"new" + block(7)[3:]
    with pytest.raises(PacksNeededError):
        rig.store.packed.blocks({1: PACK})


def test_a_stop_takes_up_no_request_that_waits_for_a_direct_append():
    rig, retry = Rig(), Mock()
    journal = rig.store._journal
    rig.is_writing, rig.begin_write, journal._direct = False, Mock(), Mock()
    for index in range(SMALL.log):
        try:
            rig.store.now.change(Write(oid(1, index), 0, block(1) * 4, 0, 1, NOTHING))
        except NotReadyError as error:
            error.prepare(retry)
            break
    rig.rest()
    assert rig.store.now.decided < rig.store.now.arrived
    rig.store.stop()
    assert not retry.called
