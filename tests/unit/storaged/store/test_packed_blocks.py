"""Packed blocks: only what needs their bytes asks for them (C7), and they are never zeros (C6)."""

from __future__ import annotations

from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from storaged.replica import comparison
from storaged.replica.segment_sharing import SegmentSharing
from storaged.store import rows
from storaged.store.doubts import Doubts
from storaged.store.format import SUMS
from storaged.store.packed import Fetched, PackLostError, PacksNeededError
from storaged.store.tables import sums_of
from storaged.store.waiting import ask
from unit.storaged.legacy.serving import started
from unit.storaged.store.packs import (
    BASE,
    DATA,
    HEIR,
    NEW,
    PATH,
    P,
    Q,
    adopt,
    lent,
    packed,
    places,
    plain,
)

ALL = SUMS[BLOCKS_PER_OBJECT]
EDGES = DATA | {0: DATA[0][:-9] + bytes(9), 1: bytes(9) + DATA[1][9:]}
START = BLOCK_SIZE - 9


async def converted(old):
    old.close()
    return started(old.directory.disk)


@pytest.fixture
async def node():
    return await converted(packed())


async def needs(work):
    """Return what must be fetched for some work."""
    try:
        await work
    except PacksNeededError as error:
        return {pack: list(blocks) for pack, blocks in error.needs.items()}
    return {}


async def content(node, oid):
    with lent(node.store):
        return await node.content(oid)


async def test_a_read_asks_for_all_of_its_packed_blocks_at_once(node):
    assert await needs(node.get(BASE, 0, 700)) == {P: [0, 2, 600], Q: [1]}
    assert await node.get(BASE, 3) == bytes(BLOCK_SIZE)


async def test_a_loan_ends_with_its_own_block_only(node):
    with lent(node.store, P):
        with lent(node.store, P):
            assert not await needs(node.get(BASE))
        assert not await needs(node.get(BASE))
    assert await needs(node.get(BASE)) == {P: [0]}


async def test_whole_blocks_are_written_discarded_copied_and_flushed_without_a_fetch(node):
    await node.put(BASE, 0, NEW + bytes(BLOCK_SIZE))
    await node.put(BASE, 600 * BLOCK_SIZE, BLOCK_SIZE)
    await node.put(HEIR, 2 * BLOCK_SIZE, NEW, BASE)
    await node.commit()
    node.store.close(clean=False)
    node = started(node.directory.disk)
    assert await content(node, BASE) == {0: NEW, 2: DATA[2], 1023: DATA[1023]}
    assert await content(node, HEIR) == {0: NEW, 2: NEW, 1023: DATA[1023]}


@pytest.mark.parametrize("data", [bytes(18), 18], ids=["write", "discard"])
@pytest.mark.parametrize(("oid", "base"), [(BASE, 0), (HEIR, BASE)], ids=["in place", "copy"])
async def test_a_ragged_change_needs_both_edges_before_anything_changes(node, oid, base, data):
    store, change = node.store, partial(node.put, oid, START, data, base)
    before = store.list(3, 0)
    assert await needs(change()) == {P: [0], Q: [1]}
    with store.packed.lent([Fetched(P, {0: DATA[0]})]):  # For another request, and not for long.
        assert await needs(change()) == {P: [0], Q: [1]}
    with lent(store, data=DATA | {1: None}), pytest.raises(PackLostError):
        await change()
    assert (store.list(3, 0), await content(node, BASE)) == (before, DATA)
    with store.packed.lent([Fetched(P, {0: DATA[0]}), Fetched(Q, {1: DATA[1]})]):
        await change()
    assert await content(node, oid) == EDGES
    assert await needs(node.get(oid, 0, 1024)) == {P: [2, 600, 1023]}


@pytest.mark.parametrize("block", [None, NEW, bytes(BLOCK_SIZE)], ids=["lost", "other", "zeros"])
async def test_a_lost_or_wrong_packed_block_is_an_error_but_no_damage_here(node, block):
    with lent(node.store, data=DATA | {2: block}), pytest.raises(PackLostError) as caught:
        await node.get(BASE, 0, 1024)
    assert list(caught.value.blocks) == [2]
    assert not node.store.get(BASE).damaged


async def test_damage_beside_packed_blocks_is_found():
    adopt(old := plain(disk := FaultyDisk()), BASE, places(P, [0, 1]))
    disk.rot(PATH, 2 * BLOCK_SIZE)
    node = await converted(old)
    with lent(node.store, data={0: None, 1: None}), pytest.raises(CorruptError):
        await node.get(BASE, 0, 3)
    assert node.store.get(BASE).damaged
    assert (await node.store.check(BASE)).blocks == (2,)


async def test_a_peer_gets_packed_blocks_only_once_they_are_fetched(node):
    store = node.store
    doubts = Doubts(0, 0, sums_of(await store.table(BASE)))
    for work in (
        partial(comparison.vouch, store, BASE, doubts),
        partial(comparison.difference, store, BASE, bytes(8192)),
    ):
        assert await needs(work()) == {P: [0, 2, 600, 1023], Q: [1]}
        with lent(store):
            assert b"".join((await work()).blocks) == b"".join(DATA.values())
    with lent(store, data=dict.fromkeys(DATA)):
        assert not (await comparison.vouch(store, BASE, doubts)).differs


async def test_a_good_object_knows_its_checksums_without_a_fetch(node):
    assert await comparison.digests(node.store, BASE) == sums_of(await node.store.table(BASE))
    assert await comparison.doubts(node.store, BASE, b"") is None


async def test_a_block_stays_in_its_pack_if_the_copy_of_its_base_has_rotted():
    node = await converted(plain())
    store, segments = node.store, node.store._segments
    table = await store.table(BASE)
    in_pack = rows.Packed({P: 0b11}, table.checksums)
    await ask(segments.apply, [rows.Patch(HEIR, 0, 0, 1, 0, {}, packed=in_pack)])
    await ask(segments.settle)
    segments._state.files.write({table.addresses[1]: NEW})

    sharing = SegmentSharing(Mock(store=store), Mock(holding=lambda _: AsyncMock()), AsyncMock())
    await sharing.adopt(HEIR, rows.NOT_PACKED, int, places(BASE, [0, 1]))
    heir = await store.table(HEIR)
    assert (heir.addresses[0], heir.sources[1]) == (table.addresses[0], P)
