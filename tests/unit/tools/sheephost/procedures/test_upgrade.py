"""`sheepctl cluster upgrade`: who is next."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio

from fakes.machine import FakeOperator
from fakes.waiting import DEADLINE_S
from sheepfs import __version__
from sheepfs.admin.base.session import Answers
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.errors import UsageError
from sheephost.procedures.upgrade import _lead_through, behind


def map_of(*addresses: str) -> ClusterMap:
    nodes = {
        number: Node(number, NodeState.ACTIVE, address, 1, "zone", 1.0)
        for number, address in enumerate(addresses, 1)
    }
    return ClusterMap(1, "c" * 32, nodes, {})


def test_hosts_with_former_versions_or_without_an_answer_are_left() -> None:
    cluster_map = map_of("tls://10.0.0.1:7000", "tls://10.0.0.1:7001", "[::1]:7000", "host4:7000")
    new, old = {"version": "0.2.0"}, {"version": "0.1.9"}
    statuses: Answers = {1: new, 2: old, 3: "no answer", 4: new}
    assert behind(cluster_map, statuses, "0.2.0") == {"10.0.0.1": [2], "[::1]": [3]}
    assert not behind(map_of(), {}, "0.2.0")


def test_only_the_same_build_counts_as_upgraded():
    ours, host = "0.3.20270101000001+g11111111", map_of("host1:7000")
    for theirs in ("0.2.0", "0.3.20270101000000+gffffffff", "0.3.20270101000001+g22222222"):
        assert behind(host, {1: {"version": theirs}}, ours) == {"host1": [1]}
    with pytest.raises(UsageError, match="install the newest"):
        behind(host, {1: {"version": "0.3.20270101000002+g00000000"}}, ours)


def test_an_older_program_leads_nobody() -> None:
    with pytest.raises(UsageError, match=r"node 1 has version 0\.10\.0"):
        behind(map_of("host1:7000"), {1: {"version": "0.10.0"}}, "0.9.1")


@pytest.mark.parametrize("copies", [1, 3])
async def test_nobody_waits_for_what_never_comes(copies, notes, autojump_clock) -> None:
    """What has one copy, or lies in a cluster of one host, stands still while that restarts."""
    nodes = map_of(*(f"10.0.0.{number}:7000" for number in range(1, copies + 1))).nodes
    groups = {3: (PlacementGroup(1, tuple(nodes)),), 1: (PlacementGroup(1, (1,)),)}
    cluster_map = ClusterMap(1, "c" * 32, nodes, groups)

    class Session:
        async def cluster_map(self) -> ClusterMap:
            return cluster_map

        async def statuses(self, _: ClusterMap) -> Answers:
            return {n: {"version": __version__, "incarnation": 1} for n in nodes}

    operator = FakeOperator()
    with trio.fail_after(DEADLINE_S):
        await _lead_through(operator, Session(), "10.0.0.1", [1])
    assert "Now 10.0.0.1" in operator.lines[0]
    assert "while node 1 restarts, 1 groups of 1 copies" in notes[-1]


def session_of(status):
    async def cluster_map():
        return map_of("host1:7000")

    async def statuses(_):
        return {1: status}

    return SimpleNamespace(cluster_map=cluster_map, statuses=statuses)


async def test_a_node_that_stays_away_holds_up_the_others_and_is_named(autojump_clock, notes):
    with pytest.raises(trio.TooSlowError), trio.fail_after(60):
        await _lead_through(FakeOperator(), session_of("no answer"), "host1", [1])
    assert " ".join(notes).count("node 1, which does not answer") == 1
    statuses = {1: {"version": "0.1.0"}, 2: "no answer"}
    assert list(behind(map_of("a:1", "b:1"), statuses, "0.2.0")) == ["b", "a"]
