"""Stories about writes that programs are told are done before every node has them."""

from __future__ import annotations

import trio

from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.connecting import join
from sheepfs.runtime.callbacks import completion, read_bytes
from sheepfs.runtime.journal import Journal, create_file
from sheepfs.volume.volume import Volume
from sim.machine import HOST
from sim.stories import MIB, assert_found, tell, write
from sim.world import CLUSTER, World

SIZE = 4096


async def write_flush_and_die(world: World, data: bytes) -> None:
    """Do so on a host of its own, which ends as soon as the flush has succeeded."""
    host = world.network.host("vm")
    before = HOST.set(host)
    with trio.CancelScope() as scope:
        journal = Journal(create_file())
        etcd = world.etcd_client(host)
        async with join(etcd, CLUSTER, "vm:1:/mnt", journal=journal, network=host) as cluster:
            volume = await cluster.open((await cluster.lookup("v1.raw")).id)
            assert isinstance(volume, Volume)
            await volume.attach()
            for _ in range(3):  # The nodes tell that they have room.
                await write(volume, 0, b"a" * SIZE)
                await completion(volume.flush)
            await write(volume, 0, data)
            assert volume.attached is not None
            assert volume.attached.replicator.busy, "it was told at once"
            await completion(volume.flush)
            host.die(silent=False)
            volume.fence("its host has died")
            scope.cancel()
    HOST.reset(before)


def test_what_a_flush_told_of_outlives_the_host() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        await write_flush_and_die(world, b"b" * SIZE)
        async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
            assert await read_bytes(volume, 0, SIZE) == b"b" * SIZE

    tell(story)


def test_a_flush_that_waits_for_nothing_is_found() -> None:
    assert_found("flush_before_early_writes", test_what_a_flush_told_of_outlives_the_host)
