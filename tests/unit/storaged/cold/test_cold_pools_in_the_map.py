"""Cold pools in the cluster map: its encoding, the leader's decision, and what tools conclude."""

import json
from dataclasses import replace

import pytest

from sheepfs.admin.nodes.node_groups import holding, nowhere_to_go, removal_problem, without
from sheepfs.admin.nodes.nodes import say_without
from sheepfs.core.clustermap import ClusterMap, NodeState, Sickness
from sheepfs.core.errors import ProtocolError
from sheepfs.core.records import AliveRecord, NodeWish
from sheepfs.core.stripes import Code, ColdPool, Slot, Stripe
from storaged.leader.decision import Joined, decide

POOL = 129


class Cluster:
    def __init__(self, nodes, code="2+1"):
        self.alive = {n: AliveRecord(n, n, f"h{n}:1", f"z{n}", 1.0) for n in range(1, nodes + 1)}
        self.wanted = {POOL: Code.parse(code)} if code else {}
        self.map = ClusterMap(0, "c" * 32)
        self.step()

    def step(self, down=(), joined=(), **more):
        alive = {n: record for n, record in self.alive.items() if n not in down}
        found = decide(self.map, alive, set(), (), 1, joined, 1e3, cold_wanted=self.wanted, **more)
        self.map = found or self.map
        return found

    @property
    def stripe(self):
        return self.map.cold[POOL].stripes[0]

    @property
    def members(self):
        return [slot.node for slot in self.stripe.slots]


def test_a_map_without_cold_pools_does_not_mention_them():
    assert b"cold" not in Cluster(3, code="").map.encoded


def test_golden_encoding_keeps_what_a_newer_version_added():
    stripe = Stripe(7, (Slot(1, is_filled=True), Slot(4, 2), Slot(None, 3)))
    found = ClusterMap(9, "c", cold={POOL: ColdPool(Code(2, 1), (stripe,), {"new": 1})})
    golden = b'"cold":{"129":{"new":1,"code":"2+1","stripes":[[7,1,[4,2],[null,3]]]}}}'
    assert found.encoded.endswith(golden)
    assert ClusterMap.decode(found.encoded) == found


@pytest.mark.parametrize(
    "bad", [{"code": "0+1"}, {"code": 3}, {"stripes": [[1, 1, 2]]}, {"stripes": [[1, 1, 2, [3]]]}]
)
def test_a_malformed_cold_pool_is_refused(bad):
    raw = json.loads(Cluster(3).map.encoded)
    raw["cold"][str(POOL)] |= bad
    with pytest.raises(ProtocolError):
        ClusterMap.decode(json.dumps(raw).encode())


def test_a_pool_keeps_its_code_and_outlives_its_record():
    cluster = Cluster(4)
    for cluster.wanted in {POOL: Code(1, 2)}, {}:
        assert cluster.step() is None


def test_only_the_report_of_the_running_node_for_this_stripe_fills_a_slot():
    cluster = Cluster(4)
    dead = cluster.members[:1]
    cluster.step(dead, overdue=dead)
    new = cluster.members[0]
    good = Joined(new, new, POOL, 0, cluster.stripe.changed)
    for wrong in {"incarnation": 99}, {"pool": POOL + 1}, {"changed": 1}, {"pg": 1}:
        assert cluster.step(dead, [good._replace(**wrong)], overdue=dead) is None
    cluster.step(dead, [good], overdue=dead)
    assert cluster.stripe.slots[0] == Slot(new, is_filled=True)


def test_a_node_that_a_stripe_cannot_do_without_is_not_removed():
    cluster = Cluster(4)
    dead = cluster.members[:2]
    cluster.step(dead[:1])
    assert not removal_problem(cluster.map, dead[0])
    assert "empty it first" in removal_problem(cluster.map, dead[1])
    cluster.step(dead)
    assert "1 groups wait for it" in removal_problem(cluster.map, dead[0])
    cluster.step(dead, wishes={n: NodeWish(n, removed=True) for n in dead})
    assert cluster.map.nodes.keys() >= set(dead)


def test_a_sick_node_stays_while_a_stripe_needs_it():
    cluster = Cluster(4)
    sick, other, _ = cluster.members
    verdict = {sick: Sickness(sick, "slow")}
    cluster.step(sick=verdict)
    assert cluster.map.nodes[sick].state is NodeState.DOWN
    cluster.step([other], sick=verdict)
    assert cluster.map.nodes[sick].state is NodeState.ACTIVE


def test_a_flapping_node_is_let_in_when_a_stripe_needs_it():
    cluster = Cluster(4)
    flapping, other, _ = cluster.members
    for run in range(10, 16):
        cluster.alive[flapping] = replace(cluster.alive[flapping], incarnation=run)
        cluster.step()
    assert cluster.map.nodes[flapping].state is NodeState.DOWN
    cluster.step([other])
    assert cluster.map.nodes[flapping].state is NodeState.ACTIVE


def test_m_nodes_may_stop_and_no_more():
    cluster = Cluster(5, "2+2")
    first, second, third, _ = cluster.members
    assert not without(cluster.map, [first, second]).stopped
    after = without(cluster.map, [first, second, third])
    assert (after.stopped, after.may_change) == ({POOL: 1}, False)
    assert say_without(after).startswith("1 stripes of cold data cannot be read")
    assert without(cluster.map, [first, second], silent=[third]).may_change


def test_a_drain_counts_slots_and_needs_room_for_them():
    cluster = Cluster(4)
    leaving, other, _ = cluster.members
    assert not nowhere_to_go(cluster.map, [leaving])
    assert "2+1 needs 3 nodes" in nowhere_to_go(cluster.map, [leaving, other])
    cluster.step(wishes={leaving: NodeWish(leaving, draining=True)})
    assert holding(cluster.map, leaving) == (1, 0, 0, 0)
    assert holding(cluster.map, cluster.members[0]) == (0, 1, 0, 0)
