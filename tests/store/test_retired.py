"""Retired bases: a deletion copies nothing, and heirs keep their blocks, also in quarantine."""

from __future__ import annotations

import random
import subprocess
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, data_object, make_layer
from storaged.offline.offline_directory import OfflineDirectory
from storaged.offline.salvage import Salvage
from storaged.store import put_aside, superblock
from storaged.store.directory import DataDirectory
from storaged.store.format import META_OFFSET
from storaged.store.objects import ObjectStore
from storaged.store.retired import retired_path
from store.helpers import CLUSTER, DyingDisk, Killed, copy, flush, get, level, open_store, put, trim

A, B, C, D, PEER = (data_object(make_layer(serial, 5, 3), 0) for serial in range(1, 6))
GROUP = 3, 0


def blocks(letters):
    return b"".join(letter.encode() * BLOCK_SIZE for letter in letters)


CONTENT = {A: blocks("aaaa"), B: blocks("baaa"), C: blocks("bcaa")}


def family(store):
    put(store, A, 0, blocks("aaaa"), create=True)
    copy(store, A, B, 0, blocks("b"))
    copy(store, B, C, BLOCK_SIZE, blocks("c"))
    flush(store)
    return store


def read(store, oid):
    return get(store, oid, 0, 4 * BLOCK_SIZE)


def in_quarantine(store):
    items = store.put_aside()
    return {i.oid: b"".join(put_aside.content(store, i.oid, i.name).blocks) for i in items}


def used(disk):
    return sum(len(disk.blocks_of(p)) for p in disk.paths("objects") + disk.paths("quarantine"))


def test_a_deleted_base_keeps_just_what_its_heirs_need():
    store = family(open_store(disk := FaultyDisk()))
    before = used(disk)
    store.delete(A)
    assert (used(disk), store.get(A), superblock.read(disk).format) == (before, None, 5)
    trim(store)
    assert disk.blocks_of(retired_path(A, GROUP)) == {1, 2, 3}
    store.delete(B)
    assert {A, B} == set(store.retired.due)
    trim(store)
    assert disk.blocks_of(retired_path(A, GROUP)) == {2, 3}
    assert read(store, C) == CONTENT[C]
    assert store.usage().used_by_objects == 4 * BLOCK_SIZE
    assert [row[2:] for row in store.inventory(None)] == [(4, 4)]
    store.delete(C)
    trim(store)
    assert (disk.paths("objects"), store.usage().used_by_objects) == ([], 0)


def test_retired_bases_count_as_used_once_they_are_listed():
    store = family(open_store(disk := FaultyDisk()))
    store.delete(A)
    trim(store)
    store.close()
    store = open_store(disk)
    assert store.shared.retired_in(GROUP) == [A]
    assert store.usage().used_by_objects == 5 * BLOCK_SIZE


def test_a_survey_is_void_once_the_heirs_are_others():
    store = family(open_store(FaultyDisk()))
    store.delete(A)
    survey = store.shared.survey(A, GROUP)
    copy(store, B, D)
    assert not store.shared.confirm(survey)


def test_an_heir_without_its_header_keeps_and_finds_its_retired_bases():
    store = family(open_store(disk := FaultyDisk()))
    store.delete(A)
    store.delete(B)
    disk.rot(store.get(C).path, META_OFFSET + 600)
    disk.kill()
    trim(store := open_store(disk))
    store.accept_unverified(C, 1)
    assert read(store, C) == CONTENT[C]


def test_a_hole_in_a_retired_base_is_never_accepted_as_zeros():
    family(open_store(disk := FaultyDisk())).delete(A)
    disk.punch(disk.open(retired_path(A, GROUP)), 2 * BLOCK_SIZE, BLOCK_SIZE)
    disk.kill()
    (store := open_store(disk)).accept_unverified(C, 1)
    with pytest.raises(CorruptError):
        read(store, C)


def test_a_block_is_not_filled_in_over_one_that_an_heir_needs():
    store = family(open_store(FaultyDisk()))
    assert store.shared.fill(A, GROUP, {0: blocks("x"), 2: blocks("a")}) == {2}
    store.delete(A)
    assert store.shared.fill(A, GROUP, {0: blocks("x"), 1: blocks("x")}) == {0}
    assert read(store, B) == CONTENT[B]


@pytest.mark.parametrize("order", [(A, B, C), (C, B, A), (B, C, A)])
def test_the_quarantine_shares_blocks_until_it_is_emptied(order):
    store = family(open_store(disk := FaultyDisk()))
    before = used(disk)
    for oid in order:
        store.quarantine(oid)
        store.close()
        trim(store := open_store(disk))
        assert used(disk) == before
    for gone, item in enumerate(sorted(store.put_aside())):
        assert in_quarantine(store) == dict(list(CONTENT.items())[gone:])
        store.remove_put_aside(item)
        assert A in store.retired.due
        trim(store)
    assert not disk.paths("objects")


@pytest.mark.parametrize("restart", [False, True])
def test_the_quarantine_keeps_what_is_overwritten_or_discarded_in_its_base(restart):
    store = family(open_store(disk := FaultyDisk()))
    store.quarantine(C)
    store.quarantine(B)
    if restart:
        disk.kill()
        (store := open_store(disk)).accept_unverified(A, 1)
    version = put(store, A, 3 * BLOCK_SIZE, blocks("x"))
    store.punch(A, 2 * BLOCK_SIZE, BLOCK_SIZE, version + 1)
    assert in_quarantine(store) == {B: CONTENT[B], C: CONTENT[C]}


def test_a_write_does_not_ask_each_sibling_in_quarantine(monkeypatch):
    store = family(open_store(FaultyDisk()))
    store.quarantine(C)
    copy(store, A, D)
    put(store, D, 0, blocks("x"))
    asked = []
    monkeypatch.setattr(store.directory.quarantined_heirs, "bases_of", asked.append)
    put(store, D, 0, blocks("y"))
    assert not asked


def resync(store, letters):
    put(store, PEER, 0, blocks(letters), create=True)
    level(store, PEER, A, 1 << 30)
    assert read(store, A) == blocks(letters)
    assert store.check(A).is_good


@pytest.mark.parametrize("power", [False, True])
@pytest.mark.parametrize(
    "make_again",
    [
        lambda store: resync(store, "aaaa"),
        lambda store: resync(store, "xx\0a"),
        lambda store: put(store, A, 0, blocks("x"), create=True),
    ],
)
def test_no_crash_costs_heirs_a_block_while_their_base_goes_and_comes_back(make_again, power):
    for calls in count():
        store = family(open_store(disk := DyingDisk()))
        disk.calls_left = calls
        with suppress(Killed):
            store.quarantine(B)
            store.delete(A)
            trim(store)
            make_again(store)
            flush(store)
        is_done, disk.calls_left = disk.calls_left >= 0, 1 << 40
        disk.power_cut(random.Random(calls)) if power else disk.kill()
        trim(store := open_store(disk))
        for oid in {B, C} & store.suspects.keys():
            store.accept_unverified(oid, 1)
        assert read(store, C) == CONTENT[C]
        assert (read(store, B) if store.has(B) else in_quarantine(store)[B]) == CONTENT[B]
        if is_done:
            break


def test_a_directory_of_format_5_opens_whole(tmp_path):
    """A is deleted, B in quarantine, and both are trimmed. Never make it anew (I17)."""
    archive = Path(__file__).with_name("retired_directory.tar.xz")
    subprocess.run(["tar", "-xJf", archive, "-C", tmp_path], check=True)
    with OfflineDirectory.open(tmp_path / "retired") as offline:
        assert offline.oids() == [C]
        assert Salvage([offline]).object(C).content().rstrip(b"\0") == CONTENT[C]
    store = ObjectStore(DataDirectory.open(tmp_path / "retired", cluster=CLUSTER))
    trim(store)
    found = read(store, C), in_quarantine(store)
    store.close()
    assert found == (CONTENT[C], {B: CONTENT[B]})
