"""Hosts with several drives: what the leader does while one is absent, and when it returns."""

from dataclasses import replace

import pytest

from sheepfs.api.analysis.placement import placement_advice
from sheepfs.api.analysis.zones import zone_reasons
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.pools import make_pool
from sheepfs.core.records import AliveRecord, NodeWish
from sheepfs.core.room import Room, Usage, rebuild_headroom
from sheepfs.core.stripes import Code
from storaged.leader.decision import Joined, decide
from storaged.leader.downtime import Downtimes
from storaged.leader.relief import full_nodes
from storaged.space.leftovers import is_whole

OUT_AFTER_S = 600.0
TIB = 1 << 40
THREE = {"a": (1, 1), "b": (1, 1), "c": (1, 1)}
UNEQUAL = {"a": (4,), "b": (1, 3), "c": (1, 1, 2)}
FIVE = dict.fromkeys("abcde", (1, 1))


class Site:
    """A leader's decisions about hosts, each given as the weights of its drives."""

    def __init__(self, hosts, pool=3, groups=32, **inputs):
        self.pool, self.count, self.inputs = pool, groups, inputs
        self.records, self.up, self.wishes = {}, set(), {}
        self.map, self.now, self.downtimes = ClusterMap(0, "c" * 32), 0.0, Downtimes()
        self.joined = set()
        """(group, node) of every copy that was begun."""
        for host, weights in hosts.items():
            for weight in weights:
                self.add(host, weight)
        self.settle()

    @property
    def groups(self):
        return self.map.pools[self.pool]

    def add(self, host, weight=1):
        node = len(self.records) + 1
        self.records[node] = AliveRecord(node, node, f"{host}:{node}", host, float(weight))
        self.up.add(node)
        return node

    def drives(self, host):
        return [node for node, record in self.records.items() if record.zone == host]

    def copies(self):
        return {(pg, node) for pg, group in enumerate(self.groups) for node in group.sync}

    def hosts_of_groups(self):
        return {"".join(sorted(self.records[n].zone for n in g.members)) for g in self.groups}

    def step(self, *, resync=True):
        """Decide once; return whether the map changed."""
        self.downtimes.look(self.map.nodes, self.now)
        left = self.downtimes.left_s(OUT_AFTER_S, self.wishes, self.now)
        joins = [
            (pool, pg, group.changed, node)
            for pool, groups in self.map.pools.items()
            for pg, group in enumerate(groups)
            for node in group.joining
        ]
        joins += [
            (pool, pg, stripe.changed, slot.node)
            for pool, cold in self.map.cold.items()
            for pg, stripe in enumerate(cold.stripes)
            for slot in stripe.slots
            if slot.node and not slot.is_filled
        ]
        self.joined |= {(pg, node) for _, pg, _, node in joins}
        following = decide(
            self.map, {n: self.records[n] for n in self.up}, set(), {self.pool}, self.count,
            [Joined(node, node, *join) for *join, node in joins if resync], self.now,
            [node for node, left_s in left.items() if not left_s], self.wishes, **self.inputs,
        )  # fmt: skip
        self.map = following or self.map
        return following is not None

    def settle(self, wait_s=0.0, *, resync=True):
        self.now += wait_s
        assert any(not self.step(resync=resync) for _ in range(200)), "the leader never rests"

    def give_up(self, nodes, *, resync=True):
        """Stop some nodes, seconds apart, and let the wait for each of them end."""
        for node in nodes:
            self.up.remove(node)
            self.settle(3)
        self.settle(OUT_AFTER_S - 3 * len(nodes))
        for _ in nodes:
            self.settle(3, resync=resync)

    def start(self, nodes):
        for node in nodes:
            self.up.add(node)
            self.settle(10)


@pytest.mark.parametrize(
    ("hosts", "pool", "left"),
    [
        (THREE, 3, "ab"),
        (UNEQUAL, 3, "ab"),
        ({"a": (2, 1), "c": (1, 2)}, 2, "a"),
        (THREE, make_pool(3, "ssd"), "ab"),
    ],
    ids=["three hosts", "unequal drives", "two hosts", "a class"],
)
def test_an_absent_host_keeps_its_place_and_each_drive_gets_its_own_groups_back(hosts, pool, left):
    site = Site(hosts, pool, classes={"hot": "ssd"}) if pool < 8 else of_a_class(hosts, pool)
    before = site.copies()
    site.give_up(site.drives("c"))
    assert site.hosts_of_groups() == {left}
    assert all(not g.away and is_whole(site.map, pool, g) for g in site.groups)
    assert "not rebuilt, because every other host has its copy" in placement_advice(site.map)[-1]
    site.start(site.drives("c"))
    assert site.copies() == before
    assert site.joined <= before
    assert not any(group.former for group in site.groups)


def of_a_class(hosts, pool):
    site = Site(hosts)
    site.records = {n: replace(r, features="disk-classes") for n, r in site.records.items()}
    site.pool = pool
    site.settle()
    return site


def test_a_new_leader_gives_a_returning_host_its_own_groups():
    site = Site(UNEQUAL)
    before = site.copies()
    site.give_up(site.drives("c"))
    site.map, site.downtimes = ClusterMap.decode(site.map.encoded), Downtimes()
    site.settle()
    site.settle(OUT_AFTER_S)
    site.start(site.drives("c")[::-1])
    assert site.copies() == before >= site.joined


def test_a_drive_that_does_not_return_with_its_host_is_rebuilt_after_a_new_wait():
    site = Site(THREE)
    site.give_up([5, 6])
    site.start([5])
    assert {group.away for group in site.groups} == {(), (6,)}
    site.settle(OUT_AFTER_S)
    assert all(5 in group.sync for group in site.groups)


@pytest.mark.parametrize("is_rebuilt", [False, True], ids=["during the rebuild", "after it"])
def test_one_of_five_hosts_is_rebuilt_on_the_others_and_gets_its_own_groups_back(is_rebuilt):
    site = Site(FIVE, groups=128)
    before, drives = site.copies(), site.drives("e")
    site.give_up(drives, resync=is_rebuilt)
    assert all(len(set(hosts)) >= 3 for hosts in site.hosts_of_groups())
    site.up.update(drives)
    site.step(resync=False)
    site.joined.clear()
    site.settle()
    own = {copy for copy in before if copy[1] in drives}
    assert len(site.joined - own) <= len(own) // 10
    assert len(own & site.copies()) >= 0.9 * len(own)
    assert not any(group.former for group in site.groups)


def test_a_host_keeps_its_shards_on_the_drives_that_have_them():
    site = Site(dict.fromkeys("abc", (1, 1, 1)), cold_wanted={16: Code(4, 2)})
    before = [stripe.slots for stripe in site.map.cold[16].stripes]
    site.give_up(site.drives("c"))
    site.start(site.drives("c"))
    assert [stripe.slots for stripe in site.map.cold[16].stripes] == before


def test_an_absent_host_keeps_its_place_in_stripes():
    site = Site(dict.fromkeys("abcd", (1, 1)), cold_wanted={16: Code(2, 2)})
    before = [stripe.slots for stripe in site.map.cold[16].stripes]
    site.give_up(site.drives("d"))
    for stripe in site.map.cold[16].stripes:
        assert sorted(site.records[s.node].zone for s in stripe.slots if s.node) == ["a", "b", "c"]
    site.start(site.drives("d"))
    assert [stripe.slots for stripe in site.map.cold[16].stripes] == before


def test_a_pool_that_is_made_while_a_host_is_down_leaves_it_a_place():
    site = Site(THREE, pool=2)
    site.up -= {5, 6}
    site.settle()
    site.pool = 3
    site.step()
    assert site.hosts_of_groups() == {"ab"}


def test_drives_are_added_and_drained_while_a_host_is_absent():
    site = Site(THREE)
    site.give_up([5, 6])
    new = site.add("a")
    site.wishes[1] = NodeWish(1, draining=True)
    site.settle()
    assert {node for _, node in site.copies()} == {2, 3, 4, new}
    assert site.hosts_of_groups() == {"ab"}


@pytest.mark.parametrize("wish", [{"removed": True}, {"draining": True}], ids=str)
def test_a_host_that_an_operator_takes_away_loses_its_place(wish):
    site = Site(THREE)
    site.give_up([5, 6])
    site.wishes = {node: NodeWish(node, **wish) for node in (5, 6)}
    site.settle()
    assert site.hosts_of_groups() == {"aab", "abb"}
    assert not any(group.former for group in site.groups)
    assert "add a node in another zone" in zone_reasons(site.map)[0]


def test_a_new_host_takes_the_place_of_an_absent_one():
    site = Site(THREE)
    site.give_up([5, 6])
    site.add("d")
    site.settle()
    assert site.hosts_of_groups() == {"abd"}


def doubled(*, resync):
    """Return a site as earlier releases left it, with host c's copies rebuilt on the others."""
    site = Site(THREE)
    site.give_up([5, 6])
    gone = {node: site.map.nodes[node] for node in (5, 6)}
    site.wishes = {node: NodeWish(node, removed=True) for node in gone}
    site.settle(resync=resync)
    groups = tuple(replace(group, former=()) for group in site.groups)
    site.map = replace(site.map, nodes=site.map.nodes | gone, pools={3: groups})
    site.wishes = {}
    assert site.hosts_of_groups() - {"aabb"} == {"aab", "abb"}
    return site


def test_copies_that_share_a_host_are_spread_and_health_says_so_until_the_last_is():
    site = doubled(resync=True)
    site.up |= {5, 6}
    site.step()
    while any(len({site.records[n].zone for n in g.sync}) < 3 for g in site.groups):
        assert "they are being spread" in zone_reasons(site.map)[0]
        assert site.step()
    assert not zone_reasons(site.map)


def test_a_second_copy_on_a_host_that_found_no_room_does_not_delay_the_spread():
    site = doubled(resync=False)
    site.up |= {5, 6}
    site.step(resync=False)
    assert all({5, 6} & set(group.joining) for group in site.groups)


def test_copies_that_share_a_host_give_their_room_back_while_the_third_is_still_absent():
    site = doubled(resync=True)
    site.settle()
    site.settle(OUT_AFTER_S)
    assert site.hosts_of_groups() == {"ab"}


def filled(share):
    return Room(TIB, int(TIB * (1 - share)))


def storing(share, other_files=0.0):
    return dict.fromkeys(range(1, 7), Usage(filled(share + other_files), int(share * TIB)))


@pytest.mark.parametrize(
    ("usage", "fits"),
    [(storing(0.4), True), (storing(0.5), False), (storing(0.1, 0.6), True), ({}, False)],
    ids=["fits", "too full", "a shared file system", "not known yet"],
)
def test_a_dead_drive_is_rebuilt_on_its_own_host_only_if_it_fits(usage, fits):
    site = Site(THREE, usage=usage)
    site.give_up([6])
    assert site.hosts_of_groups() == ({"abc"} if fits else {"ab", "abc"})
    site.add("a")
    site.settle(resync=False)
    site.inputs["usage"] = storing(0.88) | {site.add("c"): Usage(filled(0), 0)}
    site.settle()
    assert site.hosts_of_groups() == {"abc"}


def test_second_copies_do_not_fill_two_hosts_until_a_removed_one_is_replaced():
    site = Site(THREE, usage=storing(0.8))
    site.give_up([5, 6])
    site.wishes = {node: NodeWish(node, removed=True) for node in (5, 6)}
    site.settle()
    assert site.hosts_of_groups() == {"ab"}
    site.add("d", 2)
    site.settle()
    assert site.hosts_of_groups() == {"abd"}


def test_a_drive_that_stands_in_for_a_dead_one_steps_back_when_it_is_full():
    site = Site(THREE)
    rooms = dict.fromkeys((1, 2, 3, 4), filled(0.84)) | {5: filled(0.999)}
    assert not full_nodes(site.map, rooms, {})
    site.give_up([6])
    assert full_nodes(site.map, rooms, {}) == {5: True}


def test_a_rebuild_leaves_a_tenth_of_a_large_drive():
    assert rebuild_headroom(10 * TIB) == TIB
