"""A mark made ahead is as good as any other once it is claimed, and costs nothing after a trim."""

from fakes.faulty_disk import FaultyDisk
from store.helpers import flush, put
from store.test_intent_log import A, B, after_power_cut, blocks, prepared, start


def with_b_marked_ahead(disk):
    store = prepared(disk)
    store.trim_marks()
    store.mark([A], [B])
    assert not store.is_marked(B)
    return store


def test_an_object_that_changes_under_a_claimed_mark_is_a_suspect_after_a_power_cut():
    disk = FaultyDisk()
    store = with_b_marked_ahead(disk)
    disk.calls.clear()
    assert store.claim_mark(B)
    put(store, B, 0, blocks("b"))
    assert "fdatasync" not in disk.calls
    assert after_power_cut(disk).get(B).suspect


def test_an_object_is_closed_until_its_table_is_read():
    disk = FaultyDisk()
    prepared(disk).close()
    store = start(disk)
    assert store.is_closed(A)
    store.open_all(store.open_cached([A]))
    assert not store.is_closed(A)


def test_a_trim_keeps_a_claimed_mark():
    disk = FaultyDisk()
    store = with_b_marked_ahead(disk)
    assert store.claim_mark(B)
    store.trim_marks()
    assert store.is_marked(B)
    assert after_power_cut(disk).get(B).suspect


def test_a_mark_that_a_trim_has_dropped_cannot_be_claimed():
    disk = FaultyDisk()
    store = with_b_marked_ahead(disk)
    flush(store)
    store.trim_marks()
    assert not store.claim_mark(B)
    assert not after_power_cut(disk).get(B).suspect
