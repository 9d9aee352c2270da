"""Full drives, and large families."""

import os

import pytest
import trio
from segments.rig import block, oid
from store.helpers import flush, open_store

from conversion.rig import SIZES, Converting, make
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import NoSpaceError, StaleObjectError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.conversion.converter import AT_ONCE
from storaged.segments.rows import NOTHING


def blocks(seed, count, first=0):
    return {n: block(seed << 10 | n) for n in range(first, first + count)}


@pytest.mark.parametrize("is_chain", [False, True])
async def test_a_family_converts_on_a_drive_that_is_nine_tenths_full(is_chain):
    count = 1000 if os.environ.get("SHEEPFS_SOAK") and not is_chain else 20
    size = 16 if count > 20 else 200
    store = open_store(disk := FaultyDisk())
    model = {oid(1): blocks(1, 200)}
    make(store, oid(1), model[oid(1)])
    for serial in range(2, count + 2):
        base, own = oid(serial - 1 if is_chain else 1), blocks(serial, size, serial % 50)
        flush(store)
        make(store, oid(serial), own, base)
        model[oid(serial)] = model[base] | own
    store.close()
    # The store's own files and pools take 4 % of a real drive, but far more of this one.
    rig = Converting(disk, SIZES._replace(pool=256, segment=1024))
    disk.fill(disk._used() // 9)
    await rig.converter.convert(oid(count + 1))
    assert len(rig.old.files) == count
    await rig.finish()
    assert rig.used() == 200 + count * size
    assert all(rig.content(name) == model[name] for name in model)


async def test_thin_clones_share_their_pages_and_read_their_relatives_headers_once():
    store = open_store(disk := FaultyDisk())
    make(store, oid(1), {n: block(n) for n in range(1, 1024, 4)})
    flush(store)
    for serial in range(2, 32):
        make(store, oid(serial), blocks(serial, 1), oid(1))
    store.close()
    rig = Converting(disk, SIZES._replace(pool=256))
    disk.calls.clear()
    await rig.finish()
    assert disk.calls.count("open") < 4 * 31
    assert rig.used() == 256 + 30
    assert rig.store.usage().tables < 30 * BLOCK_SIZE


async def test_few_files_are_stored_twice_however_many_are_wanted_and_cancelled(monkeypatch):
    store, names = open_store(disk := FaultyDisk()), [oid(1, index) for index in range(16)]
    for name in names:
        make(store, name, {0: block(name)})
    store.close()
    rig, twice = Converting(disk), []

    def unlink(path):
        twice.append(rig.store.usage().objects + len(disk.paths("objects")) - len(names))
        FaultyDisk.unlink(disk, path)
        if len(twice) == 6:
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(disk, "unlink", unlink)
    async with trio.open_nursery() as nursery:
        for name in names * 2:
            nursery.start_soon(rig.converter.convert, name)
    assert 1 < max(twice) <= AT_ONCE
    assert len(twice) == len(names) - len(rig.old.files) < len(names)
    await rig.finish()
    assert max(twice) <= AT_ONCE
    assert [rig.content(name) for name in names] == [{0: block(name)} for name in names]
    assert rig.used() == len(names)


async def test_a_full_drive_refuses_to_convert_but_deletes():
    store = open_store(disk := FaultyDisk())
    make(store, oid(1), blocks(1, 60))
    flush(store)
    make(store, oid(2), blocks(2, 1), oid(1))
    make(store, oid(1, 1), blocks(3, 40))
    store.close()
    rig = Converting(disk)
    disk.fill(0)
    rig.write(oid(9, 9), 0, block(1) * 60, NOTHING)
    with pytest.raises(NoSpaceError):
        await rig.converter.convert(oid(1, 1))
    with pytest.raises(StaleObjectError):
        await rig.converter.delete(oid(1), 0)
    for name in oid(1), oid(2):
        await rig.converter.delete(name, rig.version)
    await rig.converter.convert(oid(1, 1))
    assert rig.content(oid(1, 1)) == blocks(3, 40)
    assert not rig.old.files


async def test_a_first_use_borrows_from_the_reserve_and_pays_back():
    store, names = open_store(disk := FaultyDisk()), [oid(1, index) for index in range(8)]
    for index, name in enumerate(names):
        make(store, name, blocks(index + 1, 40))
    flush(store)
    make(store, oid(2), blocks(9, 1), oid(1))
    store.close()
    rig = Converting(disk, SIZES._replace(reserve=100))
    disk.fill(100 * BLOCK_SIZE)
    rig.write(oid(9, 9), 0, block(1) * SIZES.pool, NOTHING)
    with pytest.raises(NoSpaceError):
        await rig.converter.step()
    await rig.converter.convert(oid(2))
    for index, name in enumerate(names):
        await rig.converter.convert(name)
        assert rig.content(name) == blocks(index + 1, 40)
    assert rig.used() == SIZES.pool + 8 * 40 + 1
