"""Stories about what is noticed in a cluster with device classes or cold pools."""

import pytest
import trio

from e2e.soak import gate_cases, slow
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import ClassesRecord, NodeWish
from sim.cold_pool import with_cold_pool
from sim.sick_nodes import FAULTS, change_setting, heal, until, with_vm
from sim.test_shard_recovery import store_some
from storaged.cold.shards import ShardName
from storaged.scrub.schedule import Kind


@gate_cases("hard_disks0-slow disk-sick0", "hard_disks2-slow link-sick2")
@slow
@pytest.mark.parametrize(
    ("hard_disks", "fault", "sick"),
    [
        (["n1"], "slow disk", set()),
        (["n1", "n2"], "slow disk", {"n1"}),
        (["n1"], "slow link", {"n1"}),
    ],
)
def test_a_disk_is_compared_within_its_class_and_a_link_with_all(hard_disks, fault, sick):
    async def story(world, vm):
        for node in world.map().nodes.values():
            if node.address.partition(":")[0] in hard_disks:
                wish = NodeWish(node.id, device_class="hdd").encode()
                world.etcd.commit(Transaction([], [Put(world.keys.wish(node.id), wish)]))
        # Too few for three copies, so that both classes hold data.
        change_setting(world, "classes", ClassesRecord("hdd"))
        await until(lambda: world.map().hot_class and world.map().of_class("hdd"), 10)
        await world.wait_whole()
        FAULTS[fault](world, "n1")
        with trio.move_on_after(25):
            await until(lambda: vm.sick, 30)
        assert vm.sick == sick
        heal(world)
        await until(lambda: not vm.sick, 60)
        await world.wait_whole()

    with_vm(story, nodes=4)


def test_a_damaged_shard_is_counted_once():
    async def story(world, cold):
        node, name = cold.in_slot(2), ShardName(0, (await store_some(world, cold))[1], 2)
        cold.rot(node, name)
        services = cold.services[node.name]
        services.scrubber.start([Kind.DEEP])
        await cold.settled()
        scrub, packing = services.scrubber.status(), services._status()["packing"]
        assert (scrub["found"], scrub["repaired"]) == (1, 1)
        assert [packing[f"{n}_shards"] for n in ("damaged", "repaired", "unrepaired")] == [1, 1, 0]

    with_cold_pool(story)
