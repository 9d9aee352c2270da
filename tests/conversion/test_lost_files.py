"""The engine after a loss of the log or a segment, during a conversion and after it."""

import time

import pytest
import trio
from store.helpers import open_store, put
from store.packs import BASE, DATA, HEIR, OTHER, family, noise

from conversion.serving import serving
from conversion.test_engine import HEIR_PATH, HEIRS, pull, with_suspect
from fakes.faulty_disk import FaultyDisk
from fakes.waiting import DEADLINE_S
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE
from sim.directories import remove_file
from storaged.engine.waiting import ask, when_ready
from storaged.offline.segment_records import SegmentRecords
from storaged.old_format.headers import META_OFFSET
from storaged.segments.rows import NOTHING, Delete, Write
from storaged.store.disk import FileDisk, read_file, replace_file


@pytest.fixture
def disk():
    return FaultyDisk()


async def convert(node, oid):
    await when_ready(node.store.ready, oid)
    await ask(node.store.segments.settle)


async def apply(node, *rows):
    """Put rows in place and sweep, without a checkpoint."""
    assert not any(await ask(node.store.segments.apply, rows))
    for _ in range(3):
        node.store.segments.tick()


@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize("path", ["log", "segments/0"])
async def test_a_real_directory_converts_on_after_a_loss(
    disk, tmp_path, path, is_cut, autojump_clock
):
    for each in disk, FileDisk(tmp_path):
        family(each).close()
    async with serving(FileDisk(tmp_path)) as node:
        await convert(node, HEIR)
    (tmp_path / path).unlink()
    if is_cut:
        (tmp_path / path).touch()
    async with serving(FileDisk(tmp_path)) as node, serving(disk) as peer:
        assert set(node.store.suspects) == {HEIR}
        await node.finish()
        assert all(
            data in (DATA[n], CorruptError) for n, data in (await node.content(BASE)).items()
        )
        for oid in BASE, HEIR:
            await pull(node, oid, peer)
        while node.store.directory.superblock.lost:
            await trio.sleep(1)
    async with serving(FileDisk(tmp_path)) as node:
        assert [await node.content(oid) for oid in (BASE, HEIR)] == [DATA, HEIRS]


async def test_an_old_suspect_that_a_lost_log_brings_back_is_no_witness(disk):
    async with serving(with_suspect(disk)) as node:
        await convert(node, HEIR)
        await node.engine.accept_unverified(HEIR, 9, None, False)
        version = node.store.get(HEIR).version
        await apply(node, Write(HEIR, 9 * BLOCK_SIZE, noise(9), version, version + 1))
    remove_file(disk, "log")
    async with serving(disk) as node:
        assert node.store.get(HEIR).version == version
        assert not await node.engine.ballot(HEIR)


async def test_a_suspect_file_that_was_punched_for_a_lost_row_lacks_flushes(disk):
    family(disk).close()
    put(store := open_store(disk), BASE, 9 * BLOCK_SIZE, noise(7))
    store.close(clean=False)
    async with serving(disk) as node:
        await node.store.worker.staged(BASE)
    remove_file(disk, "log")
    async with serving(disk) as node:
        assert not any(await node.engine.digests(BASE))
        assert BASE in node.store.directory.lost_flushes


async def test_a_good_file_lacks_no_flush_although_it_has_a_record(disk):
    family(disk).close()
    content = read_file(disk, HEIR_PATH)
    async with serving(disk) as node:
        await convert(node, HEIR)
    replace_file(disk, HEIR_PATH, content)
    remove_file(disk, "log")
    async with serving(disk) as node:
        assert not node.store.directory.lost_flushes


async def test_a_bad_file_does_not_keep_a_loss_open(disk, autojump_clock):
    family(disk).close()
    async with serving(disk):
        pass
    disk.rot(HEIR_PATH, META_OFFSET + 30)
    remove_file(disk, "log")
    async with serving(disk) as node:
        await convert(node, HEIR)
        assert set(node.store.suspects) == {HEIR}
        give_up = time.monotonic() + DEADLINE_S  # Its threads take real time.
        while node.store.directory.superblock.lost:
            assert time.monotonic() < give_up
            await trio.sleep(1)


@pytest.mark.parametrize("is_inherited", [False, True])
async def test_what_a_clone_wrote_over_a_block_that_lost_rows_gave_it_is_damage(disk, is_inherited):
    async with serving(disk) as node:
        base, heir = Write(BASE, 0, noise(1), 0, 1, NOTHING), Write(HEIR, 0, 0, 1, 1, BASE)
        rows = (base, heir, Delete(BASE, 1)) if is_inherited else (base._replace(name=HEIR),)
        await apply(node, *rows)
        await ask(node.store.segments.settle)
        await apply(node, Write(OTHER, 0, 0, 1, 1, HEIR), Write(HEIR, 0, noise(2), 1, 2))
        await apply(node, Write(OTHER, 0, noise(3), 1, 2))
    remove_file(disk, "log")
    async with serving(disk) as node:
        assert (await ask(node.store.segments.contents, HEIR, lambda _: [0])).data[0] == noise(3)
        await node.engine.accept_unverified(HEIR, 9, None, True)
        assert 0 not in await node.engine.withheld(HEIR)
        assert (await node.engine.check(HEIR)).blocks == (0,)
    (copy,) = SegmentRecords(disk).copies(HEIR)
    assert copy.suspect, "rescue still offers it, as unverified"
