"""Stories about nodes that run, but are slow or out of one mount's reach."""

from __future__ import annotations

from dataclasses import replace
from itertools import cycle
from types import SimpleNamespace

import pytest
import trio

from e2e.soak import always_or_in_soak, gate_cases, in_soak, slow
from sheepfs.core.clustermap import NodeState
from sheepfs.core.outliers import SILENT_S
from sheepfs.core.records import Patience
from sheepfs.core.wire import Op
from sheepfs.net.link import connect_node
from sheepfs.net.observer import SUSPECTED_S, Observer
from sheepfs.net.sampling import Sample
from sheepfs.runtime.callbacks import read_bytes
from sim.drive_queue import Batch, Rate
from sim.health import health_of
from sim.machine import HOST
from sim.promises import PROMISES
from sim.sick_nodes import FAULTS, OBJECTS, change_setting, heal, links_of, pick, until, with_vm
from sim.stories import MIB, change, cut_off, tell
from sim.world import SimNode, down
from storaged.leader.ejection import PROBATION_S
from storaged.net.server import Server
from storaged.replica.diskwork import DiskWork

pytestmark = slow

LONGEST_WAIT_S = 6.0


LAYOUTS = [("leader", 3), ("follower", 3), ("follower", 5)]


@gate_cases("slow disk-leader-3", "small packets from the mount-follower-3")
@pytest.mark.parametrize(
    ("fault", "role", "nodes"),
    [
        pytest.param(fault, *layout, marks=() if layout == chosen else in_soak)
        for fault, chosen in zip(FAULTS, cycle(LAYOUTS))
        for layout in LAYOUTS
    ],
)
def test_a_sick_node_is_out_until_it_is_well(fault, role, nodes):
    async def story(world, vm):
        name = pick(world, role)
        FAULTS[fault](world, name)
        await until(lambda: vm.sick, 20)
        await trio.sleep(2 * PROBATION_S)
        assert world.state_of(name) is NodeState.DOWN
        assert world.leader().name != name
        assert await vm.is_fast()
        heal(world)
        await until(world.is_whole, PROBATION_S + 20)
        assert await vm.is_fast()
        assert vm.verdicts == [{name}, set()]
        assert max(vm.times) < LONGEST_WAIT_S

    with_vm(story, nodes)


@gate_cases("slow_s-0.3-0-leader", "loss-0.25-0-follower")
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize(
    ("table", "value", "moment"),
    [("slow_s", 0.3, 0), *(("loss", 0.25, moment) for moment in range(20))],
)
def test_a_very_bad_link_is_out_before_a_flush_of_many_round_trips_is_late(
    table, value, moment, role
):
    async def story(world, vm):
        # Which packets are lost depends on when the fault begins.
        await trio.sleep(moment * 0.137)
        name, before = pick(world, role), world.map()
        getattr(world.network, table).update(dict.fromkeys(links_of(world, name), value))
        await until(lambda: world.map().epoch != before.epoch, LONGEST_WAIT_S)
        assert {n.name for n in world.nodes if world.state_of(n.name) is NodeState.DOWN} == {name}
        # Three lost pings in a row vote it out before any verdict.
        assert vm.sick == {name} or (table == "loss" and not vm.sick)
        await until(lambda: world.leader() and world.leader().name != name, 1)
        assert await vm.is_fast()
        heal(world)

    with_vm(story)


@pytest.mark.parametrize(("job_s", "role"), [(0.3, "follower"), (1.3, "leader")])
def test_a_slow_disk_is_out_before_a_flush_of_many_jobs_is_late(job_s, role):
    async def story(world, vm):
        name = pick(world, role)
        world.threads._rng = SimpleNamespace(expovariate=lambda rate: 1 / rate, random=lambda: 1)
        world.threads.delay_s[name] = job_s
        await until(lambda: vm.sick == {name}, PROMISES["slow_disk"].io.seconds)
        assert world.state_of(name) is NodeState.DOWN
        heal(world)

    with_vm(story)


@in_soak
@pytest.mark.parametrize("fault", ["delay", "loss", "slow jobs", "slow drive"])
def test_reads_on_all_hard_disks_hide_no_sick_node(fault):
    async def keep_reading(queue):
        while True:
            queue.submit(Batch(True, [1 / 150]))
            await trio.sleep(1 / 40)

    async def story(world, vm):
        async with trio.open_nursery() as nursery:
            for node in world.nodes:
                node.queue.rate = Rate(150, 150e6)
                nursery.start_soon(keep_reading, node.queue)
            await trio.sleep(5)
            name = pick(world, "follower")
            if fault == "delay":
                world.network.slow_s.update(dict.fromkeys(links_of(world, name), 0.04))
            elif fault == "loss":
                world.network.loss.update(dict.fromkeys(links_of(world, name), 0.03))
            elif fault == "slow jobs":
                world.threads.delay_s[name] = 0.3
            else:
                world.threads.queues[name].rate = Rate(10, 150e6)
            await until(lambda: vm.sick == {name}, 120)
            heal(world)
            for node in world.nodes:
                node.queue.rate = None
            nursery.cancel_scope.cancel()

    with_vm(story)


def test_one_long_sync_of_a_busy_disk_takes_no_node_out(monkeypatch):
    monkeypatch.setattr(DiskWork, "look", lambda *_: 0)  # The device's counters show progress.

    async def story(world, vm):
        epoch = world.map().epoch
        with world.threads.hanging(pick(world, "follower")):
            await trio.sleep(10)
        await trio.sleep(6)
        assert world.map().epoch == epoch

    with_vm(story)


def test_a_suspicion_that_has_ended_leaves_no_samples_for_the_next():
    async def story(world, cluster):
        world.network.latency_s, world.network.far = 0.0002, (1.0,)
        world.network._factors.clear()
        reports = []
        observer = Observer(cluster.router, "second", on_observation=reports.append)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(observer.run)
            # Probing ends on the tick on which the next probes begin, in either order.
            for _ in range(5):
                await trio.sleep(2)
                observer.suspect(1)
                await trio.sleep(SUSPECTED_S)
            nursery.cancel_scope.cancel()
        assert max(max(each.probes.upper_s, each.probes.peers_s) for each in reports) < 0.05

    tell(story, as_it_is=True)


def test_a_cancelled_request_does_not_make_its_node_look_slow():
    async def story(world, cluster):
        async with connect_node("n1:7000", world.map().cluster, network=HOST.get()) as link:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(link.call, Op.PING)
                while not link.pending:
                    await trio.lowlevel.checkpoint()
                sample = Sample(link)
                nursery.cancel_scope.cancel()
            await trio.sleep(0.5)
            assert sample.end() == 0

    tell(story)


async def back_off(world, vm, node):
    network, link = world.network, vm.cluster.router.link(node)
    repeats_s = network.repeats_s

    def lose_five_times(source, target, size):
        if (source, target) != ("vm", world.map().nodes[node].address.partition(":")[0]):
            return 0.0
        network.repeats_s = repeats_s
        return 6.2

    network.repeats_s = lose_five_times
    await trio.sleep(10)
    assert link.lost


@gate_cases("(1, 2, 1)")
@pytest.mark.parametrize("nodes", [(1,), (1, 1, 1), (1, 2, 1)], ids=str)
def test_a_connection_in_backoff_is_replaced_and_takes_no_node_out(nodes):
    async def story(world, vm):
        epoch = world.map().epoch
        for node in nodes:
            await back_off(world, vm, node)
        assert world.map().epoch == epoch
        assert SILENT_S < max(vm.times) < 3.5

    with_vm(story)


@pytest.mark.parametrize("after_other_trouble", [False, True])
def test_a_link_that_carries_probes_but_no_writes_is_not_replaced_for_ever(after_other_trouble):
    async def story(world, vm):
        name = pick(world, "follower")
        if after_other_trouble:
            nodes = world.map().nodes.values()
            await back_off(world, vm, next(n.id for n in nodes if not n.address.startswith(name)))
        world.network.repeats_s = lambda *burst: (
            20.0 * (burst[:2] == ("vm", name) and burst[2] > 15000)
        )
        await until(lambda: vm.sick == {name}, 2 * LONGEST_WAIT_S)
        assert await vm.is_fast()
        assert max(vm.times) < LONGEST_WAIT_S
        del world.network.repeats_s

    with_vm(story)


@gate_cases("1.0")
@pytest.mark.parametrize("works_s", [1.0, 2.0, 4.0])
def test_a_node_is_out_if_each_new_connection_to_it_stalls_soon(works_s):
    async def story(world, vm):
        name, first_used = pick(world, "follower"), {}
        node = next(n.id for n in world.map().nodes.values() if n.address.startswith(name))

        def repeats_s(source, target, size):
            link, now = vm.cluster.router.link(node), trio.current_time()
            if (source, target) != ("vm", name) or link is None:
                return 0.0
            return 20.0 * (now - first_used.setdefault(link, now) > works_s and size > 15000)

        world.network.repeats_s = repeats_s
        await until(lambda: vm.sick == {name}, 35)
        assert max(vm.times) < LONGEST_WAIT_S
        del world.network.repeats_s

    with_vm(story)


@gate_cases("slow disk-follower")
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("spell", ["pause", "slow disk", "slow link"])
def test_a_short_spell_takes_no_node_out(spell, role):
    async def story(world, vm):
        name, epoch = pick(world, role), world.map().epoch
        # One long job could stretch a spell of 3 s to the 5 s that do take a node out.
        world.threads.longest_s = 0.5
        for _ in range(3):
            if spell == "pause":
                world.network.host(name).stand_still(2.0)
            else:
                FAULTS[spell](world, name)
            await trio.sleep(1.0 if spell == "slow link" else 3.0)
            heal(world)
            await trio.sleep(7.1)
        assert world.map().epoch == epoch

    with_vm(story)


def test_a_node_that_gets_only_small_packets_stays_out():
    async def story(world, vm):
        name = pick(world, "follower")
        world.network.narrow.update(links_of(world, name))
        await until(lambda: world.state_of(name) is NodeState.DOWN, LONGEST_WAIT_S)
        await until(lambda: not world.map().unwritten, 1)  # The VM's next write takes an epoch.
        epoch = world.map().epoch
        await trio.sleep(60)
        assert world.map().epoch == epoch
        heal(world)
        await until(world.is_whole, 30)

    with_vm(story)


def test_nobody_is_taken_out_when_all_are_slow():
    async def story(world, vm):
        epoch = world.map().epoch
        for node in world.nodes:
            FAULTS["slow disk"](world, node.name)
        await trio.sleep(100)
        assert world.map().epoch == epoch

    with_vm(story)


@pytest.mark.parametrize("fault", always_or_in_soak(["cut from two"], ["slow link", "lossy link"]))
def test_a_sick_mount_has_nobody_taken_out(fault):
    async def story(world, vm):
        epoch = world.map().epoch
        if fault in FAULTS:
            FAULTS[fault](world, "vm")
        else:
            cut_off(world, "vm", "n1", "n2")
        await trio.sleep(100)
        assert world.map().epoch == epoch
        heal(world)

    with_vm(story, 5)


def test_a_node_that_is_slow_for_one_mount_only_is_named():
    async def story(world, vm):
        world.network.slow_s["vm", pick(world, "follower")] = 0.3
        await trio.sleep(30)
        assert not vm.verdicts
        (complaint,) = await vm.complaints()
        assert "is slow for the mount vm" in complaint
        (found,) = (await health_of(vm.cluster)).findings
        # The times after the colon change between the two questions.
        assert (found.code, found.text.split(":")[0]) == ("node-slow", complaint.split(":")[0])
        heal(world)
        await trio.sleep(10)
        assert not await vm.complaints()

    with_vm(story)


def test_a_cut_between_two_followers_is_named():
    async def story(world, vm):
        cut_off(world, *(node.name for node in world.nodes if node is not world.leader()))
        await trio.sleep(20)
        assert not vm.verdicts
        assert sum("cannot reach node" in line for line in await vm.complaints()) == 2

    with_vm(story)


@pytest.mark.parametrize("out_after_s", [600.0, 5.0])
def test_a_sick_node_is_back_when_writes_would_stop_without_it(out_after_s):
    async def story(world, vm):
        name = pick(world, "follower")
        FAULTS["slow disk"](world, name)
        await until(lambda: world.state_of(name) is NodeState.DOWN, 20)
        await trio.sleep(10)
        other = next(node for node in world.nodes if node.name != name)
        with down(other):
            await other.kill(power=True)
            await until(lambda: world.state_of(name) is not NodeState.DOWN, LONGEST_WAIT_S)
            count = len(vm.times)
            await until(lambda: len(vm.times) > count + 3, 30)
        await until(lambda: world.state_of(name) is NodeState.DOWN, 60)
        assert await vm.is_fast()

    with_vm(story, out_after_s=out_after_s)


@gate_cases("copies1")
@pytest.mark.parametrize("copies", [(3,), (1, 3)])
def test_the_copies_of_a_node_that_stays_sick_are_rebuilt(copies):
    async def story(world, vm):
        found = world.map()
        node = found.pools[copies[0]][0].sync[0]
        FAULTS["slow disk"](world, found.nodes[node].address.partition(":")[0])
        await until(lambda: vm.sick, 20)
        groups = lambda: world.map().pools[3]  # noqa: E731
        await until(lambda: all(len(g.sync) == 3 and node not in g.sync for g in groups()), 40)

    with_vm(story, 4, copies, out_after_s=10.0)


def test_a_sick_node_that_is_switched_off_does_not_hide_the_next_cut():
    async def story(world, vm):
        node, other, *_ = (node for node in world.nodes if node is not world.leader())
        FAULTS["slow disk"](world, node.name)
        await until(lambda: vm.sick, 20)
        with down(node):
            await node.kill(power=True)
            await trio.sleep(25)
            cut_off(world, "vm", other.name)
            await until(lambda: vm.sick == {other.name}, LONGEST_WAIT_S)

    with_vm(story, 5, out_after_s=10.0)


@pytest.fixture
def hosts_of_three_disks(monkeypatch):
    make = SimNode.__init__

    def make_in_zone(node, world, number):
        make(node, world, number)
        node.zone = f"h{(number - 1) // 3}"
        node._options = replace(node._options, zone=node.zone)

    monkeypatch.setattr(SimNode, "__init__", make_in_zone)


def test_a_slow_link_of_a_host_takes_out_only_its_nodes(hosts_of_three_disks):
    async def story(world, vm):
        inside = {node.name for node in world.nodes if node.zone == "h1"}
        for way in (way for name in inside for way in links_of(world, name)):
            if not inside.issuperset(way):
                world.network.slow_s[way] = 0.1
        await until(lambda: vm.sick == inside, 40)
        assert await vm.is_fast()
        assert set().union(*vm.verdicts) == inside

    with_vm(story, 9)


def test_two_hosts_that_lose_each_other_do_not_fight_for_the_lead(hosts_of_three_disks):
    async def story(world, vm):
        zone = world.leader().zone
        other = next(node.zone for node in world.nodes if node.zone != zone)
        for name in (node.name for node in world.nodes if node.zone == zone):
            cut_off(world, name, *(node.name for node in world.nodes if node.zone == other))
        leaders = set()
        for _ in range(10_000):
            leaders.add(world.leader())
            await trio.sleep(0.001)
        assert len(leaders - {None}) <= 2

    with_vm(story, 9)


def test_a_sick_node_goes_on_serving_its_only_copies():
    async def story(world, vm):
        found = world.map()
        (node,) = found.pools[1][0].sync
        name = found.nodes[node].address.partition(":")[0]
        FAULTS["slow disk"](world, name)
        await until(lambda: vm.sick, 20)
        assert await vm.is_fast()
        assert world.state_of(name) is NodeState.ACTIVE
        assert world.map().pools[1] == found.pools[1]
        for place in range(OBJECTS):
            await change(vm.cluster, "v1.raw", place * 4 * MIB + 4096, b"b" * 4096)
            async with vm.cluster.opened((await vm.cluster.lookup("v1.raw")).id) as volume:
                assert await read_bytes(volume, place * 4 * MIB, 8192) == b"a" * 4096 + b"b" * 4096
        heal(world)
        await until(world.is_whole, PROBATION_S + 20)

    with_vm(story, copies=(1, 3))


def test_a_disk_opens_though_a_node_with_only_copies_of_others_is_out_of_reach():
    async def story(world, vm):
        await vm.cluster.catalog.vdis.create("new.raw", 4 * MIB, 3)
        found = world.map()
        (node,) = found.pools[1][0].sync
        cut_off(world, "vm", found.nodes[node].address.partition(":")[0])
        with trio.fail_after(LONGEST_WAIT_S):
            await change(vm.cluster, "new.raw", 0, b"n" * 4096)
        assert max(vm.times) < LONGEST_WAIT_S
        heal(world)

    with_vm(story, copies=(1, 3))


@in_soak
def test_a_node_that_is_sick_every_half_minute_is_not_let_in_every_time():
    async def story(world, vm):
        name = pick(world, "follower")
        for _ in range(5):
            FAULTS["slow disk"](world, name)
            await trio.sleep(20)
            heal(world)
            await trio.sleep(30)
        assert vm.verdicts == [{name}, set(), {name}]

    with_vm(story)


def test_an_operator_can_keep_sick_nodes_in():
    async def story(world, vm):
        change_setting(world, "patience", Patience(slow_s=0))
        FAULTS["slow disk"](world, pick(world, "follower"))
        await trio.sleep(40)
        assert world.is_whole()
        assert any("is slow for node" in line for line in await vm.complaints())

    with_vm(story)


def test_maps_from_a_node_that_hears_nothing_do_not_prolong_the_wait():
    async def story(world, vm):
        world.network.cut("vm", pick(world, "follower"))
        await trio.sleep(2.5)
        await vm.cluster.catalog.layers.want_pool(2)
        await until(lambda: vm.sick, 20)
        assert await vm.is_fast()
        assert max(vm.times) < LONGEST_WAIT_S

    with_vm(story)


def test_maps_from_a_node_that_hears_nothing_do_not_keep_its_link(monkeypatch):
    servers, publish = {}, Server.publish

    def noted(server, cluster_map):
        servers[server] = None
        publish(server, cluster_map)

    monkeypatch.setattr(Server, "publish", noted)

    async def story(world, cluster):
        await cluster.router.wait_links(5)
        links = list(cluster.router.links.values())
        for node in world.nodes:
            world.network.cut("mount", node.name)
        with trio.fail_after(7):
            while not all(link.lost for link in links):
                assert servers
                for server in servers:
                    publish(server, world.map())
                await trio.sleep(1)

    tell(story, as_it_is=True)
