"""The replay of a release's intent log loses nothing flushed, and brings back nothing older."""

import errno
import random
import subprocess
from itertools import count
from pathlib import Path

import pytest
from released.storaged.store import intent_log, unlogged
from released.storaged.store.sharing import Copy

from e2e.soak import always_or_in_soak, gate_cases, in_soak, slow
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, data_object, layer_of, make_layer
from sim.directories import copy_of
from storaged.legacy import intent_format
from storaged.legacy.intent_format import NAME, REVOKE, Entry, Frame
from storaged.legacy.replay import Replay
from storaged.store import superblock
from storaged.store.disk import FileDisk
from storaged.store.format import EMPTY_TABLE
from storaged.store.waiting import ask
from unit.storaged.legacy.rig import Converted
from unit.storaged.legacy.serving import serving, started
from unit.storaged.store.helpers import (
    DyingDisk,
    Killed,
    commit,
    copy,
    flush,
    level,
    open_store,
    put,
)

LAYER, LATER, OTHER = (make_layer(serial, 5, 3) for serial in (1, 2, 3))
A, B, HEIR, C = (data_object(*at) for at in ((LAYER, 0), (LAYER, 4), (LATER, 0), (OTHER, 8)))
BLOCKS = 4
"""Of each object that are used."""


@pytest.fixture(autouse=True)
def _small_log(monkeypatch):
    monkeypatch.setattr(intent_log, "MIN_BLOCKS", 32)
    monkeypatch.setattr(intent_log, "MAX_BLOCKS", 64)


def blocks(letters):
    """Return a block for each letter; "0" is zeros."""
    return b"".join(letter.replace("0", "\0").encode() * BLOCK_SIZE for letter in letters)


def prepared(disk):
    """Return a store with an empty log, in which A and B are "aaaa"."""
    store = open_store(disk, reserve_bytes=0)
    for oid in (A, B):
        put(store, oid, 0, blocks("aaaa"), create=True)
    flush(store)
    assert store.grow_log()
    return store


def logged(store, oid, block, letters):
    """Write, and flush to the log alone; give the version."""
    version = put(store, oid, block * BLOCK_SIZE, blocks(letters))
    assert commit(store, layer_of(oid))
    return version


class Unlucky(random.Random):
    """With it, a power cut loses all that was not synced."""

    def random(self):
        return 0.0


def after_power_cut(disk):
    disk.power_cut(Unlucky())
    return serving(disk)


async def content(node, oid):
    return await node.get(oid, 0, BLOCKS)


def test_golden_bytes():
    entries = [Entry(A, 0x0102, 0x0304, 5, 6, 7, 3), Entry(B, 9, 0, 0, REVOKE, 0, 0)]
    frame = Frame(11, 10, 13, 2, entries)
    former = bytes.fromhex(
        "5348454550494e54 f6b0dbb5b175da04"
        "0b00000000000000 0a00000000000000 0d00000000000000 0200000000000000 02000000"
        "000000b022000000 0201000000000000 0403000000000000 0500000006000700 03000000"
        "040000b022000000 0900000000000000 0000000000000000 00000000ffff0000 00000000"
    ).ljust(BLOCK_SIZE, b"\0")
    assert intent_format.decode_frame(0x1234, former) == frame
    assert intent_format.decode_frame(0x1235, former) is None, "a VM's copy of a header is data"
    label = bytes.fromhex("53484545504c454e 2c03b91356f8391a 0001000000000000").ljust(
        BLOCK_SIZE, b"\0"
    )
    assert intent_format.decode_label(0x1234, label) == 256


async def test_data_that_is_only_in_the_log_is_converted():
    store = prepared(disk := FaultyDisk())
    put(store, A, 100, b"ragged")
    put(store, B, BLOCK_SIZE, blocks("0"))
    version = logged(store, B, 2, "bc")
    disk.power_cut(Unlucky())
    assert disk.pread(disk.open(store.get(B).path), 4 * BLOCK_SIZE, 0) == blocks("aaaa")
    async with serving(disk) as node:
        assert (await content(node, A))[99:107] == b"araggeda"
        assert await content(node, B) == blocks("a0bc")
        assert node.store.get(B).version == version


# -- crashes at every call ----------------------------------------------------------------------


class Life:
    """Does all that involves the log, and knows what each block may hold after a crash."""

    def __init__(self, disk):
        self.store = prepared(disk)
        self.now = {A: list("aaaa"), B: list("aaaa")}
        self.allowed = {oid: [{"a"} for _ in range(BLOCKS)] for oid in self.now}
        self.versions = dict.fromkeys(self.now, 0)
        self.flushed = dict(self.versions)

    def write(self, oid, block, letters):
        for i, letter in enumerate(letters, block):
            self.now[oid][i] = letter
            self.allowed[oid][i].add(letter)
        self.versions[oid] = put(self.store, oid, block * BLOCK_SIZE, blocks(letters))

    def commit(self, oid, block, letters, *, is_logged=True):
        self.write(oid, block, letters)
        assert commit(self.store, layer_of(oid)) == is_logged
        self.is_flushed(oid)

    def is_flushed(self, *oids):
        for oid in oids:
            self.allowed[oid] = [{letter} for letter in self.now[oid]]
            self.flushed[oid] = self.versions[oid]

    def live(self):
        store = self.store
        self.commit(A, 0, "bc")
        self.commit(B, 1, "0")
        assert store.grow_log()
        # A snapshot: the heir's first flush syncs it and its base.
        self.versions[HEIR] = copy(store, A, HEIR)
        assert not commit(store, LATER)
        self.now[HEIR] = list(self.now[A])
        self.is_flushed(HEIR)
        self.commit(HEIR, 1, "d0")
        # Both steps of a checkpoint, with a commit during each.
        job = store.begin_flush()
        for block, letter in (1, "e"), (3, "f"):
            self.commit(HEIR, block, letter)
            job.run()
            job = store.end_flush(job)
        job.run()
        # A flush that syncs the files, over logged data.
        self.commit(B, 2, "g")
        store.renew_header(B)
        self.commit(B, 2, "h", is_logged=False)
        # Until blocks of the log are used again.
        for letters in "ijkl", "mnop", "qrst":
            flush(store)
            self.commit(B, 0, letters)
            self.commit(B, 0, letters.upper())
            self.commit(HEIR, 0, letters[0])
        store.close()

    async def check(self, node):
        """A crash alone also leaves nothing that counts as stale or damaged."""
        store = node.store
        for oid, allowed in self.allowed.items():
            assert not store._directory.superblock.lost
            data = await node.get(oid, 0, BLOCKS)
            assert store.get(oid).version >= self.flushed[oid] - 1, "a torn file loses one"
            for i, letters in enumerate(allowed):
                found = set(data[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE])
                assert found <= set(blocks(letters)), f"block {i} of {oid:x}"


def crash(disk, rng):
    """End the process; with `rng`, cut the power."""
    disk.calls_left = DyingDisk.calls_left
    if rng is None:
        disk.kill()
    else:
        disk.power_cut(rng)


def life_until(calls, rng):
    """Return a life that ended at a call, and its disk; None if it has fewer calls."""
    disk = DyingDisk()
    life = Life(disk)
    disk.calls_left = calls
    try:
        life.live()
    except Killed:
        crash(disk, rng)
        return life, disk
    return None


@slow
@pytest.mark.parametrize("has_reliable_syncfs", always_or_in_soak([True], [False]))
@pytest.mark.parametrize(
    "rng", always_or_in_soak([random.Random(1)], [None, Unlucky(), random.Random(2)])
)
async def test_a_crash_at_any_call_loses_nothing_flushed(rng, has_reliable_syncfs, monkeypatch):
    monkeypatch.setattr(FaultyDisk, "has_reliable_syncfs", has_reliable_syncfs)
    for calls in count():
        if (ended := life_until(calls, rng)) is None:
            break
        life, disk = ended
        started(disk)
        async with after_power_cut(disk) as node:  # What a start has replayed is durable.
            await life.check(node)
    assert calls > 80


@in_soak
@pytest.mark.parametrize("has_reliable_syncfs", [True, False])
@pytest.mark.parametrize("lived", [38, 9, 60])
async def test_two_crashes_at_any_call_of_a_replay_lose_nothing_flushed(
    lived, has_reliable_syncfs, monkeypatch
):
    monkeypatch.setattr(FaultyDisk, "has_reliable_syncfs", has_reliable_syncfs)
    for calls in count():
        rng = random.Random(calls)
        life, disk = life_until(lived, rng.choice((None, rng, Unlucky())))
        assert has_entries(disk)
        died = 0
        for left in calls, rng.choice((calls, rng.randrange(calls + 1))):
            disk.calls_left = left
            try:
                started(disk)
            except Killed:
                died += 1
            crash(disk, rng.choice((None, rng, rng, Unlucky())))
        async with serving(disk) as node:
            await life.check(node)
        if not died:
            break
    assert calls > 15


def has_entries(disk):
    return bool(Replay(disk, 0, superblock.read(disk).log).objects)


# -- damage -------------------------------------------------------------------------------------


class Unreadable(FaultyDisk):
    """Cannot read the blocks `bad` of the log."""

    bad = frozenset()

    def pread(self, fd, length, offset, /):
        touched = [n for n in self.bad if offset <= n * BLOCK_SIZE < offset + length]
        if touched and self._file(fd) is self._root.names.get(NAME):
            length = min(touched) * BLOCK_SIZE - offset
            if not length:
                raise OSError(errno.EIO, "bad sector")
        return super().pread(fd, length, offset)


FLUSHED = {A: "bde0", B: "agaa"}


def crashed():
    """Return a disk whose log has A's last flushes, and ends with a revocation of B's entry."""
    disk = Unreadable()
    store = prepared(disk)
    assert store.grow_log()
    put(store, C, 0, blocks("a"), create=True)
    flush(store)
    logged(store, A, 0, "bc")
    logged(store, C, 0, "c" * 20)  # What follows lies in the part that was added.
    flush(store, OTHER)
    logged(store, B, 1, "f")
    logged(store, A, 1, "de0")
    store.log.revoke([B], store.log.count)
    put(store, B, BLOCK_SIZE, blocks("g"))
    store._files.sync(store.get(B))
    store.log.commit()
    disk.power_cut(Unlucky())
    return disk


async def doubted(disk):
    """Convert; check that every block is as flushed or not served, and count the latter."""
    converted, total = Converted(disk), 0
    if converted.superblock.lost:
        return 2 * BLOCKS
    for oid, letters in FLUSHED.items():
        found = converted.content(oid)
        for i, letter in enumerate(letters):
            assert found.get(i, blocks("0")) in (blocks(letter), CorruptError)
            total += found.get(i) is CorruptError
    return total


@gate_cases("rotten", "unreadable")
@slow
@pytest.mark.parametrize("how", ["rotten", "zeros", "unreadable"])
async def test_one_bad_block_of_the_log_leaves_at_most_one_block_in_doubt(how):
    counts = []
    for place in range(64):
        disk = crashed()
        if how == "rotten":
            disk.rot(NAME, place * BLOCK_SIZE + 20)
        elif how == "zeros":
            disk.punch(disk.open(NAME), place * BLOCK_SIZE, BLOCK_SIZE)
        else:
            disk.bad = {place}
        counts.append(await doubted(disk))
    assert max(counts) == 1
    assert sum(counts) == 3, "one for each block that only it has"


@slow
async def test_a_run_of_unreadable_blocks_leaves_nothing_silently_old():
    for place in range(60):
        disk = crashed()
        disk.bad = range(place, place + 4)
        assert await doubted(disk)


@in_soak
async def test_a_log_that_was_cut_short_or_lost_leaves_all_in_doubt_and_undoes_no_later_flush():
    for size in [None, *range(64)]:
        disk = crashed()
        if size is None:
            disk.unlink(NAME)
        else:
            disk.truncate(disk.open(NAME), size * BLOCK_SIZE)
        assert await doubted(disk) == 2 * BLOCKS
        assert b"".join(Converted(disk).content(B).values()) == blocks(FLUSHED[B])


async def test_logged_blocks_do_not_make_holes_of_what_a_file_has_lost():
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    disk.truncate(disk.open(store.get(A).path), 0)
    disk.kill()
    async with serving(disk) as node:
        assert not node.store.has(A)


# -- what a replay must leave alone -------------------------------------------------------------


def discard(store):
    store.punch(A, 0, BLOCK_SIZE, 1 << 40)
    return "0aaa"


def recreate(store):
    put(store, A, BLOCK_SIZE, blocks("n"), create=True)
    return "0n00"


def delete_and_create(store):
    store.delete(A)
    return recreate(store)


def patch(store):
    level(store, B, A, 1 << 40)
    return "aaaa"


def stream(store):
    put(store, A, 0, blocks("s" * (unlogged.LAYER_BLOCKS + 1)))
    return "ssss"


@pytest.mark.parametrize("change", [discard, recreate, delete_and_create, patch, stream])
async def test_a_change_that_syncs_the_file_is_not_undone(change):
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    letters = change(store)
    assert not commit(store, LAYER)
    async with after_power_cut(disk) as node:
        assert await content(node, A) == blocks(letters)


@pytest.mark.parametrize("is_durable", [False, True])
async def test_a_deleted_object_stays_deleted(is_durable):
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    store.delete(A)
    if is_durable:
        flush(store)
        assert store.log.is_empty
    crash(disk, Unlucky() if is_durable else None)
    assert started(disk).store.get(A) is None


async def test_a_copy_that_was_being_fetched_anew_does_not_get_the_version_of_the_former_one():
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    store.delete(A)
    store.inherit(A, Copy(bytearray(EMPTY_TABLE), None, []), pool=3, pg=0)
    disk.kill()
    assert started(disk).store.get(A) is None


async def test_an_overlay_gets_its_logged_blocks_and_inherits_the_others():
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    put(store, A, 0, blocks("c"))
    copy(store, A, HEIR)
    assert not commit(store, LATER)
    logged(store, HEIR, 1, "d0")
    async with after_power_cut(disk) as node:
        assert await content(node, A) == blocks("caaa")
        assert await content(node, HEIR) == blocks("cd0a")
        await ask(node.store._segments.settle)
        assert node.store._segments.usage().data == (2 * BLOCKS + 1) * BLOCK_SIZE


async def test_a_log_that_fills_up_and_wraps_brings_nothing_back():
    disk = FaultyDisk()
    store = prepared(disk)
    taken = []
    for letter in "bcdefghijklmnopqrstuvwxyz":
        put(store, A, 0, blocks(letter * 4))
        taken.append(commit(store, LAYER))
        async with after_power_cut(copy_of(disk)) as node:
            assert await content(node, A) == blocks(letter * 4)
    assert taken.count(True) > taken.count(False) > 1
    assert True in taken[-2:]


# -- formats ------------------------------------------------------------------------------------


async def test_a_crashed_directory_of_format_3_opens_whole(tmp_path):
    """Its power failed while these blocks were only in the log. Never make it anew (I17)."""
    archive = Path(__file__).parents[1] / "store/logged_directory.tar.xz"
    subprocess.run(["tar", "-xJf", archive, "-C", tmp_path], check=True)
    async with serving(FileDisk(tmp_path / "logged")) as node:
        found = {oid: await content(node, oid) for oid in (A, B, HEIR)}
    assert found == {A: blocks("baaa"), B: blocks("aef0"), HEIR: blocks("bg0a")}
