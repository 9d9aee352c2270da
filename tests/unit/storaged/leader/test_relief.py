"""A node that is nearly full gives groups away by itself, and nothing moves back and forth."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from sheepfs.core.clustermap import ClusterMap, NodeState, PlacementGroup
from sheepfs.core.records import AliveRecord
from sheepfs.core.room import NEARLY_FULL, Room, writable
from storaged.leader.decision import Joined, decide
from storaged.leader.relief import SETTLED_S, Relief

EMPTY = ClusterMap(0, "c" * 32)
PGS = 64
DISK = 1_000_000


class Disks:
    """Equal disks; groups of one pool that take unequally much; the leader's decisions."""

    def __init__(self, count: int, copies: int = 3) -> None:
        self.alive = {n: AliveRecord(n, n, f"h{n}:1", f"z{n}", 100.0) for n in range(1, count + 1)}
        self.copies = copies
        self.now = 0.0
        self.relief = Relief()
        self.sizes = dict.fromkeys(range(PGS), 0)
        self.map = EMPTY
        self.highest: dict[int, float] = {}
        """Node -> how full it was at most while groups moved."""
        self.rest()

    def rooms(self) -> dict[int, Room]:
        used = dict.fromkeys(self.alive, 0)
        for pg, group in enumerate(self.map.pools.get(self.copies, ())):
            for node in group.members:
                used[node] += self.sizes[pg]
        return {n: Room(DISK, DISK - size) for n, size in used.items()}

    def used(self) -> dict[int, float]:
        return {n: room.used for n, room in self.rooms().items()}

    def step(self) -> int:
        """Let the leader decide once, 5 s after the last time; return how many copies are made."""
        joined = [
            Joined(n, n, self.copies, pg, group.changed)
            for pg, group in enumerate(self.map.pools.get(self.copies, ()))
            for n in group.joining
            if not self.map.nodes[n].is_full
        ]
        relief = self.relief.look(self.map, self.rooms(), self.now)
        following = decide(
            self.map, self.alive, set(), {self.copies}, PGS, joined, 0.0, relief=relief
        )
        self.now += 5
        if following is None:
            return 0
        self.map = following
        return sum(len(group.joining) for group in following.pools[self.copies])

    def rest(self) -> int:
        """Go on until nothing has changed for a while; return how many copies were made."""
        made = 0
        calm_since = began = self.now
        self.highest = self.used()
        while self.now < calm_since + 300:
            before = self.map
            made += self.step()
            if self.map is not before:
                calm_since = self.now
                self.highest = {n: max(u, self.highest[n]) for n, u in self.used().items()}
            assert self.now < began + 5000, "it does not come to rest"
        return made

    def fill(self, node: int, used: float, others: float) -> None:
        """Have a node's groups take more than all others', until it is so full."""
        groups = self.map.pools[self.copies]
        mine = [pg for pg in range(PGS) if node in groups[pg].members]
        rest = [pg for pg in range(PGS) if pg not in mine]
        self.sizes = dict.fromkeys(rest, int(others * DISK / len(mine)))
        self.sizes |= dict.fromkeys(mine, int(used * DISK / len(mine)))


@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.parametrize("used", [0.86, 0.95, 0.999])
def test_a_node_that_is_nearly_full_gives_groups_away_and_they_stay_there(
    copies: int, used: float
) -> None:
    disks = Disks(6, copies)
    disks.fill(3, used, 0.3)
    assert max(disks.used().values()) == pytest.approx(used, abs=0.01)
    made = disks.rest()
    assert 0 < made < PGS
    assert max(disks.used().values()) < NEARLY_FULL
    assert all(high < NEARLY_FULL for n, high in disks.highest.items() if n != 3)
    # A new leader, too, leaves it there.
    disks.relief = Relief()
    assert disks.rest() == 0
    assert ClusterMap.decode(disks.map.encoded) == disks.map
    assert writable(disks.map, copies, disks.rooms()) > 0


def test_writes_go_on_without_a_node_that_is_full_until_it_has_room() -> None:
    disks = Disks(6)
    disks.fill(3, 0.995, 0.3)
    without: list[ClusterMap] = []
    for _ in range(1000):
        before = disks.map
        disks.step()
        if disks.map.nodes[3].is_full:
            without.append(disks.map)
            assert not any(3 in group.sync for group in disks.map.pools[3])
            assert all(disks.map.writable(3, pg) for pg in range(PGS))
        for old, new in zip(before.pools[3], disks.map.pools[3], strict=True):
            if 3 in old.sync and 3 in new.joining:
                assert new.changed == disks.map.epoch, "it joins anew, and knows nothing any more"
    assert without
    assert not disks.map.nodes[3].is_full
    assert all(len(group.sync) == 3 and not group.joining for group in disks.map.pools[3])
    assert any(3 in group.sync for group in disks.map.pools[3])
    assert max(disks.used().values()) < NEARLY_FULL


def test_when_all_are_full_or_nobody_else_can_take_a_group_nothing_moves() -> None:
    full = Disks(6)
    full.sizes = dict.fromkeys(range(PGS), int(DISK * 0.9 * 6 / 3 / PGS))
    full.fill(2, 0.97, 0.85)
    assert full.rest() == 0
    three = Disks(3)
    three.fill(1, 0.9, 0.9)
    epoch = three.map.epoch
    assert three.rest() == 0
    assert three.map.epoch == epoch


def test_a_node_that_has_room_again_gets_its_share_back() -> None:
    disks = Disks(6, 2)
    disks.fill(3, 0.95, 0.3)
    disks.rest()
    assert disks.map.nodes[3].share < 1
    before = len([g for g in disks.map.pools[2] if 3 in g.members])
    rng = random.Random(1)
    disks.sizes = {
        pg: 0 if 3 in group.members else rng.randrange(DISK // 40, DISK // 30)
        for pg, group in enumerate(disks.map.pools[2])
    }
    disks.rest()
    assert disks.map.nodes[3].share == 1
    assert len([g for g in disks.map.pools[2] if 3 in g.members]) > before


def test_the_fullest_node_tells_how_much_can_be_written() -> None:
    disks = Disks(4, 2)
    groups = (PlacementGroup(1, (1, 2)), PlacementGroup(1, (3, 4)))
    two = ClusterMap(1, "", disks.map.nodes, {2: groups})
    rooms = {n: Room(1000, 500) for n in range(1, 5)}
    assert writable(two, 2, rooms) == 1000
    assert writable(two, 2, {**rooms, 4: Room(1000, 10)}) == 20
    assert writable(two, 3, rooms) == 2000 // 3
    assert all(node.state is NodeState.ACTIVE for node in two.nodes.values())


@pytest.mark.parametrize("total_mib", [64, 204, 1000, 4000, 100_000, 8_000_000])
def test_a_node_that_stays_full_goes_on_giving_groups_away(total_mib: int) -> None:
    """Otherwise it would wait for ever, for room that nobody makes."""
    cluster_map, total = Disks(6).map, total_mib << 20
    full = replace(cluster_map.nodes[3], is_full=True, share=0.8)
    cluster_map = replace(cluster_map, nodes={**cluster_map.nodes, 3: full})
    for permille in range(700, 1001):
        rooms = dict.fromkeys(cluster_map.nodes, Room(total, total // 2))
        rooms[3] = Room(total, total * (1000 - permille) // 1000)
        relief = Relief()
        relief.look(cluster_map, {}, 0.0)
        change = relief.look(cluster_map, rooms, SETTLED_S).get(3, {})
        assert change.get("is_full") is False or change.get("share", 1) < full.share, permille
