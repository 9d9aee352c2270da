"""What a node's objects keep, refuse and give back, at any alignment."""

import errno
import random

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError, DiskError, ObjectNotFoundError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from storaged.replica import comparison
from storaged.store.format import bitmap
from storaged.store.tables import extents_of
from storaged.store.waiting import ask, when_ready
from unit.storaged.legacy.serving import outcome, started
from unit.storaged.store.packs import BASE, HEIR

DATA = random.Random(5).randbytes(20 * BLOCK_SIZE)


@pytest.fixture
async def node():
    node = started(FaultyDisk())
    await node.put(BASE, 0, DATA)
    return node


@pytest.mark.parametrize("offset", [0, 1, 511, 4095, 4096, 5000, 12_288])
@pytest.mark.parametrize("kind", ["write", "zeros", "discard"])
async def test_a_change_of_any_alignment_is_read_back_and_zeros_take_no_room(node, offset, kind):
    expected = bytearray(DATA)
    for length in 1, 512, 4096, 4097, 10_000, 65_536:
        data = DATA[-length:] if kind == "write" else bytes(length)
        await node.put(BASE, offset, length if kind == "discard" else data)
        expected[offset : offset + length] = data
        assert await node.get(BASE, 0, 21) == expected + bytes(BLOCK_SIZE)
        assert await node.store.read(BASE, offset, length) == data
    used = [n for n in range(20) if any(expected[n * BLOCK_SIZE :][:BLOCK_SIZE])]
    assert extents_of(await node.store.table(BASE)) == bitmap(used)
    assert node.store.usage().used_by_objects == len(used) * BLOCK_SIZE


@pytest.mark.parametrize(("offset", "length"), [(-1, 5), (OBJECT_SIZE - 1, 2)])
async def test_ranges_outside_an_object_are_refused(node, offset, length):
    assert await outcome(node.store.read(BASE, offset, length)) is UsageError
    for data in length, bytes(length):
        assert await outcome(node.put(BASE, offset, data)) is UsageError


async def test_an_absent_object_is_not_zeros(node):
    for question in node.get, node.store.table, node.store.check:
        assert await outcome(question(HEIR)) is ObjectNotFoundError


@pytest.mark.parametrize("harm", ["rot", "make_unreadable"])
async def test_bad_blocks_are_named_and_only_replaced_as_a_whole(node, harm):
    store, directory = node
    await ask(store._segments.settle)
    addresses = (await store.table(BASE)).addresses
    for n in (bad := (3, 4, 9)):
        getattr(directory.disk, harm)("segments/0", addresses[n] * BLOCK_SIZE)
    with pytest.raises(CorruptError) as caught:
        await node.get(BASE, 0, 20)
    assert caught.value.blocks == (await store.check(BASE)).blocks == bad
    assert await outcome(comparison.difference(store, BASE, bytes(8192))) is CorruptError
    for data in b"a part", 10:
        assert await outcome(node.put(BASE, 3 * BLOCK_SIZE, data)) is CorruptError
    for n in bad:
        await node.put(BASE, n * BLOCK_SIZE, DATA[n * BLOCK_SIZE :][:BLOCK_SIZE])
    assert await node.get(BASE, 0, 20) == DATA


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
async def test_after_a_failed_flush_every_call_fails_for_good(node, number):
    store, directory = node
    await node.put(BASE, 0, b"x")
    directory.disk.faults["fdatasync"] = number
    assert await outcome(node.commit()) is DiskError
    directory.disk.faults.clear()
    calls = [
        *(question(BASE) for question in (node.get, store.table, store.check)),
        *(when_ready(change, BASE) for change in (store.delete, store.quarantine)),
        node.put(BASE, 0, b"y"),
        node.commit(),
        when_ready(store.list, 3, 0),
        when_ready(directory.set_token, 1, 1),
        when_ready(store.close),
    ]
    assert {await outcome(call) for call in calls} == {DiskError}
