"""What a cluster survives without some nodes, and which data needs them."""

from sheepfs.admin.nodes.survival import LOSES_DATA, Risk, data_risks, pools_that_need
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.stripes import Code, ColdPool, Slot, Stripe

NODES = {n: Node(n, NodeState.ACTIVE, f"h{n}:1", n, f"h{n}", 1.0) for n in (1, 2, 3)}


def test_a_drained_copy_counts_and_a_dropped_one_does_not():
    found = ClusterMap(1, "c", NODES, {2: (PlacementGroup(1, (1, 2)),)})
    staying = {2: "h2", 3: "h3"}
    assert data_risks(found, staying, drained=[1]) == set()
    assert Risk(LOSES_DATA, "h2") in data_risks(found, staying)


def test_an_outdated_copy_is_needed_while_the_current_one_is_down():
    found = ClusterMap(1, "c", NODES, {2: (PlacementGroup(1, (1,), away=(2,)),)})
    assert pools_that_need(found, [2], running=[1, 3]) == set()
    assert pools_that_need(found, [2], running=[3]) == {2}
    assert pools_that_need(found, [3], running=[3]) == set()


def test_cold_data_needs_enough_shards():
    stripe = Stripe(1, tuple(Slot(n, is_filled=True) for n in NODES))
    found = ClusterMap(1, "c", NODES, cold={64: ColdPool(Code(2, 1), (stripe,))})
    assert pools_that_need(found, [1], running=NODES) == set()
    assert pools_that_need(found, [1], running=[1, 2]) == {64}
    assert {risk.host for risk in data_risks(found, {2: "h2", 3: "h3"})} == {"h2", "h3"}
