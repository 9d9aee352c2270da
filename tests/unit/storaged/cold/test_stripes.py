"""Stripes: slots keep their place, and the map never claims a shard that is not there."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from sheepfs.core.placement import Candidate
from sheepfs.core.stripe_layouts import tolerance
from sheepfs.core.stripe_placement import (
    MOVES_PER_NODE,
    Filled,
    NodeStatus,
    is_readable,
    is_writable,
    needed_nodes,
    next_stripes,
)
from sheepfs.core.stripes import Code, Slot, Stripe

CODE = Code(2, 2)


def cluster(zones: str, *, down=(), draining=(), given_up=()) -> dict[int, NodeStatus]:
    """Return nodes 1, 2, ... with one letter each as their zone."""
    return {
        n: NodeStatus(zone, float(n not in draining), n not in down)
        for n, zone in enumerate(zones, 1)
        if n not in given_up
    }


def stripe(*slots: int | tuple[int | None, int | None], changed: int = 1) -> Stripe:
    """Return a stripe: a number is a filled slot, a pair (node, former) one that is not."""
    row = [Slot(s, is_filled=True) if isinstance(s, int) else Slot(*s) for s in slots]
    return Stripe(changed, tuple(row))


def after(current: Stripe, nodes, *reports: Filled, code: Code = CODE) -> Stripe:
    return next_stripes([current], code, nodes, reports, 9)[0]


def without(nodes, *stopped):
    return {n: node._replace(is_up=False) if n in stopped else node for n, node in nodes.items()}


@pytest.mark.parametrize("change", [{"weight": 0.0}, {"is_full": True}])
def test_a_slot_leaves_a_node_that_cannot_fill_it(change):
    nodes = cluster("abcdef", given_up=[4])
    nodes[5] = nodes[5]._replace(**change)
    assert after(stripe(1, 2, 3, (5, 4)), nodes) == stripe(1, 2, 3, (6, 4), changed=9)


def test_a_full_node_keeps_its_filled_slot_and_gets_no_other():
    nodes = cluster("abcde", draining=[1])
    for full in 2, 5:
        nodes[full] = nodes[full]._replace(is_full=True)
    assert after(stripe(1, 2, 3, 4), nodes) == stripe(1, 2, 3, 4)


def test_a_new_stripe_gets_all_its_nodes_at_once_or_none():
    new = Stripe.new(CODE)
    assert after(new, cluster("aaab")) == new
    assert is_readable(new, CODE, {})
    assert not is_writable(new, CODE, cluster("aaab"))
    assert is_writable(after(new, cluster("aabb")), CODE, cluster("aabb"))


def test_data_shards_are_spread_over_all_nodes():
    code = Code(1, 2)
    stripes = next_stripes([Stripe.new(code)] * 90, code, cluster("abc"), (), 1)
    first = Counter(one.slots[0].node for one in stripes)
    assert all(first[node] >= 20 for node in (1, 2, 3))


@pytest.mark.parametrize("draining", [(), [2]])
def test_a_node_that_is_down_keeps_its_slot(draining):
    nodes = cluster("abcde", down=[2], draining=draining)
    assert after(stripe(4, 2, 3, 1), nodes) == stripe(4, 2, 3, 1)
    assert not is_writable(stripe(4, 2, 3, 1), CODE, nodes)


def test_lost_slots_are_rebuilt_in_place_and_filled_one_by_one():
    nodes = cluster("abcdef", given_up=[2, 4])
    begun = after(stripe(4, 3, 2, 1), nodes)
    first, second = begun.slots[0].node, begun.slots[2].node
    assert begun == stripe((first, 4), 3, (second, 2), 1, changed=9)
    assert after(begun, nodes, Filled(first, 0, 9)) == stripe(first, 3, (second, 2), 1, changed=9)


@pytest.mark.parametrize(
    ("report", "down"),
    [(Filled(5, 0, 2), ()), (Filled(5, 1, 3), ()), (Filled(4, 0, 3), ()), (Filled(5, 0, 3), [5])],
    ids=["stale", "other stripe", "former node", "down"],
)
def test_a_report_that_does_not_fit_is_ignored(report, down):
    moving = stripe(1, 2, 3, (5, 4), changed=3)
    assert after(moving, cluster("abcde", down=down), report) == moving


def test_a_slot_without_a_legal_node_is_empty_until_its_holder_returns():
    empty = after(stripe(1, 2, 3, 4), cluster("aabba", given_up=[3]))
    assert empty == stripe(1, 2, (None, 3), 4, changed=9)
    assert after(empty, cluster("aabba")) == stripe(1, 2, 3, 4, changed=9)


def test_a_holder_that_returns_to_a_full_zone_is_read_but_gets_no_slot():
    current, nodes = stripe(1, 2, (None, 3), 4), cluster("aaab")
    assert after(current, nodes) == current
    assert is_readable(current, CODE, without(nodes, 1, 2))


def test_a_rebuild_does_not_wait_for_a_node_that_is_down():
    for down, up in ((5, 6), (6, 5)):
        nodes = cluster("abcdef", given_up=[4], down=[down])
        assert after(stripe(1, 2, 3, 4), nodes).slots[3] == Slot(up, 4)


@pytest.mark.parametrize("change", [{"weight": 0.0}, {"weight": 0.0, "is_full": True}])
def test_a_drained_node_is_needed_until_its_slot_is_filled(change):
    nodes = cluster("abcde")
    nodes[2] = nodes[2]._replace(**change)
    moving = after(stripe(1, 2, 3, 4), nodes)
    assert moving == stripe(1, (5, 2), 3, 4, changed=9)
    assert not is_writable(moving, CODE, nodes)
    assert needed_nodes(moving, CODE, nodes) == {1, 2, 3, 4, 5}
    assert needed_nodes(after(moving, nodes, Filled(5, 0, 9)), CODE, nodes) == {1, 3, 4, 5}


def test_a_draining_node_without_a_legal_successor_keeps_its_slot():
    assert after(stripe(1, 2, 3, 4), cluster("aabba", draining=[3])) == stripe(1, 2, 3, 4)


def test_a_move_whose_new_node_is_given_up_is_undone():
    nodes = cluster("abcde", given_up=[5])
    assert after(stripe(1, (5, 2), 3, 4), nodes, Filled(5, 0, 1)) == stripe(1, 2, 3, 4, changed=9)


def test_a_move_whose_former_node_is_given_up_continues_as_a_rebuild():
    moving, nodes = stripe(1, (5, 2), 3, 4), cluster("abcde", given_up=[2])
    assert after(moving, nodes) == moving
    assert needed_nodes(moving, CODE, nodes) == {1, 3, 4, 5}


@pytest.mark.parametrize(("zones", "code"), [("abcde", CODE), ("abcdeb", Code(3, 1))])
def test_a_former_node_and_its_zone_get_another_slot_only_after_the_move(zones, code):
    nodes = cluster(zones, given_up=[4])
    waiting = after(stripe(1, (5, 2), 3, 4), nodes, code=code)
    assert waiting == stripe(1, (5, 2), 3, (None, 4), changed=9)
    slot = after(waiting, nodes, Filled(5, 0, 9), code=code).slots[3]
    assert slot in (Slot(2, 4), Slot(6, 4))


def test_a_move_waits_for_a_rebuild():
    nodes = cluster("aabcde", given_up=[4])
    rebuilding = after(stripe(1, 2, 3, 4), nodes)
    assert [slot.is_filled for slot in rebuilding.slots] == [True, True, True, False]
    moving = after(rebuilding, nodes, Filled(rebuilding.slots[3].node, 0, 9))
    assert {slot.node for slot in moving.slots} >= {3, 5, 6}


def test_a_stripe_with_too_few_holders_waits_for_them():
    nodes = cluster("abcdefg", given_up=[1, 2, 3])
    lost = after(stripe((5, 1), 2, 3, 4), nodes)
    assert lost == stripe((None, 1), (None, 2), (None, 3), 4, changed=9)
    assert needed_nodes(lost, CODE, nodes) == {1, 2, 3, 4}
    back = after(lost, cluster("abcdefg", given_up=[1, 3]))
    assert back.slots[1] == Slot(2, is_filled=True)
    assert all(slot.node for slot in back.slots)


def test_a_stripe_that_a_change_of_zone_made_illegal_takes_no_packs_and_moves():
    nodes = cluster("aaabb")
    assert not is_writable(stripe(1, 2, 3, 4), CODE, nodes)
    assert 5 in {slot.node for slot in after(stripe(1, 2, 3, 4), nodes).slots}


def test_only_holders_that_are_up_count_for_reading():
    moving, nodes = stripe(1, (5, 2), 3, 4), cluster("abcde", down=[4])
    assert is_readable(moving, CODE, without(nodes, 1, 5))
    assert not is_readable(moving, CODE, without(nodes, 1, 2))


class World:
    """A pool, and the shards that its nodes really have; checks every decision against them."""

    def __init__(self, code: Code, nodes: dict[int, NodeStatus], pg_count: int) -> None:
        self.code, self.nodes = code, nodes
        self.stripes = (Stripe.new(code),) * pg_count
        self.epoch = self.moved = 0
        self.packs = [0] * pg_count
        self.disks: list[dict[tuple[int, int], int]] = [{} for _ in range(pg_count)]
        """For each stripe: (slot, node) -> of how many packs it has that shard."""
        self.reports: list[Filled] = []

    def decide(self) -> bool:
        before = self.stripes
        self.stripes = next_stripes(before, self.code, self.nodes, self.reports, self.epoch + 1)
        self.epoch += self.stripes != before
        for pg, (old, new) in enumerate(zip(before, self.stripes, strict=True)):
            self.check(pg, new)
            if old.changed and old != new:
                self.check_change(old, new)
        return self.stripes != before

    def check(self, pg: int, new: Stripe) -> None:
        assert len(new.slots) == self.code.shards
        named = [n for slot in new.slots for n in (slot.node, slot.former) if n]
        assert len(named) == len(set(named))
        assert max(self.spread(slot.node for slot in new.slots), default=0) <= self.code.parity
        for index, slot in enumerate(new.slots):
            assert self.disks[pg].get((index, slot.holder), 0) == self.packs[pg]

    def check_change(self, old: Stripe, new: Stripe) -> None:
        given = [i for i, slot in enumerate(new.slots) if slot.node != old.slots[i].node]
        assert new.changed == (self.epoch if given else old.changed)
        holders = [slot.holder for slot in new.slots]
        for slot in [new.slots[i] for i in given if new.slots[i].node != holders[i]]:
            if slot.node is None:
                continue
            self.moved += 1
            assert self.is_up(slot.node)
            assert self.nodes[slot.node].takes_shards
            zone = self.nodes[slot.node].zone
            others = [n for n in holders if n in self.nodes and n != slot.former]
            assert sum(self.nodes[n].zone == zone for n in others) < self.code.parity
            is_whole = all(other.is_filled for other in new.slots if other is not slot)
            if is_whole and self.is_up(slot.former) and self.nodes[slot.former].weight:
                assert self.spread(s.node for s in new.slots) <= self.spread(holders)

    def spread(self, members) -> list[int]:
        zones = Counter(self.nodes[n].zone for n in members if n in self.nodes)
        return sorted(zones.values(), reverse=True)

    def is_up(self, node: int | None) -> bool:
        return node in self.nodes and self.nodes[node].is_up

    def work(self, pg: int) -> None:
        """Let the nodes of a stripe delete strays, write a pack, and fill their slots."""
        current, packs = self.stripes[pg], self.packs[pg]
        slots = current.slots
        disk = self.disks[pg] = {
            (index, node): count
            for (index, node), count in self.disks[pg].items()
            if node in (slots[index].node, slots[index].former) or not self.is_up(node)
        }
        if is_writable(current, self.code, self.nodes):
            self.packs[pg] += 1
            for index, slot in enumerate(slots):
                disk[index, slot.node] = disk.get((index, slot.node), 0) + 1
            return
        there = {i for (i, node), count in disk.items() if count == packs and self.is_up(node)}
        if packs and is_readable(current, self.code, self.nodes):
            assert len(there) >= self.code.data
        for index, slot in enumerate(slots):
            if slot.is_filled or not self.is_up(slot.node):
                continue
            if index in there or len(there) >= self.code.data or not packs:
                disk[index, slot.node] = packs
            elif any(s.holder in self.nodes and not self.is_up(s.holder) for s in slots):
                continue
            # With nobody left to wait for, a pack that cannot be decoded does not block the slot.
            self.reports.append(Filled(slot.node, pg, current.changed))

    def settle(self) -> None:
        for _ in range(100):
            has_changed = self.decide()
            self.reports.clear()
            for pg in range(len(self.stripes)):
                self.work(pg)
            if not has_changed and not self.reports:
                return
        pytest.fail("the stripes never come to rest")


def disturb(world: World, given_up: dict[int, NodeStatus], rng: random.Random) -> None:
    nodes = world.nodes
    event = rng.choice(["add", "add", "drain", "down", "up", "give up", "give up", "return"])
    if event == "add" or not nodes:
        nodes[len(nodes) + len(given_up) + 1] = NodeStatus(rng.choice("abcde"), rng.randint(1, 3))
        return
    node = rng.choice(sorted(nodes))
    if event == "drain":
        nodes[node] = nodes[node]._replace(weight=float(not nodes[node].weight))
    elif event == "down":
        nodes[node] = nodes[node]._replace(is_up=False)
    elif event == "up":
        nodes.update({n: status._replace(is_up=True) for n, status in nodes.items()})
    elif event == "give up":
        given_up[node] = nodes.pop(node)
    elif given_up:
        node = rng.choice(sorted(given_up))
        nodes[node] = given_up.pop(node)


def random_history(seed: int) -> None:
    rng = random.Random(seed)
    code = rng.choice([Code(1, 2), Code(2, 1), Code(2, 2), Code(4, 2), Code(3, 3)])
    world = World(code, cluster("abcabcd"[: code.shards + rng.randrange(2)]), 4)
    given_up: dict[int, NodeStatus] = {}
    for _ in range(25):
        for _ in range(rng.randrange(3)):
            disturb(world, given_up, rng)
        world.decide()
        # Reports stay for a while, so that stale ones arrive too.
        del world.reports[:-8]
        for pg in rng.sample(range(4), 2):
            world.work(pg)
    world.settle()
    world.nodes = {n: s._replace(is_up=True) for n, s in (world.nodes | given_up).items()}
    world.settle()
    staying = {n: Candidate(s.zone, s.weight) for n, s in world.nodes.items() if s.weight}
    promised = tolerance(code, staying)
    for one in world.stripes:
        members = [slot.node for slot in one.slots]
        assert is_readable(one, code, world.nodes)
        if promised:
            assert staying.keys() >= set(members)
            assert is_writable(one, code, world.nodes)
            assert sum(world.spread(members)[: promised.zones]) <= code.parity


@pytest.mark.parametrize("seed", range(40))
def test_no_history_loses_a_shard_or_keeps_moving(seed):
    random_history(seed)


@pytest.mark.parametrize("zones", ["abcdefgh", "aabbccdd", "aaabbbccc"])
@pytest.mark.parametrize("event", ["add", "drain", "give up"])
def test_hardly_more_slots_move_than_have_to(zones, event):
    world = World(Code(4, 2), cluster(zones), 32)
    world.settle()
    before = Counter(slot.node for one in world.stripes for slot in one.slots)
    world.nodes = {
        "add": cluster(zones + "z"),
        "drain": cluster(zones, draining=[1]),
        "give up": cluster(zones, given_up=[1]),
    }[event]
    world.decide()
    begun = [slot for one in world.stripes for slot in one.slots if not slot.is_filled]
    assert len(begun) == (before[1] if event == "give up" else MOVES_PER_NODE)
    world.settle()
    load = Counter(slot.node for one in world.stripes for slot in one.slots)
    assert (1 in load) == (event == "add")
    assert world.moved <= 1.1 * (load - before).total()
    for zone in {world.nodes[n].zone for n in load}:
        loads = [count for n, count in load.items() if world.nodes[n].zone == zone]
        assert max(loads) - min(loads) <= 1


def test_a_pool_that_lacks_a_zone_is_still_balanced_within_the_others():
    world = World(CODE, cluster("aabb"), 6)
    world.settle()
    world.nodes = cluster("aabba", given_up=[4])
    world.settle()
    load = Counter(slot.node for one in world.stripes for slot in one.slots)
    assert load == {1: 4, 2: 4, 5: 4, 3: 6, None: 6}
