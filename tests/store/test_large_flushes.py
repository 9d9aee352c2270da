"""A large flush goes in slices, between which the store changes."""

from itertools import count

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.geometry import BLOCK_SIZE, data_object
from storaged.store import flush as flushing
from storaged.store.format import META_OFFSET
from store.helpers import commit, copy, finish, flush, put
from store.test_intent_log import (
    HEIR,
    LATER,
    LAYER,
    A,
    B,
    after_power_cut,
    blocks,
    content,
    logged,
    prepared,
)

THIRD = data_object(LAYER, 8)


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch):
    monkeypatch.setattr(flushing, "SLICE", 1)


def advance(store, job, steps):
    for _ in range(steps):
        if job is not None:
            job.run()
            job = store.end_flush(job)
    return job


def test_each_step_writes_a_slice_of_the_headers_and_each_header_once(monkeypatch):
    disk = FaultyDisk()
    store = prepared(disk)
    for oid in A, B:
        logged(store, oid, 0, "b")
    offsets, pwrite = [], disk.pwrite
    monkeypatch.setattr(
        disk, "pwrite", lambda fd, data, at: offsets.append(at) or pwrite(fd, data, at)
    )
    job = store.begin_flush()
    assert offsets.count(META_OFFSET) == 1
    put(store, A, 0, blocks("c"))
    finish(store, job)
    assert offsets.count(META_OFFSET) == 2
    assert store.log.is_empty


@pytest.mark.parametrize("oid", [B, THIRD, HEIR])
@pytest.mark.parametrize("is_logged_first", [False, True])
def test_a_write_at_any_step_is_covered_by_the_next_flush(oid, is_logged_first):
    for steps in count():
        disk = FaultyDisk()
        store = prepared(disk)
        put(store, THIRD, 0, blocks("aaaa"), create=True)
        copy(store, A, HEIR)
        flush(store)
        for each in B, THIRD, HEIR:
            logged(store, each, 0, "b")
        job = advance(store, store.begin_flush(), steps)
        if job is None:
            break
        if is_logged_first:
            logged(store, oid, 1, "c")
        put(store, oid, BLOCK_SIZE, blocks("d"))
        finish(store, job)
        commit(store, LAYER)
        commit(store, LATER)
        store = after_power_cut(disk)
        for each in B, THIRD, HEIR:
            assert content(store, each) == blocks("bdaa" if each == oid else "baaa")
    assert steps > 8


def test_a_layer_needs_its_sync_until_the_last_slice_has_it():
    for steps in count():
        disk = FaultyDisk()
        store = prepared(disk)
        for oid in A, B:
            logged(store, oid, 0, "b")
        for oid in A, B:
            store.punch(oid, 0, BLOCK_SIZE, 1 << 40)
        job = advance(store, store.begin_commit(LAYER), steps)
        if job is not None:
            commit(store, LAYER)
        store = after_power_cut(disk)
        assert [content(store, oid) for oid in (A, B)] == 2 * [blocks("0aaa")]
        if job is None:
            break


def test_an_overlay_in_a_slice_gets_its_second_sync():
    disk = FaultyDisk()
    store = prepared(disk)
    copy(store, A, HEIR)
    flush(store)
    for oid in B, HEIR:
        put(store, oid, 0, blocks("b"))
    flush(store)
    assert content(after_power_cut(disk), HEIR) == blocks("baaa")
