"""A flush syncs a layer's new objects, and logs what was written to its others."""

import random
from itertools import count

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.geometry import BLOCK_SIZE, data_object
from store.helpers import DyingDisk, Killed, commit, copy, finish, flush, put
from store.test_intent_log import (
    HEIR,
    LATER,
    LAYER,
    A,
    B,
    Life,
    Unlucky,
    after_power_cut,
    blocks,
    content,
    crash,
    logged,
    prepared,
    start,
)

NEW, NEWER, SECOND_HEIR = data_object(LAYER, 1), data_object(LAYER, 2), data_object(LATER, 4)


def test_a_new_object_costs_no_sync_of_its_layers_other_files():
    disk = FaultyDisk()
    store = prepared(disk)
    logged(store, A, 0, "b")
    logged(store, B, 0, "c")
    put(store, NEW, 0, blocks("n"), create=True)
    disk.calls.clear()
    assert not commit(store, LAYER)
    assert disk.calls.count("fdatasync") == 1
    logged(store, NEW, 1, "o")
    store = after_power_cut(disk)
    found = [content(store, oid) for oid in (A, B, NEW)]
    assert found == [blocks("baaa"), blocks("caaa"), blocks("no00")]


def test_what_happens_during_the_sync_of_a_new_object_is_left_to_the_next_flush():
    disk = FaultyDisk()
    store = prepared(disk)
    put(store, NEW, 0, blocks("n"), create=True)
    job = store.begin_commit(LAYER)
    job.run()
    put(store, NEW, BLOCK_SIZE, blocks("o"))
    put(store, NEWER, 0, blocks("p"), create=True)
    finish(store, store.end_flush(job))
    commit(store, LAYER)
    store = after_power_cut(disk)
    assert [content(store, oid) for oid in (NEW, NEWER)] == [blocks("no00"), blocks("p000")]


def test_a_flush_does_not_rely_on_one_that_is_still_running():
    disk = FaultyDisk()
    store = prepared(disk)
    put(store, A, 0, blocks("b"))
    put(store, NEW, 0, blocks("n"), create=True)
    assert store.begin_commit(LAYER) is not None
    commit(store, LAYER)
    store = after_power_cut(disk)
    assert [content(store, oid) for oid in (A, NEW)] == [blocks("baaa"), blocks("n000")]


class LifeAfterSnapshot(Life):
    """Makes overlays one by one, between logged commits."""

    def copy(self, base, oid):
        self.versions[oid] = copy(self.store, base, oid)
        self.now[oid] = list(self.now[base])

    def live(self):
        self.commit(A, 0, "b")
        self.commit(B, 0, "c")
        self.copy(A, HEIR)
        assert not commit(self.store, LATER)
        self.is_flushed(HEIR)
        self.commit(HEIR, 1, "d")
        self.copy(B, SECOND_HEIR)
        self.commit(HEIR, 2, "e", is_logged=False)
        self.is_flushed(SECOND_HEIR)
        self.commit(SECOND_HEIR, 0, "f")
        flush(self.store)


@pytest.mark.parametrize("rng", [None, Unlucky(), random.Random(1), random.Random(2)])
def test_a_crash_at_any_call_after_a_snapshot_loses_nothing_flushed(rng):
    for calls in count():
        disk = DyingDisk()
        life = LifeAfterSnapshot(disk)
        disk.calls_left = calls
        try:
            life.live()
            break
        except Killed:
            crash(disk, rng)
        life.check(start(disk))
    assert calls > 30
