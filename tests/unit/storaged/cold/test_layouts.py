"""Layouts: what fits on which nodes, and what it survives."""

from __future__ import annotations

from collections import Counter
from itertools import combinations, combinations_with_replacement

import pytest

from sheepfs.core.placement import Candidate
from sheepfs.core.stripe_layouts import Tolerance, default_code, shortfall, tolerance
from sheepfs.core.stripes import Code


def hosts(*disks: int) -> dict[int, Candidate]:
    zones = [f"host{host}" for host, count in enumerate(disks) for _ in range(count)]
    return {node: Candidate(zone, 1.0) for node, zone in enumerate(zones, 1)}


@pytest.mark.parametrize(
    ("code", "disks", "expected"),
    [
        ("1+2", [1] * 3, Tolerance(2, 2, False)),
        ("1+2", [2] * 2, Tolerance(1, 2, False)),
        ("2+1", [1] * 3, Tolerance(1, 1, False)),
        ("2+2", [1] * 5, Tolerance(2, 2, True)),
        ("4+2", [2] * 3, Tolerance(1, 2, False)),
        ("4+2", [2] * 4, Tolerance(1, 2, True)),
        ("4+2", [9, 1, 1, 1, 1], Tolerance(1, 2, False)),
        ("4+2", [1] * 6, Tolerance(2, 2, False)),
        ("4+2", [1] * 7, Tolerance(2, 2, True)),
        ("4+3", [2] * 6, Tolerance(2, 3, True)),
        ("4+2", [9] * 2, None),
    ],
)
def test_what_a_code_survives(code, disks, expected):
    assert tolerance(Code.parse(code), hosts(*disks)) == expected


@pytest.mark.parametrize(
    ("disks", "advice"),
    [
        ([], "add 6 nodes, so that there are at least 3 more zones"),
        ([9, 9], "add 2 nodes, so that there is at least 1 more zone"),
        ([4, 2, 1], "add 1 node"),
    ],
)
def test_shortfall_says_what_to_add(disks, advice):
    needs = "4+2 needs 6 nodes in at least 3 zones, and counts at most 2 in each zone"
    assert shortfall(Code(4, 2), hosts(*disks)) == f"{needs}: {advice}"


@pytest.mark.parametrize("code", [Code(1, 2), Code(2, 1), Code(3, 2), Code(4, 3)], ids=str)
def test_a_code_fits_if_some_choice_of_nodes_is_legal(code):
    for disks in combinations_with_replacement(range(4), 3):
        nodes = hosts(*disks)
        choices = combinations([node.zone for node in nodes.values()], code.shards)
        fits = any(max(Counter(zones).values()) <= code.parity for zones in choices)
        assert (not shortfall(code, nodes)) == fits
        assert (tolerance(code, nodes) is not None) == fits


def test_the_default_follows_the_number_of_hosts():
    codes = [str(default_code(hosts(*[2] * count))) for count in range(3, 9)]
    assert codes == ["1+2", "1+2", "2+2", "2+2", "4+2", "4+2"]


def test_nodes_without_weight_do_not_count():
    nodes = hosts(1, 1, 1, 1) | {5: Candidate("other", 0.0)}
    assert default_code(nodes) == Code(1, 2)
    assert shortfall(Code(3, 2), nodes).endswith("add 1 node")
