"""A holder dies during a write while a node joins: after the next attach, all copies agree (I2)."""

from contextlib import suppress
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
from storaged.recovery.recovery import Recovery


async def write_and_die(world, vdi, unreached, task_status):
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
            volume.write(0, LATER, lambda code: None)
            volume.flush(lambda code: None)
            await trio.sleep(0.1)
            cut_off(world, "vm", *(node.name for node in world.nodes))
            world.clients["vm"].partition(silent=True)
            task_status.started()
            await trio.sleep_forever()


@slow
@gate_cases("resync-joiner", "read-members")
@pytest.mark.parametrize("misses", ["joiner", "members"])
@pytest.mark.parametrize("first_use", ["resync", "read"])
def test_a_joining_node_gets_the_copy_that_the_next_holder_has_found(first_use, misses):
    async def not_yet(self):
        return True

    async def never(*arguments):
        await trio.sleep_forever()

    async def story(world, cluster):
        record = await cluster.catalog.vdis.create("v.raw", 4 * MIB, 3)
        await change(cluster, "v.raw", 0, OLD)
        *members, joiner = sorted(world.nodes, key=lambda node: node is not world.leader())
        await end([joiner])
        await trio.sleep(5)
        async with trio.open_nursery() as nursery:
            with patch.object(Recovery, "_report", not_yet):  # It has much else to copy.
                await start([joiner], 5)
                unreached = [joiner] if misses == "joiner" else members
                await nursery.start(write_and_die, world, record.id, unreached)
                await trio.sleep(LEASE_OVER_S)
                resync = never if first_use == "read" else crash_resync.resync_all
                with patch.object(crash_resync, "resync_all", resync):
                    async with cluster.opened(record.id) as volume:
                        await volume.attach()
                        if first_use == "read":
                            await read_bytes(volume, 0, 4096)
                        else:
                            await volume.attached.crash_resync.ended.wait()
            await world.wait_whole()
            await trio.sleep(2)
            oid = data_object(record.layer, 0)
            copies = [Drive(node.disk).read(oid)[:1] for node in world.nodes]
            assert copies == [LATER[:1] if misses == "joiner" else NEW[:1]] * 3
            nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)
