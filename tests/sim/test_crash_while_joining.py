"""A holder dies during a write while a node joins: after the next attach, all copies agree (I2)."""

from contextlib import ExitStack, suppress
from unittest.mock import patch

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.drive import Drive
from sheepfs.cluster.connecting import join
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import data_object
from sheepfs.runtime.callbacks import completion, read_bytes
from sheepfs.volume import crash_resync
from sim.machine import HOST
from sim.outages import LATER, NEW, OLD, end, start
from sim.stories import MIB, change, cut_off, tell, write
from sim.two_hosts import LEASE_OVER_S
from sim.world import CLUSTER
from storaged.leader.promotions import Promotions
from storaged.leader.relief import Relief
from storaged.recovery.batches import Batch
from storaged.recovery.recovery import Recovery
from storaged.replica.comparing import Comparing
from storaged.store import superblock

pytestmark = slow


async def write_and_die(world, vdi, unreached, offset, task_status):
    HOST.set(host := world.network.host("vm"))
    with suppress(SheepError):
        async with (
            join(world.etcd_client(host), CLUSTER, "vm", network=host) as cluster,
            cluster.opened(vdi) as volume,
        ):
            await volume.attach()
            await write(volume, 0, NEW)
            await completion(volume.flush)
            cut_off(world, "vm", *(node.name for node in unreached))
            volume.write(offset, LATER, lambda code: None)
            volume.flush(lambda code: None)
            await trio.sleep(0.1)
            cut_off(world, "vm", *(node.name for node in world.nodes))
            world.clients["vm"].partition(silent=True)
            task_status.started()
            await trio.sleep_forever()


async def not_yet(self):
    """Stand in for the report of a node that has much else to copy."""
    return True


async def disk_with_a_node_down(world, cluster):
    record = await cluster.catalog.vdis.create("v.raw", 4 * MIB, 3)
    await change(cluster, "v.raw", 0, OLD)
    *members, joiner = sorted(world.nodes, key=lambda node: node is not world.leader())
    await end([joiner])
    await trio.sleep(5)
    return record, members, joiner


async def resync(cluster, record):
    async with cluster.opened(record.id) as volume:
        await volume.attach()
        await volume.attached.crash_resync.ended.wait()


async def final_copies(world, record):
    await world.wait_whole()
    await trio.sleep(2)
    return {Drive(node.disk).read(data_object(record.layer, 0)) for node in world.nodes}


def id_of(node):
    return superblock.read(node.disk).node


@gate_cases("resync-joiner", "read-members")
@pytest.mark.parametrize("misses", ["joiner", "members"])
@pytest.mark.parametrize("first_use", ["resync", "read"])
def test_a_joining_node_gets_the_copy_that_the_next_holder_has_found(first_use, misses):
    async def never(*arguments):
        await trio.sleep_forever()

    async def read(cluster, record):
        with patch.object(crash_resync, "resync_all", never):
            async with cluster.opened(record.id) as volume:
                await volume.attach()
                await read_bytes(volume, 0, 4096)

    async def story(world, cluster):
        record, members, joiner = await disk_with_a_node_down(world, cluster)
        async with trio.open_nursery() as nursery:
            with patch.object(Recovery, "_report", not_yet):
                await start([joiner], 5)
                unreached = [joiner] if misses == "joiner" else members
                await nursery.start(write_and_die, world, record.id, unreached, 0)
                await trio.sleep(LEASE_OVER_S)
                await (read if first_use == "read" else resync)(cluster, record)
            assert await final_copies(world, record) == {LATER if misses == "joiner" else NEW}
            nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)


def test_a_joining_node_that_cannot_tell_its_versions_is_not_believed():
    passes_gate = Comparing._passes_gate

    async def story(world, cluster):
        record, _, joiner = await disk_with_a_node_down(world, cluster)
        late = id_of(joiner)

        def lacks_the_newest_map(self, header, oid):
            return self._gate.node != late and passes_gate(self, header, oid)

        async with trio.open_nursery() as nursery:
            with patch.object(Recovery, "_report", not_yet):
                await start([joiner], 5)
                await nursery.start(write_and_die, world, record.id, [joiner], 0)
                await trio.sleep(LEASE_OVER_S)
                with patch.object(Comparing, "_passes_gate", lacks_the_newest_map):
                    await resync(cluster, record)
            assert await final_copies(world, record) == {LATER}
            nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)


def test_a_copy_that_was_fetched_before_the_members_were_made_equal_does_not_count():
    is_fetched, may_apply, ask = trio.Event(), trio.Event(), Batch._ask

    async def slow_ask(*arguments):
        answers = await ask(*arguments)
        is_fetched.set()
        await may_apply.wait()
        return answers

    async def story(world, cluster):
        record, members, joiner = await disk_with_a_node_down(world, cluster)
        source = next(node for node in members if id_of(node) == world.map().pools[3][0].sync[0])
        async with trio.open_nursery() as nursery:
            await nursery.start(write_and_die, world, record.id, [source], 0)
            await trio.sleep(LEASE_OVER_S)
            with patch.object(Batch, "_ask", slow_ask):
                await start([joiner], 0)
                await is_fetched.wait()
                await resync(cluster, record)
                may_apply.set()
            assert await final_copies(world, record) == {LATER}
            nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)


def test_a_node_that_becomes_full_before_its_promotion_holds_up_no_read():
    async def story(world, cluster):
        record, _, joiner = await disk_with_a_node_down(world, cluster)
        full = id_of(joiner)

        def find_it_full(self, cluster_map, *arguments):
            return {} if cluster_map.nodes[full].is_full else {full: {"is_full": True}}

        with ExitStack() as fullness:
            with patch.object(Promotions, "add", return_value=False):
                await start([joiner], 5)
                fullness.enter_context(patch.object(Relief, "look", find_it_full))
                while not world.map().nodes[full].is_full:
                    await trio.sleep(0.1)
            await trio.sleep(15)
            async with trio.open_nursery() as nursery:
                await nursery.start(write_and_die, world, record.id, [joiner], MIB)
                await trio.sleep(LEASE_OVER_S)
                joiner.disk.fill(0)
                await trio.sleep(5)
                async with cluster.opened(record.id) as volume:
                    await volume.attach()
                    with trio.fail_after(10):
                        assert await read_bytes(volume, MIB, 4096) == LATER
                nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)
