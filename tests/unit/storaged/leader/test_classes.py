"""Device classes in placement, in the leader's decision, and in what is concluded from the map."""

import json
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sheepfs.admin.health.checks.released import class_advice, class_reasons
from sheepfs.admin.nodes.class_changes import changed, cold_problem
from sheepfs.admin.nodes.node_groups import nowhere_to_go
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.device_classes import candidates, hot_shortfall, with_stand_ins
from sheepfs.core.features import CLASSES, FEATURES
from sheepfs.core.placement import Candidate, place
from sheepfs.core.records import AliveRecord, NodeWish
from sheepfs.core.room import Room, can_relieve, hot_rooms, writable
from sheepfs.core.stripe_layouts import shortfall
from sheepfs.core.stripes import Code
from storaged.leader.decision import Joined, as_in_map, decide
from storaged.leader.relief import Relief

PGS = 16
POOL = 129
SSD = {"hot": "ssd"}


class Cluster:
    """Nodes 1, 2, … with a letter for each one's zone: the SSDs, then the larger hard disks."""

    def __init__(self, ssds, hdds, **how):
        self.alive = {
            n: AliveRecord(n, n, f"h{n}:1", zone, weight, name, FEATURES)
            for n, (zone, weight, name) in enumerate(
                [*((z, 1.0, "ssd") for z in ssds), *((z, 9.0, "hdd") for z in hdds)], 1
            )
        }
        self.map = ClusterMap(0, "c" * 32)
        self.fewest = 3
        """The fewest good copies that a group has had."""
        self.settle(**how)

    def settle(self, down=(), pools=(3,), **how):
        alive = {n: record for n, record in self.alive.items() if n not in down}
        for _ in range(200):
            found = decide(self.map, alive, set(), pools, PGS, [*self._reports()], 1e3, **how)
            if found is None:
                return
            self.map = ClusterMap.decode(found.encoded)
            self.fewest = min(self.fewest, *(len(group.sync) for group in found.pools[3]))
        raise AssertionError("the leader does not come to rest")

    def _reports(self):
        for pool, groups in self.map.pools.items():
            for pg, group in enumerate(groups):
                yield from (Joined(n, n, pool, pg, group.changed) for n in group.joining)
        for pool, cold in self.map.cold.items():
            for pg, stripe in enumerate(cold.stripes):
                yield from (Joined(n, n, pool, pg, stripe.changed) for n in stripe.nodes)

    @property
    def copies(self):
        return Counter(n for group in self.map.pools[3] for n in group.members)

    @property
    def shard_holders(self):
        return {n for stripe in self.map.cold[POOL].stripes for n in stripe.nodes}


@settings(max_examples=150, deadline=None)
@given(
    st.lists(st.tuples(st.sampled_from("abcde"), st.sampled_from((0, 1, 7, 9000)), st.booleans())),
    st.integers(1, 5),
)
def test_a_class_costs_no_copy_and_no_zone_and_moves_nothing_twice(kinds, copies):
    nodes = {n: Candidate(zone, weight) for n, (zone, weight, _) in enumerate(kinds)}
    chosen = with_stand_ins(nodes, {n for n, kind in enumerate(kinds) if kind[2]}, copies)

    def spread(row):
        zones = Counter(nodes[n].zone for n in row)
        return len(row), len(zones), max(zones.values(), default=0)

    rows = place(chosen, copies, PGS)
    assert set(map(spread, rows)) == set(map(spread, place(nodes, copies, PGS)))
    assert [*map(set, place(chosen, copies, PGS, rows))] == [*map(set, rows)]


def test_without_a_rule_classes_change_no_placement():
    mixed = Cluster("abc", "abc")
    plain = {n: replace(r, device_class="", features="") for n, r in mixed.alive.items()}
    found = decide(ClusterMap(0, "c" * 32), plain, set(), (3,), PGS, [], 1e3)
    assert found.pools == mixed.map.pools
    assert b"classes" not in found.encoded
    assert "classes" not in json.loads(mixed.map.encoded)


def test_data_moves_to_the_hot_class_with_all_its_copies_and_spreads_again():
    cluster = Cluster("abcd", "abc")
    cluster.settle(classes=SSD)
    assert cluster.copies == dict.fromkeys((1, 2, 3, 4), 12)
    cluster.settle(classes={})
    assert cluster.map.hot_class == "ssd", "a record that cannot be read changes nothing"
    cluster.settle(classes={"hot": ""})
    assert {5, 6, 7} <= cluster.copies.keys()
    assert cluster.fewest == 3


def test_another_class_stands_in_only_for_a_node_that_is_given_up():
    cluster = Cluster("abc", "abcd", classes=SSD)
    cluster.settle(down=[3])
    assert cluster.copies.keys() == {1, 2}
    assert not class_advice(cluster.map)
    cluster.settle(down=[3], overdue=[3])
    assert cluster.copies == {1: PGS, 2: PGS, 6: PGS // 2, 7: PGS // 2}
    assert "needs 1 more ssd node (too few take data in zone c, d)" in class_advice(cluster.map)[0]
    cluster.settle()
    assert cluster.copies.keys() == {1, 2, 3}


def test_a_new_pool_gets_all_its_copies_while_the_class_is_down():
    cluster = Cluster("abc", "abc", classes=SSD)
    cluster.settle(down=[2, 3], pools=(2, 3))
    assert all(len(group.sync) == 2 for group in cluster.map.pools[2])
    cluster.settle()
    assert {n for group in cluster.map.pools[2] for n in group.members} == {1, 2, 3}


@pytest.mark.parametrize(
    ("ssds", "hdds", "missing"),
    [
        ("abc", "d", ""),
        ("aaa", "a", ""),
        ("aab", "b", ""),
        ("aa", "a", "1 more ssd node (too few take data in zone a)"),
        ("aaa", "bc", "2 more ssd nodes, in 2 more zones (too few take data in zone b, c)"),
    ],
)
def test_a_class_must_spread_copies_as_widely_as_all_nodes_can(ssds, hdds, missing):
    assert hot_shortfall(Cluster(ssds, hdds).map, "ssd", 3).partition("needs ")[2] == missing


def test_a_wish_overrides_the_daemon_even_while_it_is_down():
    cluster = Cluster("abcd", "a", classes=SSD)
    cluster.settle(down=[4], wishes={4: NodeWish(4, device_class="hdd")})
    assert cluster.map.nodes[4].device_class == "hdd"
    assert cluster.copies == dict.fromkeys((1, 2, 3), PGS)
    cluster.settle()
    assert cluster.map.nodes[4].device_class == "ssd"


def test_an_outage_of_etcd_forgets_no_class():
    found = Cluster("abc", "abc", classes=SSD).map
    assert decide(found, as_in_map(found), set(), (3,), PGS, [], 1e3) is None


def test_features_hold_only_for_the_run_that_announced_them():
    found = Cluster("abc", "", classes=SSD).map
    assert found.nodes[1].supports(CLASSES)
    assert not class_reasons(found)
    (reason,) = class_reasons(changed(found, [1], incarnation=99))
    assert "node 1 runs a version without device classes" in reason


def test_a_cold_pool_stays_on_its_own_class():
    rules = {**SSD, str(POOL): "hdd"}
    cluster = Cluster("abcd", "abc", classes=rules, cold_wanted={POOL: Code(2, 1)})
    assert cluster.shard_holders == candidates(cluster.map, "hdd").keys() == {5, 6, 7}
    assert shortfall(Code(2, 2), candidates(cluster.map, "hdd"))
    assert "nowhere to go on hdd nodes" in nowhere_to_go(cluster.map, [5])
    assert "too few hdd" in cold_problem(cluster.map, changed(cluster.map, [5], device_class="ssd"))
    cluster.settle(down=[5], overdue=[5])
    assert cluster.shard_holders == {5, 6, 7}
    cluster.settle(classes={str(POOL): "ssd"})
    assert cluster.shard_holders == {1, 2, 3, 4}


def test_room_on_the_other_class_neither_counts_nor_relieves():
    found = Cluster("abcd", "abc", classes=SSD).map
    rooms = {n: Room(100, 10) if n < 5 else Room(900, 900) for n in found.nodes}
    rooms[1] = Room(100, 0)
    assert hot_rooms(found, rooms).keys() == {1, 2, 3, 4}
    assert writable(found, 2, rooms) == 15
    assert not can_relieve(found, 1, rooms)
    assert not Relief().look(found, rooms, 0.0)


def test_full_disks_of_the_other_class_prevent_no_relief():
    found = Cluster("abcd", "abc", classes=SSD).map
    rooms = {n: Room(100, 60) if n < 5 else Room(900, 50) for n in found.nodes}
    rooms[1] = Room(100, 0)
    assert can_relieve(found, 1, rooms)
    assert Relief().look(found, rooms, 0.0) == {1: {"share": pytest.approx(0.55), "is_full": True}}
