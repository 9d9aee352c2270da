from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.records import AliveRecord
from storaged.leader.standing import may_lead, voters

SIDES = st.lists(st.integers(0, 3), min_size=1, max_size=12).map(lambda sides: Counter(sides))
"""Nodes in groups that lose each other: how many there are in each."""


def leading(sides: Counter[int], has_company: bool) -> list[int]:
    """Return the sizes of the groups in which a node may lead."""
    others = sides.total() - 1
    return [size for size in sides.values() if may_lead(others, size - 1, has_company)]


@given(SIDES)
def test_only_one_group_may_lead_and_never_a_minority(sides: Counter[int]) -> None:
    sizes = leading(sides, has_company=False)
    assert len(sizes) <= 1
    assert all(2 * size > sides.total() for size in sizes)


@given(SIDES)
def test_a_group_may_lead_if_it_is_at_least_half_and_others_talk_with_it(
    sides: Counter[int],
) -> None:
    sizes = leading(sides, has_company=True)
    assert sizes == [size for size in sides.values() if 2 * size >= sides.total()]


def test_a_node_alone_leads() -> None:
    assert may_lead(0, 0, has_company=False)


def alive(node: int, run: int) -> AliveRecord:
    return AliveRecord(node, run, f"host-{node}", "", 1.0)


def test_only_who_runs_and_was_not_voted_out_counts() -> None:
    states = {1: NodeState.ACTIVE, 2: NodeState.RECOVERING, 3: NodeState.DOWN, 4: NodeState.ACTIVE}
    nodes = {n: Node(n, state, f"host-{n}", 10, "", 1.0) for n, state in states.items()}
    current = ClusterMap(5, "c" * 32, {**nodes, 5: nodes[1], 6: nodes[1]})
    # 4 has started anew; 5 has ended, and its lease lives on; 6 has no lease; 7 is not in yet.
    records = {n: alive(n, 10) for n in (1, 2, 3, 5, 7)} | {4: alive(4, 11)}
    assert voters(current, records, {(5, 10)}, me=1) == {(2, 10), (4, 11)}
