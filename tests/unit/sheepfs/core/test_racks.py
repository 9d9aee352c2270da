"""Copies and shards spread over racks, then zones."""

from collections import Counter
from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sheepfs.core.placement import candidate, place
from sheepfs.core.stripe_placement import Filled, NodeStatus, next_stripes
from sheepfs.core.stripes import Code, Stripe


def hosts(racks, drives=2):
    """A host for each letter, which is its rack; `-` has none."""
    return {
        n: candidate(f"h{n // drives}", 1.0, racks[n // drives].strip("-"))
        for n in range(len(racks) * drives)
    }


def crowding(nodes, row):
    zones, racks = Counter(nodes[n].zone for n in row), Counter(nodes[n].rack for n in row)
    return sorted(zones.values(), reverse=True), sorted(racks.values(), reverse=True)


@given(
    st.lists(st.tuples(st.integers(0, 5), st.integers(1, 9)), min_size=5, max_size=9),
    st.text("abcd", min_size=6, max_size=6),
    st.integers(1, 5),
    st.booleans(),
)
@settings(max_examples=100)
def test_no_choice_of_nodes_is_spread_better(drives, racks, copies, is_new):
    nodes = {n: candidate(f"h{h}", weight, racks[h]) for n, (h, weight) in enumerate(drives)}
    bare = {n: node._replace(rack="") for n, node in nodes.items()}
    rows = place(nodes, copies, 16, None if is_new else place(bare, copies, 16))
    best = min(crowding(nodes, row) for row in combinations(nodes, copies))
    assert all(crowding(nodes, row) == best for row in rows)
    assert [*map(set, place(nodes, copies, 16, rows))] == [*map(set, rows)]


@pytest.mark.parametrize(
    ("racks", "most"),
    [("aaabbb", 2), ("aabbcc", 1), ("a-----", 1), ("ab----", 1), ("aaabb-", 2), ("aabbcc--", 1)],
)
def test_hosts_fill_evenly_however_many_have_a_rack(racks, most):
    nodes = hosts(racks)
    rows = place(nodes, 3, 64)
    assert set(Counter(n for row in rows for n in row).values()) == {192 // len(nodes)}
    for row in rows:
        assert len({nodes[n].zone for n in row}) == 3
        assert all(sum(nodes[n].rack == rack for n in row) <= most for rack in "abc")


def test_a_host_whose_nodes_disagree_still_gets_one_copy():
    nodes = hosts("aabb") | {0: candidate("h0", 1.0, "c"), 2: candidate("h1", 1.0)}
    assert all(crowding(nodes, row)[0] == [1, 1, 1] for row in place(nodes, 3, 32))


def test_racks_can_be_tried_on_one_machine():
    nodes = {n: node._replace(zone="here") for n, node in hosts("abc").items()}
    assert all(crowding(nodes, row)[1] == [1, 1, 1] for row in place(nodes, 3, 32))


def test_shards_move_apart_when_their_hosts_get_racks():
    code, nodes = Code(4, 2), hosts("aaaabbbbcccc", drives=1)
    bare = {n: NodeStatus(node.zone, 1.0) for n, node in nodes.items()}
    racked = {n: node._replace(rack=nodes[n].rack) for n, node in bare.items()}
    stripes = next_stripes([Stripe.new(code)] * 16, code, bare, (), 1)
    for epoch in range(2, 20):
        filled = [Filled(n, pg, s.changed) for pg, s in enumerate(stripes) for n in s.nodes]
        stripes = next_stripes(stripes, code, racked, filled, epoch)
    assert all(crowding(nodes, stripe.nodes)[1] == [2, 2, 2] for stripe in stripes)
