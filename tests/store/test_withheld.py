"""Withheld blocks cannot be read, and nothing loses their data."""

from unittest.mock import AsyncMock, Mock

import pytest
from legacy.serving import Work, outcome, serving, started

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import RecoveringError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from sheepfs.core.withheld import WithheldError, withheld_sum, withholds
from storaged.engine.segment_engine import SegmentEngine
from storaged.engine.waiting import ask, when_ready
from storaged.replica.comparing import Comparing
from storaged.replica.local import Local
from storaged.replica.outdated import accept_all
from storaged.store import superblock
from storaged.store.entry import SUSPECT
from storaged.store.format import EMPTY_TABLE, ZERO_BLOCK, block_sum
from storaged.store.patch import PatchBuilder
from store.packs import BASE, DATA, HEIR, NEW, lent, packed, plain
from store.test_packed_blocks import converted

REAL = {i: block_sum(DATA.get(i, ZERO_BLOCK)) for i in range(BLOCKS_PER_OBJECT)}


async def outdated(old):
    old.close(clean=False)
    async with serving(old.directory.disk) as node:
        node.store.directory.catalog.judge(node.store.get(BASE), SUSPECT)
        with lent(node.store):
            await node.engine.accept_unverified(BASE, 1, None, True)
        await ask(node.store.segments.settle)
    return started(old.directory.disk)


async def assert_withheld(node, oid=BASE, real=REAL):
    with lent(node.store):
        for block in 0, 3:
            assert await outcome(node.get(oid, block)) is WithheldError
        assert await node.engine.withheld(oid) == real
    assert (await node.engine.check(oid)).is_good
    assert not node.store.get(oid).damaged


def patch_of(digests, difference):
    builder = PatchBuilder(digests)
    builder.add(difference.encode())
    return builder.patch(9, 1)


def local_of(node):
    local = Local(node.store, 1, 1, Mock(), Mock())
    local.gate, local.resync_floor = Mock(place_of=lambda _: (3, 0)), lambda *_: 0
    local.engine = SegmentEngine(node.store, Work())
    return local


async def test_a_resync_of_one_withheld_block_is_recorded_and_reported():
    source, local = await outdated(plain()), local_of(started(disk := FaultyDisk()))
    await source.put(BASE, BLOCK_SIZE, BLOCK_SIZE * (BLOCKS_PER_OBJECT - 1))
    difference = await source.engine.difference(BASE, EMPTY_TABLE)
    await local.patch(BASE, patch_of(EMPTY_TABLE, difference))
    assert (superblock.read(disk).has_withheld, BASE in local.damage) == (True, True)


async def test_real_checksums_with_the_tag_are_not_recorded_or_reported():
    local = local_of(started(disk := FaultyDisk()))
    local.engine.patch = AsyncMock()  # No data with such checksums is known.
    await local.patch(BASE, PatchBuilder(b"realOLD!" * BLOCKS_PER_OBJECT).patch(9, 1))
    assert (superblock.read(disk).has_withheld, BASE in local.damage) == (False, False)


async def test_an_object_that_must_wait_does_not_hold_up_the_acceptance_of_others(monkeypatch):
    replica = AsyncMock(local=local_of(started(FaultyDisk())))
    for oid in BASE, HEIR:
        replica.local.damage.outdated(oid)
    release = AsyncMock(side_effect=[RecoveringError("a node is away"), None])
    monkeypatch.setattr("storaged.replica.outdated._release", release)
    with pytest.raises(RecoveringError):
        await accept_all(replica)
    release.assert_awaited_with(replica, HEIR)
    replica.durability.flush.assert_awaited()


def test_the_table_entries_are_pinned():
    sums = [withheld_sum(each) for each in (0, 1 << 32, 0x1122334455667788)]
    assert sums == [0x21444C4F_00000000, 0x21444C4F_00000001, 0x21444C4F_55667788]
    assert not any(withholds(each, each) for each in sums)


@pytest.mark.parametrize("make", [plain, packed])
@pytest.mark.parametrize("has", [{}, {0: NEW, 1: DATA[1], 3: NEW}, DATA])
async def test_a_resync_moves_the_data_that_differs_and_keeps_it_withheld(make, has):
    source, target = await outdated(make()), await converted(plain(data=has))
    await assert_withheld(source)
    digests = await target.engine.digests(BASE)
    with lent(source.store):
        difference = await source.engine.difference(BASE, digests)
    assert set(difference.differs) == {i for i in REAL if has.get(i) != DATA.get(i)}
    await target.engine.patch(BASE, patch_of(digests, difference), int)
    await assert_withheld(target)


@pytest.mark.parametrize("make", [plain, packed])
async def test_an_heir_stays_withheld_after_its_base_is_deleted_and_a_crash(make):
    node = await outdated(make(disk := FaultyDisk()))
    await node.put(HEIR, BLOCK_SIZE, NEW, BASE)
    await when_ready(node.store.delete, BASE)
    await node.commit()
    disk.kill()
    await assert_withheld(started(disk), HEIR, {i: REAL[i] for i in REAL if i != 1})


async def test_a_copy_comes_back_from_quarantine_withheld():
    node = await outdated(plain())
    await when_ready(node.store.quarantine, BASE)
    (item,) = await node.engine.put_aside()
    kept = await node.engine.kept_content(BASE, item.name)
    await node.engine.patch(BASE, patch_of(EMPTY_TABLE, kept), int)
    await assert_withheld(node)


async def test_withheld_holes_are_not_allocated():
    node = await outdated(plain())
    assert node.store.get(BASE).blocks == len(DATA)
    await node.put(BASE, 3 * BLOCK_SIZE, NEW)
    assert node.store.get(BASE).blocks == len(DATA) + 1


async def test_a_withheld_copy_of_holes_shows_its_tags_to_one_that_seeks_a_witness():
    node, client = await outdated(plain(data={})), Mock()
    await Comparing(local_of(node), *[Mock()] * 4)._vote(client, Mock(oid=BASE))
    assert client.reply.call_args.args[1:] == (await node.engine.sums(BASE),)
