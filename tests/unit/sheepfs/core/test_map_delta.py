"""Deltas between cluster maps."""

import random
from dataclasses import replace

import pytest

from fakes.changing_maps import changed, large_map, one_word_changed
from sheepfs.core import map_delta
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.errors import ProtocolError
from sheepfs.core.map_delta import advance, apply, deltas_since, digest_of, record_delta, snapshot

EMPTY = ClusterMap(0, "")


@pytest.mark.parametrize("seed", range(10))
def test_deltas_lead_to_the_same_map_and_indexes(seed):
    chance, old = random.Random(seed), large_map(6, 8)
    first = follower = advance(EMPTY, snapshot(old))
    for _ in range(40):
        new = changed(old, chance)
        follower = apply(follower, record_delta(old, new, chained=bool(seed % 2)))
        fresh = ClusterMap.decode(new.encoded)
        for found in follower, new:
            assert (found, digest_of(found)) == (fresh, digest_of(new))
            assert found.last_outage == fresh.last_outage
            for node in range(10):
                assert found.stripes_of(node) == fresh.stripes_of(node)
                assert found.groups_of(node) == [
                    (pool, pg)
                    for pool, groups in sorted(new.pools.items())
                    for pg, group in enumerate(groups)
                    if node in group.members
                ]
        old = new
    assert advance(first, deltas_since(follower, digest_of(first))) == old


def test_a_delta_is_small_and_its_result_shares_the_rest():
    old = large_map(1000, 4096)
    old.groups_of(1)
    delta = record_delta(old, one_word_changed(old))
    new = apply(old, delta)
    assert len(delta) < 600
    assert new.pools[3] is old.pools[3]
    assert new.nodes[2] is old.nodes[2]
    assert new.memo.indexes[3] is old.memo.indexes[3]


def test_a_split_sends_no_rows():
    old = large_map(10, 1024)
    new = old.with_changes(pools={3: tuple(replace(g, changed=2) for g in old.pools[3]) * 4})
    delta = record_delta(old, new)
    assert len(delta) < 500
    assert apply(old, delta) == new


def test_a_known_epoch_is_not_decoded(monkeypatch):
    old = large_map(3, 4)
    delta = record_delta(old, new := one_word_changed(old))
    monkeypatch.delattr(ClusterMap, "decode")
    for line in delta, snapshot(new), new.encoded, ClusterMap(1, "").encoded:
        assert advance(new, line) is new


def test_another_map_of_the_same_epoch_is_no_base():
    old, other = large_map(3, 4), large_map(4, 4)
    delta = record_delta(old, one_word_changed(old))
    assert advance(other, delta) is other
    with pytest.raises(ProtocolError):
        apply(other, delta)


@pytest.mark.parametrize(("limit", "value"), [("KEPT_DELTAS", 3), ("KEPT_BYTES", 1500)])
def test_a_map_forgets_old_deltas(monkeypatch, limit, value):
    monkeypatch.setattr(map_delta, limit, value)
    first = last = large_map(3, 4)
    for _ in range(6):
        record_delta(last, last := one_word_changed(last))
    assert len(last.memo.deltas) == 3
    assert deltas_since(last, digest_of(first)) is None


NODE = Node(1, NodeState.ACTIVE, "a:1", 5, "z", 1.0)
GROUP = PlacementGroup(1, (1,))
OLD = ClusterMap(1, "c", {1: NODE, 2: replace(NODE, id=2)}, {1: (GROUP,) * 3})
NEW = OLD.with_changes({1: NODE}, {1: (GROUP, PlacementGroup(2, (1,)), PlacementGroup(2, (3,)))})
GOLDEN = (
    b'{"format":4,"epoch":2,"base":3838002382278786639,"digest":5368721255361464127,"edits":{"'
    b'nodes":[2],"sick":[],"unwritten":[],"pools":{"1":[3,[2,1],[1,1]]}},"map":{"format":1,"ep'
    b'och":2,"cluster":"c","nodes":[],"pools":{"1":[[2,[3],[]]]}}}'
)


def test_golden_bytes():
    assert record_delta(OLD, NEW, chained=True) == GOLDEN
    assert apply(OLD, GOLDEN) == NEW


@pytest.mark.parametrize(
    "bad",
    [b"[3,[3,1],[]]", b"[3,[-1,1],[]]", b"[3,[],[]]", b"[9999999999,[2,1],[]]", b"[3,[0,1e99],[]]"],
)
def test_rows_that_do_not_fit_are_refused(bad):
    with pytest.raises(ProtocolError):
        apply(OLD, GOLDEN.replace(b"[3,[2,1],[1,1]]", bad))
