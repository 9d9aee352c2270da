"""The record of log positions: its bytes are a promise (I17), and it costs little (I16)."""

import json

import pytest

from fakes.memory_etcd import FakeServer
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.unwritten import Unwritten, encode_marks, parse_marks
from storaged.membership.log_positions import LogPositions

KEYS = Keys("c")
STORED = {
    "/sheepfs/c/positions/node/127": b'{"format": 2, "positions": {"127": "9"}}',
    "/sheepfs/c/positions/page/0": b'{"format": 2, "positions": {"1": "5", "127": "6"}}',
    "/sheepfs/c/positions/page/1": b'{"format": 2, "positions": {"128": "7"}}',
}


async def test_the_highest_position_counts_whoever_records_it():
    store = FakeServer().client()
    await LogPositions(store, KEYS).record_polled({1: 5, 2: 0, 127: 6, 128: 7})
    await LogPositions(store, KEYS).record_polled({1: 4})  # A leader that was replaced.
    await LogPositions(store, KEYS).record_own(127, 9)
    assert {kv.key: kv.value for kv in (await store.list(KEYS.root))[0]} == STORED
    assert [await LogPositions(store, KEYS).recorded(n) for n in (1, 2, 127, 128)] == [5, 0, 9, 7]


async def test_a_thousand_busy_nodes_cost_eight_writes_and_idle_ones_no_request():
    store = (etcd := FakeServer()).client()
    positions, polled = LogPositions(store, KEYS), dict.fromkeys(range(1, 1001), 1 << 40)
    before = etcd.revision
    await positions.record_polled(polled)
    assert etcd.revision == before + 8
    store.partition(silent=False)
    await positions.record_polled(polled)


@pytest.mark.parametrize("value", [b"{", b'{"format": 2, "positions": {"1": "x"}}'])
async def test_an_unreadable_record_counts_as_none_and_is_replaced(value):
    positions = LogPositions(store := FakeServer().client(), KEYS)
    await store.commit(Transaction([], [Put(KEYS.positions + "page/0", value)]))
    assert await positions.recorded(1) == 0
    await positions.record_polled({1: 5})
    assert await positions.recorded(1) == 5


def test_a_mark_is_longer_than_before_only_if_a_member_is_behind():
    rows = "[[3, 0, true, [2], [], 0], [3, 1, true, [2], [], 0, [1]]]"
    marks = {(3, 0): Unwritten(True, (2,)), (3, 1): Unwritten(True, (2,), behind=(1,))}
    assert (json.dumps(encode_marks(marks)), parse_marks(json.loads(rows))) == (rows, marks)
