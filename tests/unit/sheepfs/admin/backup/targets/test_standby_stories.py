"""A standby on simulated daemons: when its target hangs, and after many updates."""

import cProfile
from collections import Counter

import pytest
import trio

from e2e.soak import always_or_at_full_length, in_soak, slow
from sheepfs.admin.backup.schedules import leases, manage, offsite, running, status
from sheepfs.admin.backup.targets.pruning import prune
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.base.client import Client
from sheepfs.cluster.connecting import join
from sheepfs.metadata import vdi_records
from sheepfs.metadata.vm_sets import VmSet
from sim import meters
from sim.ageing import LIMITS
from sim.machine import HOST, SimEtcd
from sim.network import SimClock
from sim.stories import tell
from sim.world import CLUSTER, World, determined
from storaged.net import disk_queues
from storaged.space import fence_compaction, ledger
from storaged.store.segments.audit import Audit
from unit.sheepfs.admin.backup.schedules.scheduling import add
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, Blocks, back_up
from unit.sheepfs.admin.backup.targets.two_sites import target_in_memory

pytestmark = slow


async def send(target, number, base=None, **facts):
    """Back up a disk of one block, which holds a number."""
    image = Blocks(BLOCK, {0: (b"%d" % number).ljust(BLOCK)})
    return await back_up(
        target.open(), image, base, versions={"c/2": number}, tag=f"t{number}", copies=1, **facts
    )


@pytest.mark.parametrize(
    ("lost", "vm_set"),
    [
        ("before promote", None),
        ("during promote", None),
        ("during promote", VmSet((2,), "vm")),
        ("before remove", None),
    ],
)
def test_a_lost_target_holds_up_neither_promotion_nor_removal(lost, vm_set):
    async def hung_run(client):
        with pytest.raises(leases.LeaseLostError):
            await running.run_now(client, "s")

    async def story(world, cluster):
        client = Client.over(cluster)
        await add(client, every_s=300 * 86400, standby="nas")
        base = await send(target, 1)
        assert not (await running.run_now(client, "s")).errors
        await send(target, 2, base, vm_set=vm_set)
        target.hangs, target.lost_at = True, "/pack-"
        async with trio.open_nursery() as nursery:
            if lost != "during promote":
                nursery.start_soon(hung_run, client)
                await trio.sleep(5)
            with trio.fail_after(offsite.LIST_S + 5):
                if lost == "before remove":
                    await manage.remove(client, "s")
                    assert not await status.list_all(client)
                else:
                    done = await manage.promote(client, "s")
                    assert (done.disks, done.errors) == ({"vm.raw": "t1"}, {})
                    assert "no answer" in done.target_error
        assert [name for name, _, _ in await client.catalog.vdis.all_alive()] == ["vm.raw"]
        assert not await client.catalog.vdis.locks()

    with target_in_memory() as target:
        tell(story, groups=1, as_it_is=True)


async def without_latency(etcd):
    """Simulating the delay of each call to etcd would take much of a long run's time."""


def world_for_long_run(monkeypatch):
    world = World(0, nodes=1, harsh=False)
    world.pg_count, world.scrub_every_s = 1, 0.0
    # What grows up to a limit gets one that it reaches within the first 100 updates.
    world.knobs = LIMITS | {(fence_compaction, "SLACK"): 8, (fence_compaction, "LOOK_EVERY_S"): 2}
    world.knobs[ledger, "ROUTINE_S"] = 30
    world.knobs[disk_queues, "_LEAST_KEPT"] = 8
    world.knobs[vdi_records, "_REMEMBERED"] = 8
    world.sizes = world.sizes._replace(cache=32)
    monkeypatch.setattr(SimEtcd, "_call", without_latency)
    # Each commit still ends the leases that are due, so the watches need not search for them.
    monkeypatch.setattr(world.etcd, "next_expiry", lambda: float("inf"))
    return world


def holdings(world):
    """Count what is in memory and in etcd, without the bounded rings of events and metrics."""
    rings = (world.keys.events, world.keys.curves)
    world.etcd.history.clear()
    found = meters.items_in_memory()
    found["keys"] = sum(not key.startswith(rings) for key in world.etcd.keys)
    # The rings fill with time, whatever the standby does, and are in memory too.
    found["sheepfs.core.kv.KeyValue"] -= len(world.etcd.keys) - found["keys"]
    del found["sheepfs.core.curves.CurvePoint"]
    del found["storaged.leader.curve_keeper.CurveKeeper._known"]
    found["bytes in etcd"] = sum(
        len(kv.value) for key, kv in world.etcd.keys.items() if not key.startswith(rings)
    )
    found["leases"] = len(world.etcd._leases)
    return found


@in_soak
@pytest.mark.parametrize("updates", always_or_at_full_length([300], [10_000]))
def test_after_many_updates_a_standby_is_as_after_100(updates, monkeypatch):
    world, requests, seen = world_for_long_run(monkeypatch), Counter(), []
    meters.count_requests(monkeypatch.setattr, requests)

    async def age(client):
        base = None
        await add(client, every_s=300 * 86400, standby="nas")
        for number in range(1, updates + 1):
            if number % 20 == 1:
                requests.clear()
                target.read.clear()
                world.nodes[0].disk.calls.clear()
            if number + 19 in (100, updates):
                # Unlike processor time, a count of calls does not depend on the machine's load.
                profile = cProfile.Profile()
                profile.enable()
            base = await send(target, number, base)
            assert not (await running.run_now(client, "s")).errors
            await trio.sleep(0.15)  # The number of unexpired leases levels off before update 100.
            if number % 500 == 0:
                print(f"{number} updates, {len(world.etcd.keys)} keys", flush=True)
            if number % 4 == 0:
                await prune(target.open(), Keep(last=1))
                await client.catalog.trash.purge_all()  # In place of waiting for an hour.
            if number in (100, updates):
                profile.disable()
                requests["function calls"] = sum(each.callcount for each in profile.getstats())
                requests["calls to the drive"] = len(world.nodes[0].disk.calls)
                requests["bytes from the target"] = sum(target.read)
                cost = requests + Counter({"reads of the target": len(target.read)})
                await trio.sleep(70)
                seen.append(cost + holdings(world))

    async def main():
        async with world.running():
            await world.wait_nodes()
            HOST.set(host := world.network.host("standby"))
            async with join(world.etcd_client(host), CLUSTER, "standby", network=host) as cluster:
                await age(Client.over(cluster))
                await cluster.close()

    with target_in_memory() as target, determined(world, 0):
        Audit.is_enabled = False  # As in production; `determined` restores it.
        trio.run(main, clock=SimClock(world.network))
    early, late = seen
    print(
        {n: (early[n], late[n]) for n in late if "." not in n or "Fence" in n},
        early.total(),
        late.total(),
    )
    grown = {n: (early[n], late[n]) for n in late if late[n] > 1.2 * early[n] + 32}
    assert not grown, str(grown)
