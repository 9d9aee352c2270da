"""Withheld blocks cannot be read, and nothing loses their data."""

import subprocess
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from offline.rescuing import salvage_of

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import NoSpaceError, RecoveringError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from sheepfs.core.withheld import WithheldError, withheld_sum, withholds
from storaged.replica.comparing import Comparing
from storaged.replica.local import Local
from storaged.replica.outdated import accept_all
from storaged.store import put_aside, superblock
from storaged.store.disk import FileDisk
from storaged.store.format import EMPTY_TABLE, ZERO_BLOCK, block_sum
from storaged.store.patch import PatchBuilder
from store.helpers import copy, flush, get, open_store, put
from store.packs import BASE, DATA, HEIR, NEW, lent, packed, plain
from store.test_intent_log import A, blocks, logged, prepared, start

REAL = {i: block_sum(DATA.get(i, ZERO_BLOCK)) for i in range(BLOCKS_PER_OBJECT)}


def outdated(make=plain, disk=None):
    store = make(disk)
    with lent(store):
        store.accept_unverified(BASE, 1, withhold=True)
    return store


def assert_withheld(store, oid=BASE, real=REAL):
    with lent(store):
        for block in 0, 3:
            with pytest.raises(WithheldError):
                get(store, oid, block * BLOCK_SIZE, BLOCK_SIZE)
        assert store.withheld(oid) == real
    assert store.check(oid).is_good
    assert not store.get(oid).damaged


def apply(store, digests, difference):
    builder = PatchBuilder(digests)
    builder.add(difference.encode())
    store.mark([BASE])
    job = store.begin_patch(BASE, builder.patch(9, 1), pool=3, pg=0)
    job.run()
    store.end_patch(job)


def local_of(store):
    local = Local(store, 1, 1, Mock(), Mock())
    local.gate, local.resync_floor = Mock(place_of=lambda _: (3, 0)), lambda *_: 0
    return local


@pytest.mark.parametrize(("withhold", "number"), [(False, 2), (True, 7)])
def test_only_withholding_raises_the_format(withhold, number):
    plain(disk := FaultyDisk()).accept_unverified(BASE, 1, withhold=withhold)
    assert superblock.read(disk).format == number


async def test_a_resync_of_one_withheld_block_raises_the_format_and_is_reported():
    source, local = outdated(), local_of(open_store(disk := FaultyDisk()))
    put(source, BASE, BLOCK_SIZE, ZERO_BLOCK * (BLOCKS_PER_OBJECT - 1))
    builder = PatchBuilder(EMPTY_TABLE)
    builder.add(source.difference(BASE, EMPTY_TABLE).encode())
    await local.patch(BASE, builder.patch(9, 1))
    assert (superblock.read(disk).format, BASE in local.damage) == (7, True)


async def test_real_checksums_with_the_tag_raise_no_format_and_no_report():
    local = local_of(open_store(disk := FaultyDisk()))
    await local.patch(BASE, PatchBuilder(b"realOLD!" * BLOCKS_PER_OBJECT).patch(9, 1))
    assert (superblock.read(disk).format, BASE in local.damage) == (2, False)


async def test_an_object_that_must_wait_does_not_hold_up_the_acceptance_of_others(monkeypatch):
    replica = AsyncMock(local=local_of(plain()))
    for oid in BASE, HEIR:
        replica.local.damage.outdated(oid)
    release = AsyncMock(side_effect=[RecoveringError("a node is away"), None])
    monkeypatch.setattr("storaged.replica.outdated._release", release)
    with pytest.raises(RecoveringError):
        await accept_all(replica)
    release.assert_awaited_with(replica, HEIR)
    replica.durability.flush.assert_awaited()


def test_a_directory_of_format_7_opens_whole(tmp_path):
    """All is withheld, but for block 1 of the heir. Never make it anew (I17)."""
    archive = Path(__file__).with_name("withheld_directory.tar.xz")
    subprocess.run(["tar", "-xJf", archive, "-C", tmp_path], check=True)
    store = open_store(disk := FileDisk(tmp_path / "withheld"))
    assert_withheld(store)
    assert_withheld(store, HEIR, {i: REAL[i] for i in REAL if i != 1})
    assert get(store, HEIR, BLOCK_SIZE, BLOCK_SIZE) == NEW
    store.close()
    assert superblock.read(disk).format == 7


def test_the_table_entries_are_pinned():
    sums = [withheld_sum(each) for each in (0, 1 << 32, 0x1122334455667788)]
    assert sums == [0x21444C4F_00000000, 0x21444C4F_00000001, 0x21444C4F_55667788]
    assert not any(withholds(each, each) for each in sums)


@pytest.mark.parametrize("make", [plain, packed])
@pytest.mark.parametrize("has", [{}, {0: NEW, 1: DATA[1], 3: NEW}, DATA])
def test_a_resync_moves_the_data_that_differs_and_keeps_it_withheld(make, has):
    source, target = outdated(make), plain(data=has)
    assert_withheld(source)
    with lent(source):
        difference = source.difference(BASE, digests := target.digests(BASE))
    assert set(difference.differs) == {i for i in REAL if has.get(i) != DATA.get(i)}
    apply(target, digests, difference)
    assert_withheld(target)


@pytest.mark.parametrize("make", [plain, packed])
def test_an_heir_stays_withheld_after_its_base_is_deleted_and_a_crash(make):
    store = outdated(make, disk := FaultyDisk())
    copy(store, BASE, HEIR, BLOCK_SIZE, NEW)
    store.delete(BASE)
    flush(store)
    disk.kill()
    with lent(store := open_store(disk)):
        assert store.doubts(HEIR) is None
        store.accept_unverified(HEIR, 2)
    assert_withheld(store, HEIR, {i: REAL[i] for i in REAL if i != 1})


def test_a_copy_comes_back_from_quarantine_withheld():
    store = outdated()
    store.quarantine(BASE)
    (item,) = store.put_aside()
    apply(store, EMPTY_TABLE, put_aside.content(store, BASE, item.name, was_suspect=True))
    assert_withheld(store)


def test_rescue_gets_withheld_blocks_and_says_that_they_are_outdated():
    outdated(plain, disk := FaultyDisk()).close()
    found = salvage_of([disk]).object(BASE)
    assert (found.blocks, found.lost, found.outdated) == (DATA, [], True)


async def test_a_crash_after_a_resync_to_an_older_version_is_no_loss():
    store = prepared(disk := FaultyDisk())
    older = store.get(A).version
    put(store, A, 0, blocks("b"))
    flush(store)
    logged(store, A, 1, "c")
    await local_of(store).patch(A, PatchBuilder(store.digests(A)).patch(older, 0))
    disk.kill()
    assert not start(disk).directory.is_stale(A)


@pytest.mark.parametrize("oid", [BASE, HEIR])
def test_a_write_into_a_withheld_hole_needs_room(oid, monkeypatch):
    store = outdated()
    if oid == HEIR:
        copy(store, BASE, HEIR, BLOCK_SIZE, NEW)
    put(store, oid, 0, NEW)
    version = store.get(oid).version
    row = oid, 3 * BLOCK_SIZE, BLOCK_SIZE, version, version + 1
    assert list(store.overwrite([row], memoryview(NEW), ())) == [(0, NEW, None)]
    monkeypatch.setattr(store.directory.space, "take", take := Mock(side_effect=NoSpaceError("")))
    with pytest.raises(NoSpaceError):
        put(store, oid, 3 * BLOCK_SIZE, NEW)
    take.assert_called_once_with(BLOCK_SIZE, early=False)


@pytest.mark.parametrize("oid", [BASE, HEIR])
def test_withheld_holes_are_not_allocated(oid):
    store = outdated()
    assert store.get(BASE).blocks == len(DATA)
    copy(store, BASE, HEIR, BLOCK_SIZE, NEW)
    before = store.get(oid).blocks
    put(store, oid, 3 * BLOCK_SIZE, NEW)
    assert store.get(oid).blocks == before + 1
    store.punch(oid, 0, BLOCKS_PER_OBJECT * BLOCK_SIZE, store.get(oid).version + 1)
    assert {store.get(each).blocks for each in (BASE, HEIR)} == {0, len(DATA)}
    if oid == BASE:
        assert_withheld(store, HEIR, {i: REAL[i] for i in REAL if i != 1})


def test_a_resync_into_a_withheld_hole_needs_room(monkeypatch):
    source, target = outdated(), outdated()
    put(source, BASE, 3 * BLOCK_SIZE, NEW)
    monkeypatch.setattr(target.directory.space, "check", check := Mock())
    apply(target, digests := target.digests(BASE), source.difference(BASE, digests))
    check.assert_called_once_with(BLOCK_SIZE, 0)
    assert target.get(BASE).blocks == len(DATA) + 1


async def test_a_withheld_copy_of_holes_shows_its_tags_to_one_that_seeks_a_witness():
    store, client = outdated(lambda disk: plain(disk, {})), Mock()
    await Comparing(local_of(store), *[Mock()] * 4)._vote(client, Mock(oid=BASE))
    assert client.reply.call_args.args[1:] == (store.sums(BASE),)
