"""Reclaim does not rely on a change to a map that a failure can still undo."""

from contextlib import ExitStack, suppress
from itertools import count
from unittest.mock import patch

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.drive import Drive
from sheepfs.cluster.connecting import join
from sheepfs.core.errors import SheepError, ShortageError
from sheepfs.core.geometry import data_object, map_object
from sheepfs.core.records import RecoveryRecord
from sheepfs.runtime.callbacks import completion, read_bytes
from sheepfs.volume import flusher
from sim.machine import HOST
from sim.outages import NEW, OLD, WAIT_S, configure, end, start
from sim.stories import MIB, change, cut_off, tell, write
from sim.world import CLUSTER
from storaged.recovery.recovery import Recovery
from storaged.replica.resync_from_peer import Resyncer
from storaged.scrub.mapreading import MapReading

pytestmark = slow
OBJECT = 4 * MIB


def members_of(world, oid):
    cluster_map = world.map()
    by_address = {node.address: node for node in world.nodes}
    return [by_address[cluster_map.nodes[each].address] for each in cluster_map.group(oid).sync]


def holders(world, oid):
    return {node for node in world.nodes if oid in Drive(node.disk).objects()}


class Disk:
    """Has two copies, a snapshot, and one object, which lies on other nodes than its map."""

    def __init__(self, world, cluster):
        self.world, self.cluster = world, cluster

    async def create(self):
        configure(self.world, "recovery", RecoveryRecord(peer_wait_s=WAIT_S))
        self.record = await self.cluster.catalog.vdis.create("v.raw", 64 * OBJECT, 2)
        await change(self.cluster, "v.raw", 63 * OBJECT, OLD)
        self.map_nodes = members_of(self.world, map_object(self.record.map, 0))
        for index in range(63):
            self.offset, self.old_object = index * OBJECT, data_object(self.record.layer, index)
            if set(self.map_nodes).isdisjoint(members_of(self.world, self.old_object)):
                break
        await change(self.cluster, "v.raw", self.offset, OLD)
        await self.cluster.snapshot(self.record.id, "s")
        await trio.sleep(2)

    async def overwrite_and_die(self, before_map, task_status):
        """As a VM's host that dies just after it has sent the map's new page."""
        world, store_pages, started = self.world, flusher.store_pages, trio.Event()

        async def storing(*arguments):
            before_map()
            started.set()
            await store_pages(*arguments)

        HOST.set(host := world.network.host("vm"))
        with suppress(SheepError):
            async with (
                join(world.etcd_client(host), CLUSTER, "vm", network=host) as cluster,
                cluster.opened(self.record.id) as volume,
            ):
                await volume.attach()
                # A holder's first change to the map would wait for both copies to be compared.
                await write(volume, 63 * OBJECT, NEW)
                await completion(volume.flush)
                await write(volume, self.offset, NEW)
                with patch.object(flusher, "store_pages", storing):
                    volume.flush(lambda code: None)
                    await started.wait()
                await trio.sleep(0.1)
                cut_off(world, "vm", *(node.name for node in world.nodes))
                world.clients["vm"].partition(silent=True)
                task_status.started()
                await trio.sleep_forever()

    async def delete_snapshot(self):
        await self.cluster.catalog.snapshots.delete("v.raw", "s", 0)

    async def assert_readable(self):
        await reclaimed(self.cluster)
        async with self.cluster.opened(self.record.id) as volume:
            assert await read_bytes(volume, self.offset, 4096) in (OLD, NEW)


async def reclaimed(cluster):
    with trio.fail_after(90):
        while await cluster.catalog.reclaim.all():
            await trio.sleep(0.5)


def test_reclaim_keeps_what_the_map_of_a_member_with_a_claim_names():
    async def story(world, cluster):
        await (disk := Disk(world, cluster)).create()
        first, last = disk.map_nodes
        async with trio.open_nursery() as nursery:
            await nursery.start(disk.overwrite_and_die, lambda: cut_off(world, "vm", first.name))
            await end([first], "stop")
            await trio.sleep(3)
            await disk.delete_snapshot()
            await trio.sleep(5)
            await end([last], "stop")
            await start([first], WAIT_S + 5)
            await start([last])
            await disk.assert_readable()
            nursery.cancel_scope.cancel()

    tell(story, nodes=5, as_it_is=True)


def test_reclaim_keeps_what_the_map_names_after_a_power_cut():
    async def story(world, cluster):
        await (disk := Disk(world, cluster)).create()
        async with trio.open_nursery() as nursery:
            with ExitStack() as slowness:
                hanging = world.threads.hanging(*(node.name for node in disk.map_nodes))
                await nursery.start(disk.overwrite_and_die, lambda: slowness.enter_context(hanging))
                await disk.delete_snapshot()
                await trio.sleep(1)
                for node in world.nodes:
                    node.process.alive = False
            await end(world.nodes, "power")
            await start(world.nodes, WAIT_S + 5)
            await disk.assert_readable()
            nursery.cancel_scope.cancel()

    tell(story, nodes=5, as_it_is=True)


def test_reclaim_reads_all_copies_of_a_map_whose_disk_is_attached_meanwhile(monkeypatch):
    is_reading, may_read, pages = trio.Event(), trio.Event(), MapReading.pages

    async def late_pages(*arguments):
        is_reading.set()
        await may_read.wait()
        async for page in pages(*arguments):
            yield page

    async def story(world, cluster):
        await (disk := Disk(world, cluster)).create()
        read, other = disk.map_nodes
        monkeypatch.setattr(MapReading, "pages", late_pages)
        await disk.delete_snapshot()
        await is_reading.wait()
        async with trio.open_nursery() as nursery:
            await nursery.start(disk.overwrite_and_die, lambda: cut_off(world, "vm", other.name))
            may_read.set()
            await reclaimed(cluster)
            await end([read], "power")
            await trio.sleep(WAIT_S)
            await start([read])
            await disk.assert_readable()
            nursery.cancel_scope.cancel()

    tell(story, nodes=5, as_it_is=True)


@gate_cases("has room", "becomes full")
@pytest.mark.parametrize("drive", ["has room", "is full", "becomes full"])
def test_a_joining_node_does_not_bring_back_what_reclaim_has_freed(drive):
    async def not_yet(self):
        return True

    async def no_room(self, *arguments, **options):
        raise ShortageError("the drive is full")

    async def story(world, cluster):
        await (disk := Disk(world, cluster)).create()
        stays, joins = sorted(disk.map_nodes, key=lambda node: node is not world.leader())
        await end([joins])
        await trio.sleep(5)
        async with trio.open_nursery() as nursery:
            with ExitStack() as joining:
                is_full = joining.enter_context(patch.object(Recovery, "_stays_out"))
                is_full.return_value = drive == "is full"
                unreported = joining.enter_context(ExitStack())
                unreported.enter_context(patch.object(Recovery, "_report", not_yet))
                await start([joins], 5)
                await nursery.start(
                    disk.overwrite_and_die, lambda: cut_off(world, "vm", joins.name)
                )
                if drive != "has room":
                    is_full.return_value = True
                    unreported.close()
                    joining.enter_context(patch.object(Resyncer, "_copy_from", no_room))
                await disk.delete_snapshot()
                await trio.sleep(10)
                assert not holders(world, disk.old_object)
            await world.wait_whole()
            await end([stays], "power")
            await trio.sleep(WAIT_S)
            await start([stays])
            await disk.assert_readable()
            nursery.cancel_scope.cancel()

    tell(story, nodes=5, as_it_is=True)


@gate_cases("6-2-1")
@pytest.mark.parametrize(("nodes", "copies", "down"), [(3, 3, 1), (3, 3, 2), (6, 2, 1)])
def test_claims_hold_up_reclaim_only_for_the_peer_wait(nodes, copies, down):
    """Also if the group takes no writes, or if the leader is no member of it."""

    async def story(world, cluster):
        configure(world, "recovery", RecoveryRecord(peer_wait_s=3 * WAIT_S))
        for name in (f"v{number}.raw" for number in count()):
            record = await cluster.catalog.vdis.create(name, OBJECT, copies)
            await change(cluster, name, 0, OLD)
            members = members_of(world, map_object(record.map, 0))
            if nodes == copies or world.leader() not in members:
                break
        await cluster.snapshot(record.id, "s")
        old_object = data_object(record.layer, 0)
        absent = [node for node in members if node is not world.leader()][:down]
        async with cluster.opened(record.id) as volume:
            await volume.attach()
            await write(volume, 0, NEW)
            await completion(volume.flush)
            for node in absent:
                await end([node], "power")
                await trio.sleep(7)
            marked = set(world.map().unwritten)
            await cluster.catalog.snapshots.delete(name, "s", 0)
            await trio.sleep(2 * WAIT_S)
            assert marked == set(world.map().unwritten) != set()
            await trio.sleep(3 * WAIT_S)
            assert holders(world, old_object) <= set(absent)
            await start(absent)

    tell(story, nodes=nodes, as_it_is=True)


def test_each_failure_gets_a_peer_wait_of_its_own():
    async def story(world, cluster):
        configure(world, "recovery", RecoveryRecord(peer_wait_s=3 * WAIT_S))
        record = await cluster.catalog.vdis.create("v.raw", OBJECT, 3)
        for tag in "st":
            await change(cluster, "v.raw", 0, OLD)
            await cluster.snapshot(record.id, tag)
        absent = [node for node in world.nodes if node is not world.leader()][:1]
        for tag in "st":
            async with cluster.opened(record.id) as volume:
                await volume.attach()
                await end(absent, "power")
                await trio.sleep(7)
                await cluster.catalog.snapshots.delete("v.raw", tag, 0)
                await trio.sleep(WAIT_S)
                assert world.map().unwritten
                await start(absent)
            await trio.sleep(3 * WAIT_S)

    tell(story, groups=1, as_it_is=True)
