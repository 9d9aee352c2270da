"""Whole objects on their way to a peer or into a pack: the fast paths agree with the plain ones."""

import errno
import os
import random

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError, NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.runs import bits_of
from storaged.replica import comparison, patching
from storaged.store.disk import FileDisk
from storaged.store.format import EMPTY_TABLE
from storaged.store.patch import PatchBuilder
from storaged.store.rows import NOTHING, Block, Packed, Patch, Whole
from storaged.store.waiting import ask
from unit.storaged.legacy.serving import outcome, started
from unit.storaged.store.segments.rig import MEDIUM, PACK, Rig, oid

pytestmark = pytest.mark.slow
BASE, HEIR = oid(1), oid(2)
COUNT = 600
HOLES = (3, 4, 170, 400)
DATA = b"".join(
    bytes(BLOCK_SIZE) if n in HOLES else random.Random(n).randbytes(BLOCK_SIZE)
    for n in range(COUNT)
)


@pytest.fixture
async def source(tmp_path):
    """A node with real files, since only those are read past the page cache."""
    node = started(FileDisk(tmp_path), MEDIUM)
    await node.put(BASE, 0, DATA)
    await ask(node.store._segments.settle)
    yield node
    node.store.close(clean=False)


async def nothing(*_):
    return None


@pytest.mark.parametrize("direct_read", ["works", "fails", "is short"])
async def test_a_reply_is_the_same_as_block_by_block(source, monkeypatch, direct_read):
    preadv, tried = os.preadv, []

    def read(fd, buffers, offset):
        tried.append(offset)
        if direct_read == "fails":
            raise OSError(errno.EINVAL, "no direct I/O")
        return preadv(fd, buffers, offset) if direct_read == "works" else 0

    await source.put(BASE, 9 * BLOCK_SIZE, b"only in memory".ljust(BLOCK_SIZE))
    await source.put(BASE, 3 * BLOCK_SIZE, b"out of order".ljust(BLOCK_SIZE))
    monkeypatch.setattr(os, "preadv", read)
    asked = [
        (source.store, BASE, theirs, blocks)
        for theirs in (EMPTY_TABLE, b"x" * len(EMPTY_TABLE))
        for blocks in (range(1024), range(2, 12), range(900, 910))
    ]
    fast = [await comparison.difference(*each) for each in asked]
    assert tried
    assert all(each.buffer is not None for each in fast)
    monkeypatch.setattr(source.store, "extract", nothing)
    plain = [await comparison.difference(*each) for each in asked]
    assert [(e[:2], bytes(e.encode())) for e in fast] == [(e[:2], e.encode()) for e in plain]


@pytest.mark.parametrize("bad", [0, 171, COUNT - 1])
async def test_a_damaged_block_in_a_long_run_is_not_sent(source, tmp_path, bad):
    with (tmp_path / "segments/0").open("r+b") as segment:
        segment.seek((await source.store.table(BASE)).addresses[bad] * BLOCK_SIZE + 4090)
        segment.write(b"rotten")
    with pytest.raises(CorruptError) as caught:
        await comparison.difference(source.store, BASE, EMPTY_TABLE)
    assert caught.value.blocks == (bad,)
    assert source.store.get(BASE).damaged


async def pulled(source):
    """Return a patch in pieces, of which the last replaces one block and fills a hole."""
    builder = PatchBuilder(EMPTY_TABLE)
    for blocks in range(200), range(200, 1024), range(1024):
        if len(blocks) == 1024:
            await source.put(BASE, 2 * BLOCK_SIZE, b"n" * 2 * BLOCK_SIZE)
        found = await comparison.difference(source.store, BASE, builder.digests, blocks)
        builder.add(found.encode())
    return builder.patch(found.version, found.lineage)


async def test_a_new_copy_with_holes_is_stored_by_runs_and_its_holes_need_no_room(
    source, monkeypatch
):
    node, patch, kinds, needs = started(FaultyDisk(), MEDIUM), await pulled(source), set(), set()
    change = node.store.change
    monkeypatch.setattr(node.store, "change", lambda *a: kinds.add(type(a[0].whole)) or change(*a))
    monkeypatch.setattr(node.store, "check_room", lambda size, floor: needs.add(size))
    await patching.apply_patch(node.store, BASE, patch, int)
    assert (kinds, needs) == ({Whole}, {source.store.usage().used_by_objects})
    assert node.store.get(BASE) == source.store.get(BASE)
    assert (await node.store.table(BASE))[2:] == (await source.store.table(BASE))[2:]
    assert await node.get(BASE, 0, 1024) == await source.get(BASE, 0, 1024)


async def test_a_new_copy_leaves_the_floor_alone(source):
    node = started(FaultyDisk(), MEDIUM)
    floor = node.store.room().free - len(DATA) // 2
    copying = patching.apply_patch(node.store, BASE, await pulled(source), lambda: floor)
    assert await outcome(copying) is NoSpaceError
    assert not node.store.has(BASE)


@pytest.mark.parametrize("name", [BASE, HEIR])
def test_packed_blocks_in_a_row_mean_the_same_as_a_block_for_each(name):
    results = []
    for is_fast in False, True:
        rig = Rig(MEDIUM)
        rig.write(BASE, 0, DATA, NOTHING)
        rig.write(HEIR, 100, DATA[: 90 * BLOCK_SIZE], BASE)
        rig.write(BASE, 150, DATA[: 90 * BLOCK_SIZE])
        stat, _, sums, _ = rig.call("table", name)
        blocks = {n: Block(None, each, PACK) for n, each in enumerate(sums) if each and n % 50}
        packed = Packed({PACK: bits_of(blocks)}, sums)
        row = Patch(name, stat.version, 0, stat.version, 0, blocks)
        rig.apply(row._replace(blocks={}, packed=packed) if is_fast else row)
        rig.call("flush")
        rig.restart()
        results.append((rig.used(), rig.call("table", BASE), rig.call("table", HEIR)))
    assert results[0] == results[1]
