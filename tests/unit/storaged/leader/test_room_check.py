"""Sites whose drives hold data: the leader plans only the copies that have room."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from sheepfs.admin.nodes.decommission import data_objections
from sheepfs.api.analysis.placement import placement_advice
from sheepfs.core.clustermap import PlacementGroup
from sheepfs.core.records import NodeWish
from sheepfs.core.room import ALL_FULL, Room, Usage, is_mirrored
from sheepfs.core.stripes import Code
from unit.storaged.leader.test_absence import FIVE, OUT_AFTER_S, THREE, TIB, Site, filled

STOPS_AT = 0.9 + 1e-9


class FilledSite(Site):
    """A site with equal groups, whose fullest drive is `share` full at first."""

    group_bytes = 0

    def __init__(self, hosts, share, groups=32):
        super().__init__(hosts, groups=groups)
        self.group_bytes = int(share * min(self.size(n) / c for n, c in self.counts().items()))

    def size(self, node):
        return int(TIB * self.records[node].weight)

    def counts(self):
        return Counter(node for group in self.groups for node in group.members)

    def used(self, node):
        return self.counts()[node] * self.group_bytes / self.size(node)

    def unwritable(self):
        return [pg for pg in range(self.count) if not self.map.writable(3, pg)]

    def wish(self, nodes, **wish):
        self.wishes |= {node: NodeWish(node, **wish) for node in nodes}
        self.settle()

    def step(self, *, resync=True):
        if self.group_bytes:
            copies = Counter(node for _, node in self.copies())
            stored = {node: copies[node] * self.group_bytes for node in self.up}
            self.inputs["usage"] = {
                n: Usage(Room(self.size(n), self.size(n) - size), size)
                for n, size in stored.items()
            }
        return super().step(resync=resync)


@pytest.mark.parametrize("share", [0.5, 0.7, 0.8])
def test_every_group_takes_writes_after_drives_of_two_hosts_have_died(share):
    site = FilledSite(THREE, share)
    site.give_up([6])
    site.give_up([4])
    assert not site.unwritable()
    assert share > 0.5 or max(map(site.used, site.up)) <= ALL_FULL


def test_removing_a_dead_drive_does_not_fill_its_neighbour_and_its_replacement_is_filled():
    site = FilledSite(THREE, 0.7)
    site.give_up([6])
    site.wish([6], removed=True)
    assert site.used(5) <= ALL_FULL
    assert "no suitable drive has room" in placement_advice(site.map)[-1]
    new = site.add("c")
    site.settle()
    assert site.hosts_of_groups() == {"abc"}
    assert site.used(new) == site.used(5)


def test_a_drain_on_another_host_closes_no_gap_that_has_no_room():
    site = FilledSite({"a": (1, 1, 2), "b": (1, 1), "c": (1, 1)}, 0.7)
    site.give_up([7])
    site.wish([1], draining=True)
    assert site.used(1) == 0
    assert site.used(6) <= ALL_FULL
    assert site.hosts_of_groups() == {"ab", "abc"}


def test_a_drain_that_does_not_fit_stops_and_keeps_all_copies():
    site = FilledSite(THREE, 0.7)
    site.wish([6], draining=True)
    assert 0.7 < site.used(5) <= ALL_FULL
    assert site.hosts_of_groups() == {"abc"}


@pytest.mark.parametrize("share", [0.7, 0.82])
@pytest.mark.parametrize("restarted", [1, 5, 6])
def test_a_drain_that_has_stopped_keeps_all_copies_through_a_restart(share, restarted):
    site = FilledSite(THREE, share)
    site.wish([6], draining=True)
    site.up.remove(restarted)
    site.settle(3)
    site.start([restarted])
    assert site.hosts_of_groups() == {"abc"}
    assert site.used(5) <= max(share, ALL_FULL)


def test_copies_that_cannot_be_spread_stay_while_another_host_restarts():
    site = FilledSite({"a": (1, 1), "b": (1,), "c": (1,)}, 0.5)
    doubled = (PlacementGroup(site.map.epoch, (1, 2, 3)),) * 16
    spread = (PlacementGroup(site.map.epoch, (1, 3, 4)),) * 16
    site.map = replace(site.map, pools={3: doubled + spread})
    site.records[4] = replace(site.records[4], weight=0.32)
    site.settle()
    site.up.remove(3)
    site.settle(3)
    site.start([3])
    assert site.hosts_of_groups() == {"aab", "abc"}


@pytest.mark.parametrize("silent", [{5}, {1, 2, 3, 4, 5, 6}])
def test_a_drain_that_has_stopped_does_not_go_on_while_usage_is_unknown(silent):
    site = FilledSite(THREE, 0.7)
    site.wish([6], draining=True)
    site.inputs["usage"] = {n: each for n, each in site.inputs["usage"].items() if n not in silent}
    Site.step(site, resync=False)
    assert site.used(5) <= (ALL_FULL if len(silent) > 1 else STOPS_AT)


def test_shards_do_not_hide_the_copies_that_a_drive_is_still_getting():
    site = Site(THREE, groups=64, cold_wanted={128: Code(2, 1)})

    def held():
        slots = (slot for stripe in site.map.cold[128].stripes for slot in stripe.slots)
        return Counter([*(n for g in site.groups for n in g.sync), *(s.holder for s in slots)])

    size = int(0.75 * TIB / max(held().values()))
    site.inputs["usage"] = {
        n: Usage(Room(TIB, TIB - held()[n] * size), held()[n] * size) for n in range(1, 6)
    }
    site.give_up([6], resync=False)
    joining = sum(5 in group.joining for group in site.groups)
    assert 0 < joining * size / TIB <= ALL_FULL - 0.75 + 1e-9


def test_a_small_host_takes_only_what_fits_of_a_large_one():
    site = FilledSite(dict.fromkeys("abc", (1, 1, 1, 1)) | {"d": (1,)}, 0.7, groups=128)
    site.give_up(site.drives("c"))
    assert 0.7 < site.used(13) <= ALL_FULL


def test_a_new_host_is_filled_as_its_drives_arrive():
    site = FilledSite(THREE, 0.7)
    site.give_up([5, 6])
    first = site.add("d")
    site.settle()
    assert 0.7 <= site.used(first) <= ALL_FULL
    site.add("d")
    site.settle()
    assert site.hosts_of_groups() == {"abd"}


@pytest.mark.parametrize(("hosts", "share"), [(THREE, 0.88), (dict.fromkeys("abc", (1,)), 0.97)])
def test_a_replacement_gets_as_full_as_the_drive_was(hosts, share):
    site = FilledSite(hosts, share)
    site.give_up([1])
    site.wish([1], removed=True)
    site.add("a")
    site.settle()
    assert site.hosts_of_groups() == {"abc"}


def test_a_copy_without_room_goes_to_another_host():
    site = Site(FIVE, groups=64)
    usage = dict.fromkeys(site.up, Usage(filled(0.3), int(0.3 * TIB)))
    site.inputs["usage"] = usage | {1: Usage(filled(0.89), int(0.3 * TIB))}
    before = site.copies()
    site.give_up([9, 10])
    assert all(len(group.sync) == 3 for group in site.groups)
    assert not any(node == 1 for _, node in site.copies() - before)


def test_a_node_whose_rebuild_has_stalled_hands_its_unfinished_groups_on():
    site = Site(FIVE, groups=64)
    site.give_up([9, 10], resync=False)
    assert any(1 in group.joining for group in site.groups)
    usage = dict.fromkeys(site.up, Usage(filled(0.4), int(0.4 * TIB)))
    site.inputs["usage"] = usage | {1: Usage(filled(0.9), int(0.9 * TIB))}
    site.inputs["relief"] = {1: {"share": 0.5}}
    site.settle(resync=False)
    assert not any(1 in group.joining for group in site.groups)
    assert all(len(group.members) >= 3 for group in site.groups)


def test_only_a_drive_as_large_as_the_others_may_fill_up_like_them():
    site = Site({"a": (2,), "b": (2,), "c": (1, 1)})
    site.give_up([4], resync=False)
    pg = next(pg for pg, group in enumerate(site.groups) if group.joining)
    assert not is_mirrored(site.map, 3, pg, 3)
    large = site.add("c", 2)
    site.step(resync=False)
    assert is_mirrored(site.map, 3, pg, large)


def test_a_draining_member_does_not_count_as_a_small_one():
    site = FilledSite({"a": (4,), "b": (4,), "c": (1, 4)}, 0.7)
    site.give_up([1])
    site.wish([2], draining=True)
    assert site.used(3) <= ALL_FULL


@pytest.mark.parametrize(
    ("hosts", "percent", "is_refused"), [(THREE, 40, False), (THREE, 60, True), (FIVE, 60, False)]
)
def test_a_drive_may_leave_only_if_the_hosts_that_can_take_its_data_have_room(
    hosts, percent, is_refused
):
    site = Site(hosts)
    status = {"total": 100 << 30, "free": (100 - percent) << 30, "used": percent << 30}
    found = " ".join(data_objections([6], site.map, dict.fromkeys(site.up, status)))
    assert ("would fill the other drives of c" in found) if is_refused else not found


class CheckedSite(FilledSite):
    def step(self, *, resync=True):
        before = self.groups if self.group_bytes else ()
        has_changed = super().step(resync=resync)
        for old, new in zip(before, self.groups, strict=False):
            named = {*old.members, *old.away, *old.former}
            added = set(new.members) - named
            lacks = 2 - len(named.intersection(new.members))
            assert sum(self.used(n) > STOPS_AT for n in added) <= max(0, lacks), (old, new)
        return has_changed


def disturb(site, draw):
    """Let one thing happen to a site."""
    hosts = sorted({record.zone for record in site.records.values()})
    node, host = draw.choice(sorted(site.up)), draw.choice(hosts)
    down = sorted(site.map.nodes.keys() - site.up - site.wishes.keys())
    event = draw.choice(["drive", "host", "return", "drain", "replace", "remove", "restart"])
    if event in ("drive", "host"):
        dying = [node] if event == "drive" else [n for n in site.drives(host) if n in site.up]
        if all(set(group.sync) - set(dying) for group in site.groups):
            site.give_up(dying)
    elif event == "return":
        site.start([n for n in down if site.records[n].zone == host] or down)
    elif event == "restart":
        before = [len({site.records[n].zone for n in group.sync}) for group in site.groups]
        site.up.remove(node)
        site.settle(3)
        site.start([node])
        assert all(len(group.sync) >= had for group, had in zip(site.groups, before, strict=True))
    elif event == "drain":
        site.wish([node], draining=True)
    elif down:
        site.wish(down[:1], removed=True)
        if event == "replace":
            site.add(site.records[down[0]].zone, site.records[down[0]].weight)
    site.settle(OUT_AFTER_S)


def check_random_site(seed):
    draw = random.Random(seed)
    names = "abcde"[: draw.randint(3, 5)]
    hosts = {name: draw.choices((1, 2, 4), k=draw.randint(1, 4)) for name in names}
    site = CheckedSite(hosts, draw.choice((0.3, 0.5, 0.7, 0.7)))
    for _ in range(6):
        disturb(site, draw)
        able = {site.records[n].zone for n in site.up - site.wishes.keys()}
        for pg in site.unwritable():
            assert able <= {site.records[n].zone for n in site.groups[pg].sync}
    site.wishes = {node: wish for node, wish in site.wishes.items() if wish.removed}
    site.start(sorted(site.records.keys() - site.up - site.wishes.keys()))
    for host, weights in hosts.items():
        if lacking := sum(weights) - sum(
            site.size(n) // TIB for n in site.up & {*site.drives(host)}
        ):
            site.add(host, lacking)
    site.settle(OUT_AFTER_S)
    assert all(len(set(zones)) == len(zones) == 3 for zones in site.hosts_of_groups())
    assert max(map(site.used, site.up)) <= STOPS_AT


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(19), 99])
def test_a_random_site_takes_writes_overfills_no_drive_and_is_spread_again(seed):
    check_random_site(seed)
