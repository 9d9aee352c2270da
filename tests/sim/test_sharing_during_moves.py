"""`cp` shares only objects that stay as they are, although a move has a side layer."""

import errno

import pytest
import trio

from e2e.soak import in_soak, slow
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import OBJECT_SIZE, copies_of
from sheepfs.volume import crash_resync, mapping
from sheepfs.volume.volume import Volume
from sim.moving_disk import Disk, check_file
from sim.open_files import DISK, commit, on_two_hosts, restart

pytestmark = slow

COPY = "copy.raw"


async def disk_with_stopped_move(monkeypatch, mount, tool):
    disk = await Disk().fill(mount)
    monkeypatch.setattr(mapping, "_copy_up", lambda held, index, done: done(errno.EIO))
    with pytest.raises(SheepError):
        await tool.change_copies(disk.file.vdi, 2)
    return disk


async def copy_first_object(cluster, disk):
    copy = await cluster.create(COPY, 0o600, 0, 0)
    async with cluster.opened(disk.file.vdi) as source, cluster.opened(copy.id) as target:
        assert await cluster.copy_range(source, 0, target, 0, OBJECT_SIZE) == OBJECT_SIZE


@in_soak
@pytest.mark.parametrize("is_on_holder", [False, True])
def test_a_copy_shares_nothing_that_still_changes(monkeypatch, is_on_holder):
    @on_two_hosts
    async def story(mount, other, tool):
        disk = await disk_with_stopped_move(monkeypatch, mount, tool)
        await disk.commit(b"b", 0)
        await copy_first_object((mount if is_on_holder else other).cluster, disk)
        await disk.commit(b"c", 0)
        await check_file(other, COPY, {0: b"b"})


def test_after_a_freeze_the_record_names_every_layer_that_takes_writes(monkeypatch):
    """`cp` on a mount of release 0.4 or 0.5 reads the record only before the map."""

    @on_two_hosts
    async def story(mount, other, tool):
        disk = await disk_with_stopped_move(monkeypatch, mount, tool)
        for letter in b"b", b"c":
            await other.cluster.freeze(disk.file.vdi)
            record, _ = await tool.catalog.vdis.get(DISK)
            await disk.commit(letter, 0)
            layers = await mount.cluster.volumes.get(disk.file.vdi).entries(0, 1)
            assert layers[0] in (record.layer, record.next)


def test_a_copy_shares_nothing_that_has_moved_since_it_read_the_map(monkeypatch):
    entries = Volume.entries

    @on_two_hosts
    async def story(mount, other, tool):
        async def between_write_and_move(source, first, last):
            await disk.commit(b"b", 0)
            found = await entries(source, first, last)
            monkeypatch.undo()
            held = mount.cluster.volumes.get(disk.file.vdi).attached
            await mapping.rewrite(held, lambda layer: layer == found[0], lambda *_: None)
            await source.revalidate()  # This renews the record, but not the map.
            return found

        disk = await disk_with_stopped_move(monkeypatch, mount, tool)
        monkeypatch.setattr(Volume, "entries", between_write_and_move)
        await copy_first_object(other.cluster, disk)
        await check_file(other, COPY, {0: b"b"})


@in_soak
def test_a_copy_waits_until_the_replicas_of_a_crashed_side_layer_are_equal(monkeypatch):
    resync_all = crash_resync.resync_all

    async def slowly(*arguments):
        await trio.sleep(5)
        return await resync_all(*arguments)

    @on_two_hosts
    async def story(mount, other, tool):
        disk = await disk_with_stopped_move(monkeypatch, mount, tool)
        await disk.commit(b"b", 0)
        monkeypatch.setattr(crash_resync, "resync_all", slowly)
        await restart(mount, "kill", after_s=0)
        await disk.check_data()
        source = mount.cluster.volumes.get(disk.file.vdi)
        while source.record.next:
            await trio.sleep(0.1)
        assert source.is_resyncing
        await copy_first_object(mount.cluster, disk)
        assert not source.is_resyncing


@in_soak
def test_without_a_move_a_write_takes_a_shared_object_to_the_pool_of_its_disk():
    @on_two_hosts
    async def story(mount, other, tool):
        disk, cluster = await Disk().fill(mount), mount.cluster
        await cluster.clone(disk.file.vdi, COPY)
        file = await mount.open(COPY)
        await file.lock()
        await cluster.change_copies(file.vdi, 2)
        source, target = map(cluster.volumes.get, (disk.file.vdi, file.vdi))
        await cluster.copy_range(source, 0, target, 0, OBJECT_SIZE)
        assert copies_of((await target.entries(0, 1))[0]) == 3
        await commit(file, b"b", 0)
        assert await target.entries(0, 1) == {0: target.open_layer}
