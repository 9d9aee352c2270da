"""Who leads, and whose word counts, when hosts have several drives."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.outliers import Observation
from storaged.leader.complaints import Complaints
from storaged.leader.liveness import Liveness
from unit.storaged.leader.test_leader import cluster_of, the_leader, until


def down(cluster):
    return {node for node, state in cluster.states().items() if state is NodeState.DOWN}


def on(cluster, zones):
    return [daemon for daemon in cluster.running.values() if daemon.zone in zones]


@pytest.mark.parametrize(("zones", "cut"), [("aaabc", "a"), ("aabbcde", "ab")])
async def test_hosts_with_most_drives_do_not_vote_out_most_hosts(autojump_clock, zones, cut):
    async with cluster_of(0, zones) as cluster:
        cluster.start(1)
        await until(cluster.leaders)
        for node in range(2, len(zones) + 1):
            cluster.start(node)
        await cluster.settle(len(zones))
        cluster.cut(*on(cluster, cut))
        assert await until(lambda: down(cluster) == {d.node for d in on(cluster, cut)}) < 6
        assert the_leader(cluster).zone not in cut


async def test_of_two_hosts_the_leaders_yields_at_once_and_stays_out(autojump_clock):
    async with cluster_of(6, "aaabbb") as cluster:
        for daemon in cluster.running.values():
            daemon.has_company = False
        yielding = on(cluster, the_leader(cluster).zone)
        cluster.cut(*yielding)
        assert await until(lambda: down(cluster) == {d.node for d in yielding}) < 6
        for daemon in yielding:
            daemon.has_company = True
        await the_leader(cluster).announcer.withdraw()
        await trio.sleep(6)
        assert the_leader(cluster) not in yielding


async def test_a_node_that_is_voted_out_does_not_stand_in_a_tie(autojump_clock):
    zones = enumerate("aabb", 1)
    nodes = {n: Node(n, NodeState.ACTIVE, f"h:{n}", n, zone, 1.0) for n, zone in zones}
    heard = {(1, 1): -60.0, (2, 2): -60.0, (4, 4): trio.current_time()}
    liveness = Liveness(
        *(3, None, lambda: heard, lambda: False, lambda: None),
        zone="b",
        served=lambda: ClusterMap(1, "c", nodes),
    )
    assert liveness.may_stand((1, 1))
    nodes[3] = replace(nodes[3], state=NodeState.DOWN)
    assert not liveness.may_stand((1, 1))


@pytest.mark.parametrize("lost", ["a", "b"])
async def test_one_of_two_hosts_goes_on_as_soon_as_the_others_leases_end(autojump_clock, lost):
    async with cluster_of(4, "aaab") as cluster:
        for daemon in cluster.running.values():
            daemon.has_company = False
        cluster.cut(*on(cluster, lost))
        for daemon in on(cluster, lost):
            daemon.scope.cancel()
        assert await until(lambda: down(cluster) == {d.node for d in on(cluster, lost)}) < 5.5


@pytest.mark.parametrize(
    ("zones", "is_confirmed"), [("abbc", False), ("abcc", True), ("aaa", True)]
)
async def test_only_another_host_confirms_that_the_leader_is_silent(zones, is_confirmed):
    nodes = {n: Node(n, NodeState.ACTIVE, "h:1", n, zone, 1.0) for n, zone in enumerate(zones, 1)}
    complaints = Complaints()
    complaints.take(Observation("node 3", 3, 1, 1, silent_s=4.0))
    assert complaints.is_silent_to_others((1, 1), 2, ClusterMap(1, "c", nodes)) is is_confirmed
