"""Stories in which etcd goes back to older metadata, and nothing that came later is destroyed."""

from contextlib import asynccontextmanager

import pytest
import trio

from e2e.soak import slow
from fakes.drive import Drive
from sheepfs.admin.health.health import check_consistency
from sheepfs.api.analysis.restore_health import hold_lines, restore_stops
from sheepfs.cluster.connecting import join
from sheepfs.core.cold_records import ColdPoolRecord
from sheepfs.core.errors import TerminalError, UnreachableError
from sheepfs.core.kv import Delete, Transaction
from sheepfs.core.records import NodeWish, QuarantineRecord
from sheepfs.metadata.transfer import export_metadata
from sheepfs.recovery.admission import diverged, give_up
from sheepfs.recovery.hold import release, stop_waiting
from sheepfs.recovery.procedure import import_metadata
from sim.full_drives import BLOCKS, RESERVE, discard, fill, until_freed
from sim.packed_cluster import DISK, POOL, noise, told, with_packs
from sim.stories import change
from sim.world import CLUSTER, SimNode, down
from storaged.store import saved_map

pytestmark = slow


def etcd(world):
    return world.etcd_client(world.network.hosts["mount"])


async def exported(world):
    await trio.sleep(5)
    return await export_metadata(etcd(world), world.keys, 0.0)


async def restore(world, cold, export, *, has_maps=True):
    await cold.mount.close()
    await trio.sleep(2)
    with down(*world.nodes):
        for node in world.nodes:
            await node.kill(power=False)
            if not has_maps:
                node.disk.unlink(saved_map.NOTE)
        world.etcd.commit(Transaction([], [Delete(key) for key in list(world.etcd.keys)]))
        await import_metadata(etcd(world), world.keys, export, 0.0, lambda _: None)


@asynccontextmanager
async def mounted(world, cold):
    await cold.until("the nodes serve", lambda: not world.map().awaits_saved_maps)
    former, host = cold.mount, world.network.hosts["mount"]
    async with join(etcd(world), CLUSTER, "later", network=host) as cold.mount:
        yield
        await cold.mount.close()
    cold.mount = former


async def move_replicas_to_new_nodes(world, cold):
    old, new = list(world.nodes), [SimNode(world, number) for number in (4, 5, 6)]
    for node in new:
        node.start()
        world.nursery.start_soon(node.supervise)
    world.nodes += new
    world._node_count = 6
    for number in 1, 2, 3:
        cold.set(world.keys.wish(number), NodeWish(number, draining=True))
    await cold.until("all has moved", lambda: not any(map(cold.objects, old)))


def files(world, *parts):
    paths = [(node.name, path) for node in world.nodes for path in node.disk.paths()]
    for node in world.nodes:
        if (drive := Drive(node.disk)).has_segments:
            paths += [(node.name, f"objects/{oid}") for oid in drive.objects()]
            paths += [(node.name, f"quarantine/{oid}") for oid in drive.quarantined()]
    return {(name, path) for name, path in paths if path.startswith(parts)}


@told()
async def test_the_hold_ends_by_itself_if_nothing_came_later(world, cold):
    await cold.pack()
    await restore(world, cold, await exported(world))
    await cold.until("the hold ends", lambda: world.map().restore is None)
    async with mounted(world, cold):
        await cold.check_reads()


@told()
async def test_later_nodes_and_cold_pools_come_back(world, cold):
    export = await exported(world)
    cold.set(world.keys.cold_pool(POOL + 1), ColdPoolRecord(POOL + 1, "2+1"))
    await cold.set_policy(POOL + 1)
    await cold.until_packed()
    await move_replicas_to_new_nodes(world, cold)
    await restore(world, cold, export)
    async with mounted(world, cold):
        await cold.check_reads()
    assert world.keys.cold_pool(POOL + 1) in world.etcd.keys


@told()
async def test_directories_of_an_older_version_keep_all_that_the_map_misses(world, cold):
    await cold.pack()
    cold.set(world.keys.setting("quarantine"), QuarantineRecord(0))
    export, packs = await exported(world), cold.stored()
    await move_replicas_to_new_nodes(world, cold)
    await restore(world, cold, export, has_maps=False)
    await trio.sleep(80)
    assert len(world.map().nodes) == 6
    assert cold.stored() == packs == cold.named()
    assert "cluster map changed later" in str(hold_lines(world.map()))
    await release(etcd(world), world.keys)
    await trio.sleep(80)
    async with mounted(world, cold):
        await check_consistency(cold.mount, repair=True)
        await cold.check_reads()


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_node_that_missed_later_writes_does_not_serve_by_itself(is_resumed):
    async def story(world, cold):
        export, (stale, *others) = await exported(world), cold.members
        async with cold.without(stale):
            await cold.write(0, noise(1))
            await restore(world, cold, export)
        with down(*others):
            await trio.sleep(30)
            assert "metadata resume" in str(restore_stops(world.map(), [cold.id_of(stale)]))
            if is_resumed:
                await stop_waiting(etcd(world), world.keys)
                await cold.until("it is let in", lambda: cold.at(stale).replica.gate.is_known)
                assert "must be started" in str(hold_lines(world.map())[0])
        if is_resumed:
            await trio.sleep(10)
            assert len(await diverged(etcd(world), world.keys)) == 2
            with down(stale):
                await restore(world, cold, export)
                await trio.sleep(10)
            # It was killed, so it cannot prove that it has written nothing.
            await trio.sleep(10)
            (drive,) = await diverged(etcd(world), world.keys)
            await give_up(etcd(world), world.keys, drive)
        async with mounted(world, cold):
            await world.wait_whole()
            await cold.check_reads()
            await cold.check_copies()

    with_packs(story)


@told()
async def test_most_nodes_go_on_without_one_and_collect_nothing(world, cold):
    await cold.pack()
    export = await exported(world)
    with down(world.nodes[0]):
        await restore(world, cold, export)
        async with mounted(world, cold):
            await cold.check_reads()
            before = files(world, "objects/", "packs/")
            await cold.mount.catalog.vdis.delete(DISK, 1)
            await trio.sleep(30)
            assert await cold.mount.catalog.trash.all()
            assert files(world, "objects/", "packs/") == before
    await cold.until("all is freed", lambda: not files(world, "objects/", "packs/"), 120)


@told()
async def test_later_disks_stay_until_they_are_given_up(world, cold):
    await cold.pack()
    export = await exported(world)
    await cold.mount.clone((await cold.mount.lookup(DISK)).id, "clone.raw")
    await cold.write(0, noise(1, 2))
    await cold.create("later.raw")
    del cold.content["later.raw"]
    await restore(world, cold, export)
    before = files(world, "objects/", "packs/")
    async with mounted(world, cold):
        await world.wait_whole()
        with pytest.raises(TerminalError, match="metadata adopt"):
            await change(cold.mount, DISK, 0, noise(2))
        world.etcd.commit(Transaction([], [Delete(world.keys.unadopted)]))
        await cold.write(4096, noise(2, 2))
        await cold.check_reads()
        assert "not freed" in str((await check_consistency(cold.mount, repair=True)).left_alone)
        await trio.sleep(20)
        assert files(world, "objects/", "packs/") >= before
        assert "made later" in str(hold_lines(world.map())[0])
        await release(etcd(world), world.keys)
        await trio.sleep(1)
        assert (await check_consistency(cold.mount, repair=True)).findings.clean
        await cold.check_reads()


@told()
async def test_a_disk_that_grew_later_keeps_its_data(world, cold):
    async with cold.attached():
        export = await exported(world)
    cold.content[DISK] = cold.content[DISK].ljust(5 << 20, b"\0")
    await cold.write(5 << 20, noise(1))
    await restore(world, cold, export)
    async with mounted(world, cold):
        async with cold.attached():
            await trio.sleep(5)
        await cold.check_reads()


@told()
async def test_a_grown_disk_keeps_its_data_if_first_attached_after_the_release(world, cold):
    export = await exported(world)
    cold.content[DISK] = cold.content[DISK].ljust(5 << 20, b"\0")
    await cold.write(5 << 20, noise(1))
    await restore(world, cold, export)
    async with mounted(world, cold):
        await release(etcd(world), world.keys)
        await trio.sleep(2)
        for seconds in 0, 5:
            async with cold.attached():
                await trio.sleep(seconds)
        await cold.check_reads()


@told()
async def test_a_grown_disk_keeps_its_data_if_its_first_holder_cannot_read_the_map(world, cold):
    async def unreadable(self):
        raise UnreachableError("no node answers")

    export = await exported(world)
    cold.content[DISK] = cold.content[DISK].ljust(5 << 20, b"\0")
    await cold.write(5 << 20, noise(1))
    await restore(world, cold, export)
    async with mounted(world, cold):
        await release(etcd(world), world.keys)
        await trio.sleep(2)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("sheepfs.volume.discards.Discards._find_holes", unreadable)
            async with cold.attached():
                await trio.sleep(5)
        async with cold.attached():
            await trio.sleep(5)
        await cold.check_reads()


@told()
async def test_a_node_that_only_the_restored_map_calls_up_is_not_accounted_for(world, cold):
    export = await exported(world)
    with down(*world.nodes[1:]):
        await restore(world, cold, export)
        await trio.sleep(10)
        with pytest.MonkeyPatch.context() as patch:
            # The leader is slow to vote them out.
            patch.setattr("storaged.leader.leader.awaited", lambda *_, **__: [2])
            await stop_waiting(etcd(world), world.keys)
            await trio.sleep(20)
        assert world.map().restore
    await cold.until("the hold ends", lambda: world.map().restore is None)


@told()
async def test_a_disk_that_left_the_trash_later_is_not_purged(world, cold):
    record = await cold.mount.catalog.vdis.delete(DISK, 15)
    export = await exported(world)
    await cold.mount.catalog.trash.restore(record.id)
    await restore(world, cold, export)
    async with mounted(world, cold):
        await trio.sleep(40)
        await cold.mount.catalog.trash.restore(record.id)
        await cold.check_reads()


@told()
async def test_a_full_drive_is_not_repacked_while_the_old_packs_must_stay(world, cold):
    await cold.write(0, noise(0, BLOCKS))
    await cold.pack()
    await cold.pause_packing()
    export, before = await exported(world), cold.cold_blocks()
    await discard(cold, BLOCKS // 2)
    await restore(world, cold, export)
    async with mounted(world, cold):
        await world.wait_whole()
        fill(world.nodes, RESERVE // 4)
        cold.set_packing()
        await trio.sleep(20)
        assert cold.cold_blocks() == before
        await release(etcd(world), world.keys)
        await until_freed(cold, before)
