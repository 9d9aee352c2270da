"""Stories about the budget of probes, and about the probe that a returning node must pass."""

from collections import Counter

import pytest
import trio

from e2e.soak import always_or_in_soak, in_soak, slow
from sheepfs.core.clustermap import NodeState
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import LeaderRecord
from sheepfs.core.wire import FLAG_DISK, FLAG_PACED
from sheepfs.net import probe_budget
from sheepfs.net.observer import Observer
from sim import test_heartbeat_peers as peers
from sim.machine import HOST
from sim.promises import PROMISES
from sim.sick_nodes import FAULTS, heal, pick, until, with_vm
from sim.stories import tell
from sim.world import PORT, down
from storaged.leader.ejection import PROBATION_S
from storaged.replica.probing import Probing

pytestmark = slow


@pytest.fixture
def probes(monkeypatch):
    """(Host, flags) -> the probes that it has taken."""
    counts, handle = Counter(), Probing.handle

    def counted(self, client, header, payload):
        counts[HOST.get().name, header.flags] += 1
        handle(self, client, header, payload)

    monkeypatch.setattr(Probing, "handle", counted)
    return counts


def in_one_rack(world):
    world.network.latency_s, world.network.far = 0.0002, (1.0,)
    world.network._factors.clear()


def test_daemons_that_all_suspect_each_other_stop_probing(monkeypatch, probes):
    async def story(world, cluster):
        in_one_rack(world)
        monkeypatch.setattr(Observer, "_holds_up", lambda *_: True)
        await trio.sleep(30)
        assert 0 < probes["n1", FLAG_DISK] <= probe_budget.ROUTINE_BURST / 2

    tell(story, as_it_is=True)


def test_a_node_has_many_mounts_probe_it_in_turn(monkeypatch, probes):
    monkeypatch.setattr(probe_budget, "PACED_PER_S", 2)

    async def story(world, cluster):
        in_one_rack(world)
        async with trio.open_nursery() as nursery:
            for number in range(20):
                observer = Observer(cluster.router, f"mount {number}", lambda: True)
                observer.suspect(1)
                nursery.start_soon(observer.run)
            await trio.sleep(10)
            nursery.cancel_scope.cancel()
        host = world.map().nodes[1].address.partition(":")[0]
        assert 20 * 2 <= probes[host, FLAG_PACED] <= 20 * 2 + 10 * 2

    tell(story, as_it_is=True)


@pytest.mark.parametrize(
    "fault", always_or_in_soak(["lossy link"], sorted(FAULTS.keys() - {"lossy link"}))
)
def test_a_sick_node_is_out_in_time_though_every_budget_is_spent(fault, monkeypatch):
    monkeypatch.setattr(probe_budget, "URGENT_BURST", 0)
    monkeypatch.setattr(probe_budget, "ROUTINE_BURST", 0)

    async def story(world, vm):
        name = pick(world, "follower")
        FAULTS[fault](world, name)
        # A slow drive takes up to 2 s to be suspected, 4 s to answer enough probes, and must then
        # stay slow for 5 s. The promise is about each request's wait, and is checked below.
        limit_s = 11 if fault == "slow disk" else PROMISES["slow_disk"].io.seconds
        await until(lambda: vm.sick == {name}, limit_s)
        assert await vm.is_fast()
        assert max(vm.times) < PROMISES["lossy_link"].io.seconds
        heal(world)

    with_vm(story)


@in_soak
@pytest.mark.parametrize("fault", ["slow disk", "lossy link", "small packets"])
def test_a_sick_node_that_the_mount_does_not_watch_is_out_until_it_is_well(fault):
    async def story(world, cluster, volume):
        (node,) = peers.unwatched_member(world, cluster)
        if fault in FAULTS:
            FAULTS[fault](world, node.name)
        else:
            world.network.narrow.add(("mount", node.name))
        with trio.fail_after(20):
            while not peers.voted_out(world):
                with trio.fail_after(PROMISES["slow_disk"].io.seconds):
                    await peers.commit(volume, b"b")
                await trio.sleep(0.2)
        epoch = world.map().epoch
        await trio.sleep(2 * PROBATION_S)
        assert (peers.voted_out(world), world.map().epoch) == ({node}, epoch)
        heal(world)
        await until(world.is_whole, PROBATION_S + 20)

    peers.tell(story, peers.SMALL)


def drop_jumbo_frames(world, name):
    """As with segmentation offload: pings of 10 KiB pass, a single block does not."""
    world.network.repeats_s = lambda source, target, size: (
        20.0 * (source != target and name in (source, target) and 4096 <= size < 9000)
    )


def lease_of(world, node):
    found = next(n for n in world.map().nodes.values() if n.address == f"{node.name}:{PORT}")
    key = world.etcd.keys.get(world.keys.alive_node(found.id))
    return found, key.lease


@pytest.mark.parametrize("how", always_or_in_soak(["restarts", "leads"], ["loses its lease"]))
def test_a_node_stays_out_until_a_block_gets_through(how):
    async def story(world, vm):
        node = next(node for node in world.nodes if node is not world.leader())
        drop_jumbo_frames(world, node.name)
        if how == "restarts":
            await node.kill(power=False)
        else:
            world.etcd.revoke(lease_of(world, node)[1])
        await until(lambda: world.state_of(node.name) is NodeState.DOWN, 3)
        await trio.sleep(5)
        if how == "leads":
            me, lease = lease_of(world, node)
            record = LeaderRecord(me.id, me.incarnation, me.address).encode()
            world.etcd.commit(Transaction([], [Put(world.keys.leader, record, lease)]))
            await until(lambda: world.leader() not in (node, None), 10)
        assert await vm.is_fast()
        assert lease_of(world, node)[0].returns == 0
        assert any("4 KiB do not pass" in line for line in await vm.complaints())
        del world.network.repeats_s
        await until(world.is_whole, 15)

    with_vm(story)


def test_a_node_that_writes_wait_for_needs_no_probe():
    async def story(world, vm):
        node, other = (node for node in world.nodes if node is not world.leader())
        drop_jumbo_frames(world, node.name)
        await node.kill(power=False)
        await trio.sleep(5)
        assert world.state_of(node.name) is NodeState.DOWN
        with down(other):
            await other.kill(power=False)
            await until(lambda: world.state_of(node.name) is not NodeState.DOWN, 2)
        del world.network.repeats_s

    with_vm(story)
