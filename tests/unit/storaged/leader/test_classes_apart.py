"""Decisions about a node count only the drives that could take its data."""

from types import SimpleNamespace

from sheepfs.admin.nodes.class_changes import changed, leaving_problem
from sheepfs.admin.nodes.decommission import data_objections
from sheepfs.admin.nodes.disk_classes import _takes_writes
from sheepfs.admin.nodes.node_groups import nowhere_to_go
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.pools import make_pool
from storaged.leader.ejection import ejected
from storaged.leader.readmission import _needed

ON_SSD, ON_HDD = make_pool(3, "ssd"), make_pool(3, "hdd")


def cluster_with(members):
    """Return a map with one group in each pool. Nodes 1 to 4 are SSDs, and 5 is a hard disk."""
    nodes = {n: Node(n, NodeState.ACTIVE, f"h{n}:1", 1, f"h{n}", 1.0) for n in range(1, 6)}
    pools = {pool: (PlacementGroup(1, sync),) for pool, sync in members.items()}
    return changed(ClusterMap(1, "c", nodes, pools), [5], device_class="hdd")


def test_a_draining_drive_does_not_count_for_the_next_drain():
    found = cluster_with({ON_SSD: (1, 2, 3)})
    assert not nowhere_to_go(found, [1])
    assert "too small" in leaving_problem(changed(found, [4], state=NodeState.DRAINING), [1])


def test_a_drain_does_not_wait_for_a_dead_drive():
    found = changed(cluster_with({ON_SSD: (1, 2, 3)}), [4], state=NodeState.DOWN)
    for state in (NodeState.ACTIVE, NodeState.DRAINING):
        assert "on ssd have nowhere to go" in nowhere_to_go(changed(found, [1], state=state), [1])
    assert not nowhere_to_go(found, [5])


def test_the_last_hard_disk_may_leave_if_no_disk_has_chosen_its_class():
    found = cluster_with({ON_SSD: (1, 2, 3), 3: (1, 2, 5)})
    statuses = {n: {"total": 100 << 30, "free": 90 << 30, "used": 10 << 30} for n in found.nodes}
    assert not list(data_objections([5], found, statuses))
    assert not list(data_objections([1, 5], found, statuses))
    statuses[1]["used"] = 260 << 30
    assert "would fill" in " ".join(data_objections([1], found, statuses))


def test_a_drive_without_weight_lets_no_disk_move_to_its_class():
    found = changed(cluster_with({ON_SSD: (1, 2, 3)}), [4], device_class="hdd")
    assert _takes_writes(found, ON_HDD)
    assert not _takes_writes(changed(found, [4], weight=0), ON_HDD)


def test_a_stopped_class_keeps_no_sick_drive_of_the_other_in():
    found = cluster_with({ON_SSD: (1, 2, 3), ON_HDD: (5,)})
    live = dict.fromkeys(found.nodes, SimpleNamespace(incarnation=1))
    assert ejected(current=found, live=live, sick={1: live[1], 5: live[5]}) == {1}


def test_a_stopped_class_calls_back_only_its_own_drives():
    found = cluster_with({ON_HDD: (5,)})
    assert 4 not in _needed(found, [4], [1, 2, 3, 5])
    assert 4 in _needed(changed(found, [4], device_class="hdd"), [4], [1, 2, 3, 5])
