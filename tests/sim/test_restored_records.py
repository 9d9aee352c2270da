"""Readers, exports and the release do not trust a restored record that nobody has completed."""

from contextlib import asynccontextmanager
from unittest import mock

import pytest
import trio

from e2e.soak import in_soak, slow
from sheepfs.admin.repair.adoption import adopt, swap_contents
from sheepfs.admin.repair.map_survey import MapSurvey
from sheepfs.admin.transfer.access import Access
from sheepfs.admin.transfer.images import held
from sheepfs.cluster import restored_maps
from sheepfs.core.errors import CorruptError, HeldElsewhereError, SheepError, TerminalError
from sheepfs.core.seen import HighestSeen
from sheepfs.metadata.claims import Claims
from sheepfs.runtime.callbacks import read_bytes
from sim.packed_cluster import DISK, noise, told
from sim.stories import change
from sim.test_adoption import assert_all_stays, id_of, release_with_yes
from sim.test_restored_metadata import exported, mounted, restore
from sim.test_use_before_adoption import create_empty

EMPTY, GROWN = "empty.raw", "grown.raw"


@asynccontextmanager
async def restored(world, cold):
    """After the export, one disk got its first data, and another one grew."""
    await create_empty(cold, EMPTY, GROWN)
    await cold.write(0, noise(1), GROWN)
    export = await exported(world)
    await cold.write(0, noise(2), EMPTY)
    await cold.mount.resize(await id_of(cold, GROWN), 2 << 20)
    cold.content[GROWN] = cold.content[GROWN].ljust(1 << 20, b"\0")
    await cold.write(1 << 20, noise(3), GROWN)
    await restore(world, cold, export)
    async with mounted(world, cold):
        await world.wait_whole()
        yield


async def check_images(cold):
    access = Access(cold.mount)
    for name, content in cold.content.items():
        image = await access.image(await access.find(name))
        assert image.size >= len(content)
        assert await image.read(0, len(content)) == content


@slow
@told()
async def test_the_release_is_refused_while_a_disk_would_lose_data(world, cold):
    async with restored(world, cold):
        with (
            mock.patch.object(MapSurvey, "read", side_effect=CorruptError("damaged")),
            pytest.raises(TerminalError, match=f"{EMPTY} would lose"),
        ):
            await release_with_yes(cold)
        with mock.patch.object(Claims, "check_not_open", side_effect=HeldElsewhereError("open")):
            with pytest.raises(TerminalError, match=f"{EMPTY} would lose"):
                await release_with_yes(cold)
            await cold.write(0, noise(4), EMPTY)
            with pytest.raises(TerminalError, match=f"{GROWN} would lose"):
                await release_with_yes(cold)
        assert world.map().restore
        async with cold.attached():
            await release_with_yes(cold)
        assert (await Access(cold.mount).find(GROWN)).size >= len(cold.content[GROWN])
        await check_images(cold)


@in_soak
@told()
async def test_the_release_keeps_the_later_data_of_disks_in_the_trash(world, cold):
    async with restored(world, cold):
        deleted = [await cold.mount.catalog.vdis.delete(name) for name in (EMPTY, GROWN)]
        await release_with_yes(cold)
        await cold.until("the mount knows", lambda: not cold.mount.router.map.restore)
        for record in deleted:
            await cold.mount.catalog.trash.restore(record.id)
        cold.mount.names_changed()
        await assert_all_stays(world, cold)


@in_soak
@told()
async def test_a_record_counts_as_restored_before_any_node_has_reported(world, cold):
    async with restored(world, cold):
        early = world.map().restore._replace(seen=HighestSeen())
        _, old, _ = await cold.mount.catalog.vdis.find(EMPTY)
        new = await cold.mount.catalog.vdis.create("new.raw", 1 << 20, 3)
        assert early.covers(old.layer)
        assert not early.covers(new.layer)


@in_soak
@told()
async def test_an_image_and_an_export_have_all_later_data(world, cold):
    async with restored(world, cold):
        await check_images(cold)
        access = Access(cold.mount)
        for name, content in cold.content.items():
            async with held(access, await access.find(name)) as source:
                assert source.size >= len(content)
                assert await source.read(0, len(content)) == content


@slow
@told()
async def test_an_image_that_cannot_attach_has_all_later_data(world, cold):
    async with restored(world, cold):
        with mock.patch.object(Claims, "check", side_effect=HeldElsewhereError("may be in use")):
            await check_images(cold)


@in_soak
@told()
async def test_the_image_of_a_moved_disk_fails_and_does_not_hinder_its_swap(world, cold):
    export = await exported(world)
    await cold.mount.change_class(await id_of(cold), "ssd")
    await cold.until("the old pool is empty", lambda: not any(map(cold.objects, cold.members)))
    await restore(world, cold, export)
    async with mounted(world, cold):
        await world.wait_whole()
        with trio.fail_after(60), pytest.raises(SheepError):
            await check_images(cold)
        # Mounts would keep attaching an unclean disk, to resync a map that is gone.
        assert (await cold.mount.catalog.vdis.find(DISK))[1].clean
        (found,) = (await adopt(cold.mount)).disks
        await swap_contents(cold.mount, DISK, found.name)
        await check_images(cold)


@in_soak
@told()
async def test_a_read_gets_no_zeros_when_etcd_times_out(world, cold):
    async with restored(world, cold), cold.mount.opened(await id_of(cold, EMPTY)) as volume:
        reads = volume._stored
        await reads.refresh_record()
        assert not await reads.look_again(patience_s=0)
        assert await read_bytes(volume, 0, 4096) == cold.content[EMPTY]


@in_soak
@told()
async def test_a_read_outlasts_the_slow_attach_of_another_host(world, cold):
    real, is_attaching = restored_maps._ask_members, trio.Event()

    async def ask_slowly(*arguments):
        is_attaching.set()
        await trio.sleep(restored_maps.PATIENCE_S - 1)
        return await real(*arguments)

    async with restored(world, cold):
        writer, vdi = cold.mount, await id_of(cold, EMPTY)
        with mock.patch.object(restored_maps, "_ask_members", ask_slowly):
            async with mounted(world, cold), trio.open_nursery() as nursery:
                nursery.start_soon(change, writer, EMPTY, 4096, noise(4))
                await is_attaching.wait()
                async with cold.mount.opened(vdi) as volume:
                    assert await read_bytes(volume, 0, 4096) == cold.content[EMPTY]


@in_soak
@told()
async def test_a_disk_that_may_have_later_data_shows_a_block(world, cold):
    async with restored(world, cold):
        found = await cold.mount.lookup(EMPTY)
        assert found.allocated
        async with cold.mount.opened(found.id) as volume:
            assert volume.attributes().allocated
