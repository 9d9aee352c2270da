from __future__ import annotations

from itertools import product

import pytest

from sheepfs.core.clustermap import Node, NodeState
from sheepfs.core.votes import across_hosts, count_votes


def nodes_in(zones):
    return [Node(n, NodeState.ACTIVE, f"h{n}:1", n, zone, 1.0) for n, zone in enumerate(zones, 1)]


@pytest.mark.parametrize(
    ("zones", "is_majority"),
    [("AAAAbc", False), ("aaaaBC", True), ("AAAAb", False), ("AAaB", True), ("AAa", True)],
)
def test_a_host_has_one_vote(zones, is_majority):
    """A capital letter is a node that votes yes."""
    assert count_votes((zone.lower(), zone.isupper()) for zone in zones).is_majority is is_majority


@pytest.mark.parametrize("zones", ["aaaa", "aaab", "aaabbc"])
def test_two_sides_never_both_have_a_majority(zones):
    for sides in product((True, False), repeat=len(zones)):
        one = count_votes(zip(zones, sides, strict=True))
        other = count_votes(zip(zones, (not side for side in sides), strict=True))
        assert not (one.is_majority and other.is_majority)


def test_the_first_nodes_are_on_different_hosts():
    assert [node.id for node in across_hosts(nodes_in("aaabbc"))] == [1, 4, 6, 2, 5, 3]
