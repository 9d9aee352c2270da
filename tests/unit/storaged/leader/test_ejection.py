"""Which nodes count as sick, and which of them the cluster does without."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from e2e.soak import slow
from sheepfs.core.clustermap import ClusterMap, NodeState, Sickness
from sheepfs.core.outliers import Comparison, Observation
from sheepfs.core.records import AliveRecord, Patience
from storaged.leader.decision import Joined, decide
from storaged.leader.ejection import Ejection

SLOW, FAST = Comparison(8, 0.3, 8, 0.002), Comparison(8, 0.002, 8, 0.002)
CUT = Observation("mount", 0, 1, 1, writes=True, silent_s=3.5, probes=Comparison(1, 2.0, 3, 0.002))


def probed(by, probes=SLOW, **fields):
    return Observation(f"node {by}", by, 1, 1, probes=probes, **fields)


class Cluster:
    def __init__(self, nodes=4, pools=(3,)):
        self.alive = {n: AliveRecord(n, n, f"h{n}:1", f"z{n}", 1.0) for n in range(1, nodes + 1)}
        self.pools = pools
        self.now = 1000.0
        self.map = ClusterMap(0, "c" * 32)
        self.ejection = Ejection()
        self.step({})

    def step(self, sick):
        joined = [
            Joined(n, self.map.nodes[n].incarnation, copies, pg, group.changed)
            for copies, groups in self.map.pools.items()
            for pg, group in enumerate(groups)
            for n in group.joining
        ]
        following = decide(self.map, self.alive, set(), self.pools, 8, joined, self.now, sick=sick)
        self.map = following or self.map

    def hear(self, seconds, *reports, heard=None):
        """Let time pass with these reports about node 1; return whether it is sick then."""
        for _ in range(int(2 * seconds)):
            self.now += 0.5
            about = {1: reports} if reports else {}
            self.step(
                self.ejection.look(self.map, about, heard or self.alive, self.now, Patience())
            )
        return bool(self.map.sickness(1))


@pytest.mark.parametrize(
    ("reports", "is_sick"),
    [
        ([probed(2), probed(3), probed(4, FAST)], True),
        ([probed(2), probed(3, FAST), probed(4, FAST)], False),
        ([probed(2)], False),
        ([probed(2), replace(probed(2), observer="twice")], False),
        ([probed(2, is_busy=True), probed(3, is_busy=True)], False),
        ([replace(probed(0), observer=f"mount {n}", writes=True) for n in range(5)], False),
        ([CUT], True),
        ([replace(CUT, writes=False)], False),
        ([replace(CUT, hears_others=False)], False),
        ([replace(CUT, probes=Comparison(1, 2.0, 3, 0.4))], False),
    ],
)
def test_whose_word_counts(reports, is_sick):
    cluster = Cluster()
    assert cluster.hear(20, *reports) is is_sick
    assert (cluster.map.nodes[1].state is NodeState.DOWN) is is_sick


@pytest.mark.parametrize(
    ("other", "is_sick"),
    [
        pytest.param(probed(3, lag_s=2.0), True, id="late answers"),
        pytest.param(probed(3, lag_s=2.0, silent_s=2.0), False, id="a pause"),
        pytest.param(probed(3, FAST), False, id="one bad connection"),
    ],
)
def test_a_prober_that_hears_nothing_confirms_a_lag_that_another_sees(other, is_sick):
    assert Cluster().hear(1, probed(2, lag_s=2.0, silent_s=2.0), other) is is_sick


def test_a_short_slowness_is_forgotten():
    cluster = Cluster()
    for _ in range(5):
        assert not cluster.hear(4, probed(2), probed(3))
        assert not cluster.hear(1)


@pytest.mark.parametrize("heard", [{2, 3, 4}, {1, 2, 3}])
def test_nobody_is_found_sick_while_a_node_may_have_died(heard):
    assert not Cluster().hear(20, CUT, heard=heard)


@slow
def test_each_relapse_lengthens_the_probation():
    cluster = Cluster()
    for probation_s in 15, 60, 240, 300:
        assert cluster.hear(3, CUT)
        assert cluster.hear(probation_s - 1)
        assert not cluster.hear(2)
    cluster.hear(3700)
    assert cluster.hear(3, CUT)
    assert not cluster.hear(16)


def test_a_new_leader_keeps_a_sick_node_out_until_it_has_seen_for_itself():
    cluster = Cluster()
    assert cluster.hear(3, CUT)
    cluster.ejection = Ejection()
    assert cluster.hear(14)
    assert cluster.hear(100, CUT)


def test_a_restart_ends_the_sickness():
    cluster = Cluster()
    assert cluster.hear(3, CUT)
    cluster.alive[1] = replace(cluster.alive[1], incarnation=99)
    assert not cluster.hear(2)
    assert cluster.map.nodes[1].state is NodeState.ACTIVE
    assert not cluster.map.sick


@given(
    st.integers(1, 6),
    st.sets(st.integers(1, 4), min_size=1),
    st.lists(st.sets(st.integers(1, 6)), max_size=6),
)
def test_sickness_never_stops_writes_or_loses_any(nodes, pools, verdicts):
    cluster = Cluster(nodes, pools)
    for sick in verdicts:
        verdict = {n: Sickness(n, "slow") for n in sick}
        for _ in range(12):
            epoch = cluster.map.epoch
            cluster.step(verdict)
            found = cluster.map
            for copies, groups in found.pools.items():
                for group in groups:
                    up = [n for n in group.sync if found.nodes[n].state is not NodeState.DOWN]
                    assert len(up) >= found.needed(copies)
                    assert not group.lost
        assert cluster.map.epoch == epoch, "it comes to rest"


@pytest.mark.parametrize(
    "obstacle", ["", "has restarted", "resyncs", "another is silent", "only reported"]
)
def test_a_node_with_severe_pauses_is_sick(obstacle):
    cluster = Cluster()
    cluster.step({})
    state = NodeState.RECOVERING if obstacle == "resyncs" else NodeState.ACTIVE
    nodes = {**cluster.map.nodes, 1: replace(cluster.map.nodes[1], state=state)}
    pausing = {1: Sickness(0 if obstacle == "has restarted" else 1, "its drive keeps pausing")}
    heard = [1, 2, 3] if obstacle == "another is silent" else nodes
    patience = Patience(slow_s=0) if obstacle == "only reported" else Patience()
    sick = Ejection().look(replace(cluster.map, nodes=nodes), {}, heard, 0.0, patience, pausing)
    assert sick == ({} if obstacle else pausing)
