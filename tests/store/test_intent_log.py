"""The intent log loses nothing that was flushed, and brings back nothing older."""

import errno
import json
import random
import subprocess
from itertools import count
from pathlib import Path

import pytest

from e2e.soak import slow
from fakes.faulty_disk import UNFILLED, FaultyDisk
from sheepfs.core.errors import DiskError, NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE, data_object, layer_of, make_layer
from sim.directories import copy_of
from storaged.store import intent_format, intent_log, superblock, unlogged
from storaged.store.directory import DataDirectory
from storaged.store.disk import FileDisk
from storaged.store.format import EMPTY_TABLE, SUMS, block_sum
from storaged.store.intent_format import NAME, REVOKE, Entry, Frame
from storaged.store.objects import ObjectStore
from storaged.store.replay import Replay
from storaged.store.sharing import Copy
from store.helpers import (
    CLUSTER,
    DyingDisk,
    Killed,
    commit,
    copy,
    flush,
    get,
    level,
    open_store,
    put,
    trust,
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


def start(disk):
    return open_store(disk, reserve_bytes=0)


def prepared(disk):
    """Return a store with an empty log, in which A and B are "aaaa"."""
    store = start(disk)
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
    return start(disk)


def content(store, oid):
    """Read a suspect as it is; raises if its table does not vouch for every block."""
    trust(store, oid)
    return get(store, oid, 0, BLOCKS * BLOCK_SIZE)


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
    entries[0] = entries[0]._replace(prev=0x0101, lineage=8)
    block = intent_format.encode_frame(0x1234, frame)
    assert block == bytes.fromhex(
        "5348454550494e32 97995287d9b58990"
        "0b00000000000000 0a00000000000000 0d00000000000000 0200000000000000 02000000"
        "000000b022000000 0201000000000000 0403000000000000 0500000006000700 03000000"
        "0101000000000000 08000000"
        "040000b022000000 0900000000000000 0000000000000000 00000000ffff0000 00000000"
    ).ljust(BLOCK_SIZE, b"\0")
    assert intent_format.decode_frame(0x1234, block) == frame
    assert intent_format.decode_frame(0x1235, block) is None, "a VM's copy of a header is data"
    label = intent_format.encode_label(0x1234, 256)
    assert label == bytes.fromhex("53484545504c454e 2c03b91356f8391a 0001000000000000").ljust(
        BLOCK_SIZE, b"\0"
    )
    assert intent_format.decode_label(0x1234, label) == 256


def test_a_commit_is_one_sync_and_its_data_is_only_in_the_log():
    disk = FaultyDisk()
    store = prepared(disk)
    put(store, A, 100, b"ragged")
    put(store, B, BLOCK_SIZE, blocks("0"))
    disk.calls.clear()
    version = logged(store, B, 2, "bc")
    assert disk.calls.count("fdatasync") == 1
    disk.power_cut(Unlucky())
    assert disk.pread(disk.open(store.get(B).path), 4 * BLOCK_SIZE, 0) == blocks("aaaa")
    store = start(disk)
    assert content(store, A)[99:107] == b"araggeda"
    assert content(store, B) == blocks("a0bc")
    assert (store.get(B).version, store.get(B).blocks) == (version, 3)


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

    def check(self, store):
        for oid, allowed in self.allowed.items():
            assert store.get(oid).version >= self.flushed[oid]
            if store.get(oid).suspect:
                store.accept_unverified(oid, 1)
            data = get(store, oid, 0, BLOCKS * BLOCK_SIZE)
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
@pytest.mark.parametrize("has_reliable_syncfs", [True, False])
@pytest.mark.parametrize("rng", [None, Unlucky(), random.Random(1), random.Random(2)])
def test_a_crash_at_any_call_loses_nothing_flushed(rng, has_reliable_syncfs, monkeypatch):
    monkeypatch.setattr(FaultyDisk, "has_reliable_syncfs", has_reliable_syncfs)
    for calls in count():
        if (ended := life_until(calls, rng)) is None:
            break
        life, disk = ended
        start(disk)
        life.check(after_power_cut(disk))  # What a start has replayed is durable.
    assert calls > 80


@slow
@pytest.mark.parametrize("has_reliable_syncfs", [True, False])
@pytest.mark.parametrize("lived", [9, 38, 60])
def test_two_crashes_at_any_call_of_a_replay_lose_nothing_flushed(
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
                start(disk)
            except Killed:
                died += 1
            crash(disk, rng.choice((None, rng, rng, Unlucky())))
        life.check(start(disk))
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


def doubted(disk):
    """Start; check that every block is as flushed or in doubt, and count the latter."""
    store = start(disk)
    total = 0
    for oid, letters in FLUSHED.items():
        doubts = store.doubts(oid)
        found = SUMS[BLOCKS].unpack_from(store.digests(oid))
        for i, letter in enumerate(letters):
            is_doubted = doubts is not None and i in doubts.blocks
            assert is_doubted or found[i] == block_sum(blocks(letter)), f"block {i} of {oid:x}"
            total += is_doubted
    return total


@pytest.mark.parametrize("how", ["rotten", "zeros", "unreadable"])
def test_one_bad_block_of_the_log_leaves_at_most_one_block_in_doubt(how):
    counts = []
    for place in range(64):
        disk = crashed()
        if how == "rotten":
            disk.rot(NAME, place * BLOCK_SIZE + 20)
        elif how == "zeros":
            disk.punch(disk.open(NAME), place * BLOCK_SIZE, BLOCK_SIZE)
        else:
            disk.bad = {place}
        counts.append(doubted(disk))
    assert max(counts) == 1
    assert sum(counts) == 3, "one for each block that only it has"


def test_a_run_of_unreadable_blocks_leaves_nothing_silently_old():
    for place in range(60):
        disk = crashed()
        disk.bad = range(place, place + 4)
        assert doubted(disk)


def test_a_log_that_was_cut_short_or_lost_leaves_all_in_doubt_and_undoes_no_later_flush():
    for size in [None, *range(64)]:
        disk = crashed()
        if size is None:
            disk.unlink(NAME)
        else:
            disk.truncate(disk.open(NAME), size * BLOCK_SIZE)
        assert doubted(disk) == 2 * BLOCKS
        store = after_power_cut(disk)
        assert store.doubts(A) is not None, "also when the log is gone"
        store.accept_unverified(B, 1)
        assert get(store, B, 0, BLOCKS * BLOCK_SIZE) == blocks(FLUSHED[B])


def test_logged_blocks_do_not_make_holes_of_what_a_file_has_lost():
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    disk.truncate(disk.open(store.get(A).path), 0)
    disk.kill()
    assert start(disk).doubts(A).blocks >= {1, 2, 3}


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
def test_a_change_that_syncs_the_file_is_not_undone(change):
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    letters = change(store)
    assert not commit(store, LAYER)
    assert content(after_power_cut(disk), A) == blocks(letters)


def test_a_flush_that_finds_all_synced_waits_for_the_revocation_of_another():
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    letters = discard(store)
    job = store.begin_flush(LAYER)
    job.run()
    assert store.end_flush(job) is not None
    commit(store, LAYER)
    assert content(after_power_cut(disk), A) == blocks(letters)


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_deleted_object_stays_deleted(is_durable):
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    store.delete(A)
    if is_durable:
        flush(store)
        assert store.log.is_empty
    crash(disk, Unlucky() if is_durable else None)
    assert start(disk).get(A) is None


def test_a_copy_that_was_being_fetched_anew_does_not_get_the_version_of_the_former_one():
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    store.delete(A)
    store.inherit(A, Copy(bytearray(EMPTY_TABLE), None, []), pool=3, pg=0)
    disk.kill()
    assert start(disk).get(A).version == 0


def test_an_overlay_gets_its_logged_blocks_and_inherits_the_others():
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    put(store, A, 0, blocks("c"))
    copy(store, A, HEIR)
    assert not commit(store, LATER)
    logged(store, HEIR, 1, "d0")
    store = after_power_cut(disk)
    assert content(store, A) == blocks("caaa")
    assert content(store, HEIR) == blocks("cd0a")
    assert (store.get(HEIR).blocks, store.dependents(A)) == (1, [HEIR])


def test_an_heir_is_not_flushed_before_the_entries_of_its_base_are_revoked():
    disk = FaultyDisk()
    store = prepared(disk)
    youngest = data_object(OTHER, 0)
    copy(store, A, HEIR)
    flush(store)
    logged(store, HEIR, 0, "b")
    put(store, HEIR, 0, blocks("c"))
    copy(store, HEIR, youngest)
    put(store, HEIR, BLOCK_SIZE, blocks("d"))  # The base now needs two syncs.
    job = store.begin_flush(OTHER)
    job.run()
    assert store.end_flush(job) is not None
    commit(store, OTHER)
    assert content(after_power_cut(disk), youngest) == blocks("caaa")


# -- shortages and failures ---------------------------------------------------------------------


def test_with_a_full_log_a_flush_syncs_its_files_and_that_makes_room():
    disk = FaultyDisk()
    store = prepared(disk)
    taken = []
    for letter in "bcdefghijklmnopqrstuvwxyz":
        put(store, A, 0, blocks(letter * 4))
        taken.append(commit(store, LAYER))
        assert content(after_power_cut(copy_of(disk)), A) == blocks(letter * 4)
    assert taken.count(True) > taken.count(False) > 1
    assert True in taken[-2:]


def test_on_a_full_disk_the_log_does_not_grow_and_all_else_goes_on():
    disk = FaultyDisk()
    store = start(disk)
    put(store, A, 0, blocks("aaaa"), create=True)
    disk.fill(BLOCK_SIZE)
    with pytest.raises(NoSpaceError):
        store.grow_log()
    assert not commit(store, LAYER)
    disk.capacity = UNFILLED
    assert store.grow_log()
    disk.fill(0)
    logged(store, A, 0, "b")
    flush(store)
    logged(store, A, 1, "c")
    disk.fill(8 * BLOCK_SIZE)
    assert content(after_power_cut(disk), A) == blocks("bcaa")


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
def test_a_failed_append_is_final(call):
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    put(store, A, BLOCK_SIZE, blocks("c"))
    assert store.log_changes(LAYER)
    disk.faults[call] = errno.EIO
    with pytest.raises(DiskError):
        store.log.commit()
    disk.faults.clear()
    disk.fail_write_back()
    for again in store.log.commit, store.begin_flush, store.grow_log, store.close:
        with pytest.raises(DiskError):
            again()
    disk.kill()
    start(disk)
    assert content(after_power_cut(disk), A) == blocks("baaa")


# -- formats ------------------------------------------------------------------------------------


def test_a_directory_has_format_6_only_while_it_has_a_log(tmp_path):
    def state():
        names = (superblock.NAME, superblock.SECOND)
        (found,) = {json.loads((tmp_path / name).read_text())["format"] for name in names}
        return found, (tmp_path / NAME).exists()

    for is_clean in (True, False):
        store = prepared(FileDisk(tmp_path))
        logged(store, A, 0, "b")
        assert state() == (6, True)
        store.close(is_clean)
        assert state() == ((2, False) if is_clean else (6, True))
    start(FileDisk(tmp_path)).close(clean=False)
    assert state() == (2, False)


@pytest.mark.parametrize("name", ["logged", "chained"], ids=["format 3", "format 6"])
def test_a_crashed_directory_opens_whole(tmp_path, name):
    """Its power failed while these blocks were only in the log. Never make it anew (I17)."""
    archive = Path(__file__).with_name(f"{name}_directory.tar.xz")
    subprocess.run(["tar", "-xJf", archive, "-C", tmp_path], check=True)
    store = ObjectStore(DataDirectory.open(tmp_path / name, cluster=CLUSTER))
    found = {oid: content(store, oid) for oid in (A, B, HEIR)}
    store.close()
    assert found == {A: blocks("baaa"), B: blocks("aef0"), HEIR: blocks("bg0a")}
