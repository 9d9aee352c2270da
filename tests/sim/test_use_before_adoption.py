"""After a plain import, disks may be used at once, and that destroys none of their later data."""

from unittest import mock

import pytest
import trio

from e2e.soak import slow
from sheepfs.admin.repair.adoption import adopt, keep_contents, swap_contents
from sheepfs.admin.transfer.access import Access
from sheepfs.cluster import restored_maps
from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.core.kv import Delete, Transaction
from sheepfs.core.records import HolderRecord
from sheepfs.runtime.callbacks import read_bytes
from sheepfs.volume import stored_reads
from sim.packed_cluster import DISK, noise, told
from sim.stories import change
from sim.test_adoption import add_unchanging_object, assert_all_stays, id_of, release_with_yes
from sim.test_restored_metadata import exported, mounted, restore

pytestmark = slow

FAR = 2 << 40
"""The start of a map's second object."""


async def create_empty(cold, *names):
    for name in names:
        await cold.mount.catalog.vdis.create(name, 1 << 20, 3)
        cold.content[name] = bytearray()


def let_writers_in(world):
    """As after the import of an older release, which did not make them wait for the adoption."""
    world.etcd.commit(Transaction([], [Delete(world.keys.unadopted)]))


@told()
async def test_a_disk_finds_the_parts_of_its_map_that_came_later(world, cold):
    await create_empty(cold, "written.raw", "read.raw", "snapped.raw", "classed.raw", "sent.raw")
    await cold.mount.change_class(await id_of(cold, "classed.raw"), "ssd")
    export = await exported(world)
    for name in cold.content:
        await cold.write(0, noise(name, 2), name)
    await change(cold.mount, DISK, FAR, noise("far", 2))
    await restore(world, cold, export)
    async with mounted(world, cold):
        await world.wait_whole()
        await cold.mount.snapshot(await id_of(cold, "snapped.raw"), "now")
        cold.content["snapped@now.raw"] = bytes(cold.content["snapped.raw"])
        access = Access(cold.mount)
        image = await access.image(await access.find("sent.raw"))
        assert await image.read(0, 8192) == cold.content["sent.raw"]
        for name in "written.raw", "classed.raw":
            await cold.write(0, noise(1), name)
        await change(cold.mount, DISK, FAR, noise(1))
        await assert_all_stays(world, cold)
        async with cold.attached() as volume:
            assert await read_bytes(volume, FAR, 8192) == noise(1) + noise("far", 2)[4096:]


@told()
async def test_no_read_or_write_begins_until_the_nodes_have_listed_the_map(world, cold):
    await create_empty(cold, "empty.raw")
    export = await exported(world)
    await cold.write(0, noise(1, 2), "empty.raw")
    await restore(world, cold, export)
    async with mounted(world, cold):
        await world.wait_whole()
        with (
            mock.patch.object(restored_maps, "usage_of", side_effect=UnreachableError("silence")),
            mock.patch.object(restored_maps, "PATIENCE_S", 1),
            mock.patch.object(stored_reads, "LATER_MAPS_S", 10),
        ):
            with pytest.raises(SheepError):
                await cold.check_reads()
            with pytest.raises(UnreachableError, match="later data"):
                await cold.write(0, noise(2), "empty.raw")
        assert not await cold.mount.attachments.is_held(await id_of(cold, "empty.raw"))
        await cold.write(0, noise(3), "empty.raw")
        await cold.check_reads()


@told()
async def test_a_write_spares_the_new_map_of_a_disk_that_changed_its_class(world, cold):
    await create_empty(cold, "empty.raw")
    export = await exported(world)
    for name in cold.content:
        await cold.mount.change_class(await id_of(cold, name), "ssd")
        await cold.write(0, noise(f"later {name}", 2), name)
    await cold.until("the old pool is empty", lambda: not any(map(cold.objects, cold.members)))
    await restore(world, cold, export)
    async with mounted(world, cold):
        await world.wait_whole()
        let_writers_in(world)
        with mock.patch.object(restored_maps.log, "error") as said, pytest.raises(SheepError):
            await change(cold.mount, DISK, 0, noise(1))
        assert "sheepctl metadata adopt" in said.call_args.args[0]
        await change(cold.mount, "empty.raw", 0, noise(1))
        for found in (await adopt(cold.mount)).disks:
            assert "empty.raw" in found.origins, "`cp` may have filled it from any disk"
            name = DISK if DISK in found.origins else "empty.raw"
            await swap_contents(cold.mount, name, found.name)
            await cold.mount.catalog.vdis.delete(found.name, 0)
        await assert_all_stays(world, cold)


@told()
async def test_a_write_after_a_forced_unlock_spares_a_later_snapshot(world, cold):
    await add_unchanging_object(cold)
    async with cold.attached() as volume:
        export, record = await exported(world), volume.record
    await cold.mount.snapshot(record.id, "later")
    snapshot = bytes(cold.content[DISK])
    await restore(world, cold, export)
    cold.set(world.keys.holder(record.id), HolderRecord(record.generation, "lost", "client"))
    async with mounted(world, cold):
        let_writers_in(world)
        assert await cold.mount.attachments.take_from_holder(record.id)
        await cold.write(0, noise(1))
        await world.wait_whole()
        await trio.sleep(5)
        (found,) = (await adopt(cold.mount)).snapshots
        assert await keep_contents(cold.mount, DISK), "after the write, it may be a rollback"
        cold.content[found] = snapshot
        await assert_all_stays(world, cold)


@told()
async def test_the_release_keeps_the_later_data_of_a_disk_that_nobody_has_used(world, cold):
    await create_empty(cold, "empty.raw")
    export = await exported(world)
    await cold.write(0, noise(1, 2), "empty.raw")
    await restore(world, cold, export)
    async with mounted(world, cold):
        await world.wait_whole()
        await release_with_yes(cold)
        await trio.sleep(2)
        await assert_all_stays(world, cold)
