"""A cluster that grows: when pools split, and what decisions and epochs that takes."""

from collections import Counter
from dataclasses import replace

import pytest
import trio.testing

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.features import SCALE
from sheepfs.core.group_counts import GroupsRecord, due_splits
from sheepfs.core.racks import RackRecord
from sheepfs.core.records import AliveRecord, NodeWish
from sheepfs.core.stripes import Code
from storaged.leader import planner
from storaged.leader.decider import Decider
from storaged.leader.observation import EtcdState
from storaged.leader.promotions import LONGEST_S, _expected
from storaged.leader.view import Inputs


class Cluster:
    """A leader's decisions, with every plan made between them."""

    def __init__(self):
        self.map = ClusterMap(0, "c", requires=frozenset({SCALE}))
        self.decider = Decider(lambda: None)
        self.alive, self.pools, self.more, self.now = {}, (3,), {}, 0.0

    def start(self, *nodes, weight=1.0):
        for n in nodes:
            self.alive[n] = AliveRecord(n, self.map.epoch + 1, f"h{n}:1", f"h{n}", weight)

    def step(self, *reports):
        self.now += 0.25
        self.decider.promotions.add(reports, self.now)
        inputs = Inputs(dict(self.alive), set(), self.pools, 32, (), self.now, **self.more)
        if decision := self.decider.decide(EtcdState(self.map), inputs, self.now):
            self.decider.done(decision, self.now)
            self.map = decision.following or self.map
        return decision

    async def settle(self, *nodes, **more):
        self.start(*nodes)
        self.more |= more
        for _ in range(100):
            if not self.step(*_expected(self.map)):
                return
            await trio.testing.wait_all_tasks_blocked()
        raise AssertionError("the leader does not come to rest")

    def loads(self, copies=3):
        return Counter(n for group in self.map.pools[copies] for n in group.sync)


@pytest.fixture
async def cluster(nursery, monkeypatch):
    monkeypatch.setattr(planner, "AT_ONCE", 0)
    made = Cluster()
    nursery.start_soon(made.decider.planner.run)
    await made.settle(0, 1, 2)
    return made


async def test_from_3_to_60_nodes_of_mixed_sizes_in_three_racks(cluster):
    cluster.start(57, 58, 59, weight=0.25)
    await cluster.settle(*range(3, 57), racks={n: RackRecord(n, f"r{n % 3}") for n in range(60)})
    assert len(cluster.map.pools[3]) == 1024
    shares = {n: 3072 * record.weight / 57.75 for n, record in cluster.alive.items()}
    assert cluster.loads() == pytest.approx(shares, rel=0.1)
    assert all({n % 3 for n in group.sync} == {0, 1, 2} for group in cluster.map.pools[3])
    assert cluster.map.epoch < 25
    assert ClusterMap.decode(cluster.map.encoded) == cluster.map


async def test_a_small_cluster_splits_only_when_asked(cluster):
    await cluster.settle(*range(3, 10))
    assert len(cluster.map.pools[3]) == 32
    await cluster.settle(groups=GroupsRecord(auto=False, at_least={"3": "50"}))
    assert len(cluster.map.pools[3]) == 64


async def test_an_upgrade_or_a_replaced_disk_splits_nothing_but_a_new_node_does(cluster):
    await cluster.settle(*range(3, 11), groups=GroupsRecord(auto=False))
    cluster.map = replace(cluster.map, has_grown=False)
    cluster.alive[20] = replace(cluster.alive.pop(4), id=20)
    await cluster.settle(5, groups=GroupsRecord(), wishes={4: NodeWish(4, removed=True)})
    assert len(cluster.map.pools[3]) == 32
    await cluster.settle(21)
    assert len(cluster.map.pools[3]) == 128
    cluster.pools, epoch = (2, 3), cluster.map.epoch
    await cluster.settle()
    assert (len(cluster.map.pools[2]), cluster.map.epoch) == (256, epoch + 1)
    nodes = cluster.map.nodes | {0: replace(cluster.map.nodes[0], weight=1e-6)}
    assert due_splits(replace(cluster.map, nodes=nodes), GroupsRecord()) == {2: 1024, 3: 512}


@pytest.mark.parametrize("weight", [0.01, 1000])
async def test_a_weight_that_is_set_for_a_while_splits_nothing(cluster, weight):
    await cluster.settle(*range(3, 11))
    await cluster.settle(wishes={4: NodeWish(4, weight=weight)})
    del cluster.alive[4]
    await cluster.settle(wishes={})
    await cluster.settle(4)
    cluster.alive[4] = replace(cluster.alive[4], weight=weight, is_weight_set=True)
    await cluster.settle()
    assert cluster.map.nodes[4].weight == weight
    await cluster.settle(4)
    assert len(cluster.map.pools[3]) == 128


async def test_the_nodes_of_a_cold_pool_count(cluster):
    wishes = {n: NodeWish(n, device_class="hdd") for n in range(3, 15)}
    classes = {"hot": "ssd", "129": "hdd"}
    await cluster.settle(*wishes, wishes=wishes, classes=classes)
    assert len(cluster.map.pools[3]) == 32
    await cluster.settle(cold_wanted={129: Code(4, 2)})
    held = Counter(n for stripe in cluster.map.cold[129].stripes for n in stripe.nodes)
    assert held == dict.fromkeys(wishes, 32)


async def test_a_death_touches_only_its_groups_and_then_costs_nothing(cluster):
    await cluster.settle(*range(3, 8))
    before, plans = cluster.map, cluster.decider.planner.made
    del cluster.alive[4]
    await cluster.settle()
    for old, new in zip(before.pools[3], cluster.map.pools[3], strict=True):
        assert (new is old) == (4 not in old.sync)
    assert [n for n, node in before.nodes.items() if cluster.map.nodes[n] is not node] == [4]
    assert cluster.decider.planner.made == plans
    assert not cluster.step()
    await cluster.settle(overdue=[4])
    assert cluster.loads().total() == 96


async def test_a_vote_out_waits_for_no_plan(cluster):
    cluster.start(3)
    del cluster.alive[0]
    cluster.step()
    assert {(*sorted(g.members), g.away) for g in cluster.map.pools[3]} == {(1, 2, (0,))}


async def test_a_returning_node_costs_two_epochs(cluster):
    epoch = cluster.map.epoch
    cluster.start(0)
    cluster.step()
    reports = sorted(_expected(cluster.map))
    for pair in zip(reports[::2], reports[1::2], strict=True):
        cluster.step(*pair)
    assert (cluster.map.epoch, cluster.loads()[0]) == (epoch + 2, 32)


async def test_a_report_waits_only_a_while_and_not_at_all_if_writes_do(cluster):
    cluster.start(0)
    cluster.step()
    cluster.step(min(_expected(cluster.map)))
    assert cluster.loads()[0] == 0
    cluster.now += LONGEST_S
    cluster.step()
    cluster.step(min(_expected(cluster.map)))
    assert cluster.loads()[0] == 1
    del cluster.alive[1]
    cluster.step()
    assert cluster.loads()[0] == 2
    cluster.step(min(_expected(cluster.map)))
    assert cluster.loads()[0] == 3


async def test_constant_joins_do_not_hold_up_a_rebuild(cluster):
    await cluster.settle(3, 4, groups=GroupsRecord(auto=False))
    del cluster.alive[4]
    cluster.more["overdue"] = [4]
    for node in range(5, 13):
        cluster.start(node)
        cluster.step(*_expected(cluster.map))
        await trio.testing.wait_all_tasks_blocked()
    assert all(len(group.sync) >= 3 for group in cluster.map.pools[3])
    await cluster.settle()
    assert cluster.loads() == dict.fromkeys(cluster.alive, 8)
