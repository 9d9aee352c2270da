"""Who watches whom."""

from collections import Counter
from dataclasses import replace

import pytest

from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.features import SCALE
from sheepfs.core.heartbeat import PEERS, of_client, of_node, witnesses


def cluster(count, zone=lambda n: n % 3, down=()):
    states = dict.fromkeys(down, NodeState.DOWN)
    nodes = {
        n: Node(n, states.get(n, NodeState.ACTIVE), f"n{n}:1", n, str(zone(n)), 1.0)
        for n in range(1, count + 1)
    }
    return ClusterMap(1, "c", nodes, requires=frozenset([SCALE]))


def test_in_a_small_cluster_all_watch_all():
    small = cluster(PEERS + 1, down=[2])
    assert of_node(small, 1) == list(small.nodes)[1:]
    assert of_client(small, "a") == witnesses(small, "a") == list(small.nodes)


@pytest.mark.parametrize("zone", [lambda n: n % 3, lambda n: n // 40, lambda n: n == 7, str])
def test_every_node_is_watched_by_several_and_by_few(zone):
    large = cluster(300, zone, down=range(100, 200))
    up = large.nodes.keys() - range(100, 200)
    watchers = Counter(peer for node in up for peer in of_node(large, node))
    assert watchers.keys() == up
    assert watchers.total() == PEERS * len(up)
    assert PEERS // 2 <= min(watchers.values()) <= max(watchers.values()) <= 2 * PEERS


@pytest.mark.parametrize("zone", [lambda n: n % 3, lambda n: (n - 1) // 100])
def test_peers_are_of_all_zones(zone):
    large = cluster(300, zone)
    assert all(len(set(map(zone, of_node(large, node)))) == 3 for node in large.nodes)


def test_a_join_changes_the_peers_of_few():
    before, after = cluster(300), cluster(301)
    assert sum(of_node(before, n) != of_node(after, n) for n in before.nodes) <= 2 * PEERS


def test_a_client_replaces_a_witness_that_is_down_but_the_substitute_is_none():
    first, *others = witnesses(cluster(100), "a")
    degraded = cluster(100, down=[first])
    assert witnesses(degraded, "a") == [first, *others]
    *kept, substitute = of_client(degraded, "a")
    assert kept == others
    assert substitute != first


def test_a_client_pings_all_while_older_programs_may_ask_any_node():
    assert len(of_client(replace(cluster(100), requires=frozenset()), "a")) == 100
