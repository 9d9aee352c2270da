"""Each sector of an old directory's metadata goes bad in turn, in each way."""

import errno
import pickle
import random
import subprocess
from pathlib import Path

import pytest

from e2e.soak import always_or_in_soak, gate_cases, slow
from fakes.faulty_disk import BLOCK, SECTOR, FaultyDisk
from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.geometry import data_object, make_layer, object_path
from storaged.legacy.headers import META_OFFSET, META_SIZE
from storaged.offline.offline_directory import OfflineDirectory
from storaged.offline.salvage import Salvage
from storaged.store import superblock
from storaged.store.disk import FileDisk, read_file
from storaged.store.waiting import when_ready
from unit.storaged.legacy.serving import outcome, serving, started
from unit.storaged.store import packs
from unit.storaged.store.helpers import copy, flush, open_store, put

BASE, MIDDLE, TOP = (data_object(make_layer(serial, 1, 3), 0) for serial in (1, 2, 3))
PLACES = (0, 1, 2, 3, 600, 1023)
"""Blocks whose sources lie in all three sectors that hold any."""
CONTENT = {BASE: b"abcdef", MIDDLE: b"aMcdef", TOP: b"aMT\0ef"}
TOKENS = {vdi: 100 + vdi for vdi in range(1, 30)}
WAYS = always_or_in_soak(["zeros", "EIO"], ["garbage", "flip", "zeros of 4 KiB"])


class SweptDisk(FaultyDisk):
    """Can be copied, read offline, and have a block that is unreadable until it is written."""

    unreadable = (None, 0)

    def clone(self):
        other = SweptDisk()
        other._root, other._pending = pickle.loads(pickle.dumps((self._root, self._pending)))
        return other

    def _touches_bad(self, fd, length, offset):
        file, start = self.unreadable
        return self._file(fd) is file and offset < start + BLOCK and start < offset + length

    def pread(self, fd, length, offset, /):
        if self._touches_bad(fd, length, offset):
            length = self.unreadable[1] - offset
            if length <= 0:
                raise OSError(errno.EIO, "bad sector")
        return super().pread(fd, length, offset)

    def pwrite(self, fd, data, offset, /):
        if self._touches_bad(fd, len(data), offset):
            self.unreadable = (None, 0)
        return super().pwrite(fd, data, offset)

    def spoil(self, path, offset, way):
        """Return whether that changes anything."""
        fd = self.open(path)
        if way == "EIO":
            self.unreadable = self._file(fd), offset
            return True
        old = self.pread(fd, sector_size(way), offset)
        rng = random.Random(offset)
        new = bytearray(rng.randbytes(len(old)) if way == "garbage" else len(old))
        if way == "flip":
            new[:] = old
            new[rng.randrange(len(old.rstrip(b"\0")) or len(old))] ^= 1
        self.pwrite(fd, new, offset)
        self.fdatasync(fd)
        return new != old


def sector_size(way):
    return BLOCK if way in ("EIO", "zeros of 4 KiB") else SECTOR


def filled(disk):
    store = open_store(disk, node_uuid="ab")
    store.directory.set_node_id(7)
    store.directory.set_epoch(9)
    store.directory.write_note("scrub.json", b"{}")
    for place, letter in zip(PLACES, CONTENT[BASE], strict=True):
        put(store, BASE, place * BLOCK, bytes([letter]) * BLOCK, create=not place)
    copy(store, BASE, MIDDLE, BLOCK, b"M" * BLOCK)
    flush(store)
    store.trim_marks()
    # Marked again, and so suspects after a crash.
    store.mark([BASE])
    copy(store, MIDDLE, TOP, 2 * BLOCK, b"T" * BLOCK)
    put(store, TOP, 3 * BLOCK, bytes(BLOCK))
    flush(store)
    for vdi, token in TOKENS.items():
        store.directory.set_token(vdi, token)
    return store


def sectors(disk, way):
    for path in disk.paths():
        if path.startswith("objects/"):
            start, end = META_OFFSET, META_OFFSET + META_SIZE
        else:
            start, end = 0, len(read_file(disk, path))
        for offset in range(start, end, sector_size(way)):
            yield path, offset


def flushed(oid):
    return [bytes([letter]) * BLOCK for letter in CONTENT[oid]]


async def served(node, oid):
    """Return the blocks that the only node of a group serves, or the classes of their errors."""
    return [await outcome(node.get(oid, place)) for place in PLACES]


def offline(*disks):
    return Salvage([OfflineDirectory(Path(), disk, superblock.read(disk)) for disk in disks])


@gate_cases("clean stop-zeros", "crash-EIO")
@slow
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("clean", [True, False], ids=["clean stop", "crash"])
async def test_no_bad_sector_stops_a_node_unfences_a_holder_or_changes_a_byte(clean, way, caplog):
    caplog.set_level("CRITICAL")
    good = SweptDisk()
    filled(good).close(clean)
    for path, offset in sectors(good, way):
        disk, where = good.clone(), f"{path} at {offset}"
        if not disk.spoil(path, offset, way):
            continue
        salvage = offline(disk)
        assert salvage.directories[0].tokens == TOKENS, where
        rescued = {oid: salvage.object(oid) for oid in CONTENT}
        async with serving(disk) as node:
            store = node.store
            block = store._directory.superblock
            assert (block.uuid, block.node, block.epoch) == ("ab", 7, 9), where
            assert store._directory.tokens() == TOKENS, where
            assert store._directory.note("scrub.json") == b"{}" or path == "scrub.json"
            assert not block.lost, where
            for oid, found in rescued.items():
                is_hit = path == object_path(oid, 3, 0)
                blocks = [bytes(found.blocks.get(place, BLOCK)) for place in PLACES]
                assert blocks == flushed(oid) or (is_hit and not found.version), where
                assert await served(node, oid) == flushed(oid), where


@pytest.mark.parametrize(("offset", "way"), [(0, "flip"), (0, "EIO"), (SECTOR, "zeros")])
@pytest.mark.parametrize("clean", [True, False], ids=["clean stop", "crash"])
async def test_an_overlay_with_a_bad_header_outlives_its_bases(clean, offset, way):
    disk = SweptDisk()
    filled(disk).close(clean)
    disk.spoil(object_path(TOP, 3, 0), META_OFFSET + offset, way)
    async with serving(disk) as node:
        for oid in BASE, MIDDLE:
            await when_ready(node.store.delete, oid)
    async with serving(disk) as node:
        assert await served(node, TOP) == flushed(TOP)


async def test_a_block_that_is_found_nowhere_is_damaged_and_not_zeros():
    disk = SweptDisk()
    store = filled(disk)
    put(store, TOP, 0, b"n" * BLOCK)
    store.begin_flush()
    # Of this flush, the table reaches the disk and the data does not.
    disk.punch(store.get(TOP).file.fd, 0, BLOCK)
    disk.kill()
    disk.spoil(object_path(TOP, 3, 0), META_OFFSET, "zeros")
    async with serving(disk) as node:
        assert await node.get(TOP, 1) == b"M" * BLOCK
        assert await outcome(node.get(TOP, 0)) is CorruptError


@pytest.mark.parametrize("clean", [True, False], ids=["clean stop", "crash"])
@pytest.mark.parametrize(
    ("start", "end"), [(0, 1), (1, 2), (2, 3), (3, 4), (0, 8), (1, 8), (8, 9), (8, 24)]
)
async def test_lost_sectors_make_no_zeros_of_packed_blocks(start, end, clean):
    packs.packed(disk := FaultyDisk()).close(clean)
    disk.pwrite(disk.open(packs.PATH), bytes((end - start) * SECTOR), META_OFFSET + start * SECTOR)
    async with serving(disk) as node:
        with packs.lent(node.store, packs.P, packs.Q):
            for n, block in packs.DATA.items():
                found = await outcome(node.get(BASE, n))
                assert found == block or issubclass(found, CorruptError | ObjectNotFoundError)


async def test_the_loss_of_the_last_marks_is_noticed():
    disk = SweptDisk()
    store = filled(disk)
    store.mark([*range(100, 140), MIDDLE])
    put(store, MIDDLE, BLOCK, b"n" * BLOCK)
    disk.kill()
    disk.spoil("dirty.log", SECTOR, "zeros")
    assert await started(disk).get(MIDDLE, 1) == b"n" * BLOCK


def test_rescue_says_so_if_a_copy_without_a_header_may_be_the_newest():
    disk = SweptDisk()
    store = filled(disk)
    stale = disk.clone()
    put(store, TOP, 0, b"n" * BLOCK)
    store.close()
    equal = disk.clone()
    disk.spoil(object_path(TOP, 3, 0), META_OFFSET, "EIO")
    assert offline(disk, stale).object(TOP).outdated
    assert not offline(disk, equal).object(TOP).outdated


def test_any_flipped_byte_of_the_superblock_is_survived():
    disk = SweptDisk()
    filled(disk)
    block = superblock.read(disk)
    for offset in range(len(read_file(disk, superblock.NAME))):
        disk.rot(superblock.NAME, offset)
        assert superblock.read(disk) == block
        disk.rot(superblock.NAME, offset)


def test_each_start_restores_both_superblocks_also_of_an_older_directory(tmp_path):
    archive = Path(__file__).parents[1] / "store/former_directory.tar.xz"
    subprocess.run(["tar", "-xJf", archive, "-C", tmp_path], check=True)
    top = tmp_path / "former"
    found = set()
    for name in (superblock.NAME, superblock.SECOND) * 2:
        started(disk := FileDisk(top)).store.close(clean=False)
        found.add(superblock.read(disk))
        (top / name).write_bytes(bytes(100))
    assert len(found) == 1
