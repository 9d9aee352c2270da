"""Drives and switch ports that keep pausing are named, and drives that are only busy are not."""

import logging
from contextlib import asynccontextmanager, suppress
from random import Random

import pytest
import trio

from e2e.soak import always_or_at_full_length, gate_cases, in_soak, slow
from sheepfs.admin.health.checks.verdict import assess
from sheepfs.core import heartbeat
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import UnreachableError
from sheepfs.core.node_status import reports_of
from sheepfs.core.pauses import RECURRING_S, WINDOW_S
from sheepfs.core.pools import make_pool
from sheepfs.core.wire import Op
from sheepfs.net.observer import Observer
from sim.drive_queue import Batch, Rate
from sim.kernel import SimMount
from sim.neighbour import MIB, Load, Neighbour
from sim.scenario import Size, run
from sim.sick_nodes import FAULTS, heal, pick, until, with_vm
from sim.stories import cut_off
from storaged.leader.leader import Leader

pytestmark = slow

BLAMING = {"drive-pauses", "node-pauses", "node-sick", "node-slow", "drive-hangs", "node-down"}
BUSY_S = 12.0
BUSY_BYTES = 4 * MIB
LOADS = [Load(16 << 10, 32), Load(64 << 10, 32), Load(MIB, 4, is_random=False)]


async def pause_drive(world, name, seconds):
    with world.threads.hanging(name):
        await trio.sleep(seconds)


async def pause_queue(world, name, seconds):
    world.threads.queues[name].submit(Batch(False, [seconds]))
    await trio.sleep(seconds)


async def crawl(world, name, seconds):
    FAULTS["slow disk"](world, name)
    await trio.sleep(seconds)
    heal(world)


async def flap_port(world, name, seconds):
    cut_off(world, name, *(other for other in world.network.hosts if other != name))
    await trio.sleep(seconds)
    heal(world)


async def repeat(fault, world, name, pause_s, every_s):
    while True:
        with trio.CancelScope(shield=True):
            await fault(world, name, pause_s)
        await trio.sleep(every_s - pause_s)


@asynccontextmanager
async def meanwhile(*task):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(*task)
        yield nursery
        nursery.cancel_scope.cancel()


async def ask(cluster):
    """Return all nodes' reports. A flapping port may break a link, so try until all answer."""
    statuses = {}
    while missing := cluster.router.map.nodes.keys() - statuses.keys():
        with suppress(UnreachableError):
            if link := cluster.router.link(min(missing)):
                statuses[link.node] = await link.call_json(Op.STATUS)
        await trio.sleep(0.01)
    return reports_of(statuses)


def blamed(world, reports):
    """Return (code, host) of each finding that blames a node."""
    found = world.map()
    return {
        (each.code, found.nodes[int(each.subject)].address.partition(":")[0])
        for each in assess(found, reports).findings
        if each.code in BLAMING
    }


@gate_cases("pause_drive-2-8-follower", "flap_port-2-8.3-leader")
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize(
    ("fault", "pause_s", "every_s"),
    [
        *((pause_drive, *rhythm) for rhythm in [(2, 8), (0.5, 2), (1, 10), (4, 30)]),
        (crawl, 2, 8),
        *((flap_port, *rhythm) for rhythm in [(2, 8.3), (1, 5.3), (2, 15)]),
    ],
)
def test_a_node_that_keeps_pausing_is_named(fault, pause_s, every_s, role):
    async def story(world, vm):
        name = pick(world, role)
        async with meanwhile(repeat, fault, world, name, pause_s, every_s):
            with trio.fail_after(100):
                while not (found := blamed(world, await ask(vm.cluster))):
                    await trio.sleep(2)
        assert found == {("node-pauses" if fault is flap_port else "drive-pauses", name)}

    with_vm(story)


@in_soak
@pytest.mark.parametrize("role", ["leader", "follower", "one of many"])
@pytest.mark.parametrize(
    ("fault", "pause_s", "every_s"), [(pause_drive, 3, 6), (flap_port, 2, 8.3)]
)
def test_a_node_with_severe_pauses_is_out_until_they_end(
    fault, pause_s, every_s, role, caplog, monkeypatch
):
    caplog.set_level(logging.WARNING)
    monkeypatch.setattr(heartbeat, "PEERS", 2)  # Of four nodes, not all watch each other.

    async def story(world, vm):
        name = pick(world, role)
        async with meanwhile(repeat, fault, world, name, pause_s, every_s):
            await until(lambda: vm.sick, 190)
            assert "keeps" in str(world.map().sick)
            await trio.sleep(35)
            assert world.state_of(name) is NodeState.DOWN
            assert max(vm.times[-100:]) < 0.1
        await until(world.is_whole, 50)
        await trio.sleep(10)
        assert vm.verdicts == [{name}, set()]
        assert not blamed(world, await ask(vm.cluster))

    with_vm(story, 4 if role == "one of many" else 3)
    # A leader whose port flaps may lose its office before it has counted enough pauses.
    since_first = caplog.text[caplog.text.index("writes wait for node") :]
    leaders = 1 + since_first.count("is no longer the leader")
    assert since_first.count("writes wait for node") == leaders, "each leader tells once"


@in_soak
def test_pauses_during_a_resync_are_not_held_against_the_drive(monkeypatch):
    async def story(world, vm):
        node = next(each for each in world.nodes if each is not world.leader())
        with monkeypatch.context() as patch:
            patch.setattr(Leader, "joined", lambda *_: None)
            await node.kill(power=True)
            await until(lambda: world.state_of(node.name) is NodeState.RECOVERING, 30)
            async with meanwhile(repeat, pause_drive, world, node.name, 2, 6):
                await trio.sleep(28)
        await until(world.is_whole, 20)
        assert not blamed(world, await ask(vm.cluster))

    with_vm(story)


@in_soak
def test_a_drive_without_counters_is_never_taken_out_for_long_syncs():
    async def story(world, vm):
        name = pick(world, "follower")
        for node in world.nodes:
            node.disk.activity = lambda: None
        async with meanwhile(repeat, pause_drive, world, name, 3, 6):
            await trio.sleep(100)
        assert blamed(world, await ask(vm.cluster)) == {("drive-pauses", name)}
        assert not vm.verdicts

    with_vm(story)


def test_a_mount_knows_for_which_node_it_has_waited():
    async def story(world, vm):
        observer = Observer(vm.cluster.router, "second")
        async with meanwhile(observer.run):
            await pause_drive(world, world.map().nodes[2].address.partition(":")[0], 3)
            await trio.sleep(1)
        assert 2 <= observer.waited_s.pop(2) <= 3.1
        assert sum(observer.waited_s.values()) < 0.1

    with_vm(story)


async def open_disk(mount, name, device_class, copies):
    await mount.call(lambda cluster: cluster.prepare_pool(make_pool(copies, device_class)))
    await mount.call(
        lambda cluster: cluster.catalog.vdis.create(
            name, BUSY_BYTES, copies, device_class=device_class
        )
    )
    file = await mount.open(name)
    await file.lock()
    return file


async def keep_flushing(file, every_s, waits):
    while True:
        began = trio.current_time()
        await file.fsync()
        waits.append(trio.current_time() - began)
        await trio.sleep(every_s)


def slow_down(world, rng, nursery):
    """Make the drives unequal, and so slow that it is cheap to keep them all busy."""
    for node in world.nodes:
        if world.classes[node.name] == "ssd":
            node.queue.rate = Rate(rng.uniform(150, 400), rng.uniform(10e6, 25e6))
            flush_s = rng.uniform(0.01, 0.15)
        else:
            node.queue.rate = Rate(rng.uniform(60, 120), rng.uniform(8e6, 12e6))
            flush_s = rng.uniform(0.1, 0.6)
        # A drive empties its cache in one long request.
        nursery.start_soon(repeat, pause_queue, world, node.name, flush_s, rng.uniform(2, 6))


def busy_site(seed, fault=None, busy_s=BUSY_S):
    """Saturate three SSDs and two hard disks; return whom health has blamed, and the last reports.

    `fault` keeps striking the SSD on n1.
    """
    rng, found, reports, waits = Random(f"pauses {seed}"), set(), {}, []

    def prepare(world):
        world.knobs.clear()
        world.scrub_every_s, world.out_after_s = 0.0, 600.0

    async def main(world, *_):
        async with world.running():
            await world.wait_nodes()
            mount = SimMount(world, "vm", has_bursts=True)
            await mount.start()
            # With fewer copies than drives, a neighbour loads only some drives of its class.
            files = [
                await open_disk(mount, "ssd.raw", "ssd", 3 if fault else rng.randint(1, 3)),
                await open_disk(mount, "hdd.raw", "hdd", rng.randint(1, 2)),
            ]
            await world.wait_whole()
            async with trio.open_nursery() as writers, meanwhile(trio.sleep_forever) as others:
                slow_down(world, rng, others)
                if fault:
                    others.start_soon(repeat, fault, world, "n1", 2, 8.3)
                for file in files:
                    Neighbour(file, BUSY_BYTES, rng.choice(LOADS)).work(writers, busy_s)
                    others.start_soon(keep_flushing, file, rng.uniform(0.1, 2), waits)
                while writers.child_tasks:
                    await trio.sleep(3)
                    reports.update(await mount.call(ask))
                    found.update(blamed(world, reports))

    outcome = run(seed, Size(nodes=5, has_classes=True), main, prepare)
    assert not outcome.problem, "\n".join([*outcome.history[-20:], outcome.problem])
    assert max(waits) > 0.5, "the load is too light to be mistaken for pauses"
    return found, reports


def most_paused_s(reports):
    return max(p.seconds for r in reports.values() for p in (r.drive_pauses, *r.silences.values()))


@in_soak
@pytest.mark.parametrize("seed", always_or_at_full_length(range(10), range(10, 100)))
def test_busy_neighbours_and_mixed_classes_get_no_drive_blamed(seed):
    found, reports = busy_site(seed)
    assert not found
    # The same load must not add up to a finding either if it lasted for the whole window.
    assert most_paused_s(reports) * WINDOW_S / BUSY_S < RECURRING_S


@in_soak
@pytest.mark.parametrize("seed", always_or_at_full_length(range(1), range(1, 10)))
def test_busy_neighbours_hide_no_slow_drive(seed):
    async def throttle(world, name, _):
        world.threads.queues[name].rate = Rate(8, 1e6)

    found, _ = busy_site(seed, throttle, busy_s=60)
    assert {host for _, host in found} == {"n1"}


@in_soak
@pytest.mark.parametrize("fault", [pause_queue, flap_port])
def test_busy_neighbours_hide_no_node_that_pauses(fault):
    found, reports = busy_site(0, fault, busy_s=36)
    # Under load the probes may catch the node first, so any code will do.
    assert {host for _, host in found} == {"n1"}
    assert most_paused_s(reports) >= RECURRING_S
