"""Stories about moves that no command waits for. The seeds of moves.py add deaths."""

from dataclasses import replace
from unittest.mock import patch

import pytest
import trio

from e2e.soak import in_soak, slow
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.health import health
from sheepfs.admin.repair import missing_copies
from sheepfs.admin.transfer.access import image_info
from sheepfs.cluster.holder_requests import RefusedByHolderError
from sheepfs.cluster.move_room import MoveRoom
from sheepfs.core.errors import NoSpaceError, TerminalError
from sheepfs.core.restore import Restore
from sheepfs.runtime.feedback import SHOW_NOTE
from sim.class_site import ON_HDD, ON_SSD, on_site, until
from sim.kernel import SimMount
from sim.open_files import DISK, commit, on_two_hosts, restart, written

pytestmark = slow


async def mounted(site):
    mount = SimMount(site.world, "idle")
    await mount.start()
    await until(lambda: mount.cluster)
    return mount


async def until_moved(site, disk):
    with trio.fail_after(60):
        while (await vdis.get(site.client, disk.id)).record.has_move:
            await trio.sleep(0.5)


async def findings(client):
    return {each.name for each in (await health.get_health(client)).findings}


def slowly():
    return patch.object(MoveRoom, "before_copy", lambda *_: trio.sleep(20))


@on_site
async def test_a_move_goes_on_by_itself_once_it_has_room(site, client):
    disk, notes = await site.disk("v.raw", "ssd", objects=10), []
    SHOW_NOTE.set(notes.append)
    await site.move_half(disk, "hdd")
    assert "is moving to 2 copies on hdd. The move goes on" in notes[0]

    async def admit(room):
        if room._pool == ON_HDD:
            raise NoSpaceError("full")

    with patch.object(MoveRoom, "admit", admit):
        mount = await mounted(site)
        while "move-stopped v.raw" not in await findings(client):
            await trio.sleep(1)
        assert (await vdis.get(client, disk.id)).device_class == "ssd"
    await until_moved(site, disk)
    await site.check_in(ON_HDD, disk)
    assert "move-stopped v.raw" not in await findings(client)
    mount.kill()


@on_site
async def test_cancelling_takes_a_move_back_and_ends_its_command(site, client):
    disk = await site.disk("v.raw", "ssd")
    clone = await snapshots.clone(client, disk.id, "clone.raw")

    async def is_cancelled(operation, *arguments):
        with pytest.raises(TerminalError, match="was cancelled"):
            await operation(client, clone.id, *arguments)

    for request in (vdis.flatten,), (vdis.set_copies, 1):
        with patch.object(MoveRoom, "before_copy", lambda *_: trio.sleep(1)):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(is_cancelled, *request)
                while not (await vdis.get(client, clone.id)).record.has_move:
                    await trio.sleep(0.1)
                assert not (await vdis.cancel_move(client, clone.id)).record.has_move
        await site.check_in(ON_SSD, clone)


@in_soak
@on_site
async def test_a_move_of_an_earlier_release_goes_on_unless_the_disk_is_doubtful(site, client):
    disk = await site.disk("v.raw", "ssd", objects=10)
    await vdis.set_copies(client, disk.id, 1)
    with trio.CancelScope() as scope:
        await vdis.set_copies(client, disk.id, 2, lambda *_: scope.cancel())
    update = client.catalog.vdis.update
    before = await update(disk.id, lambda r: replace(r, is_moving=False, doubt="restored"))
    mount = await mounted(site)
    await trio.sleep(10)
    assert (await vdis.get(client, disk.id)).record == before
    await update(disk.id, lambda r: replace(r, doubt=""))
    await until_moved(site, disk)
    await site.check_in(ON_SSD, disk)
    mount.kill()


@in_soak
@on_site
async def test_a_move_yields_to_a_rollback_and_a_deletion(site, client):
    disks = [await site.disk(name, "ssd", objects=10) for name in ("a.raw", "b.raw")]
    await snapshots.create(client, disks[0].id, "before")
    for disk in disks:
        await site.move_half(disk, "hdd")
    with slowly():
        mount = await mounted(site)
        await until(lambda: len(mount.cluster.volumes.held()) == len(disks))
        await trio.sleep(1)
        await snapshots.rollback(client, disks[0].id, "before")
        await vdis.delete(client, disks[1].id)
        await until(lambda: not mount.cluster.volumes.ids())
    await site.check_in(ON_SSD, disks[0])
    mount.kill()


@in_soak
@on_site
async def test_cp_shares_no_data_that_has_fewer_copies(site, client):
    disk = await site.disk("v.raw", "ssd")
    await vdis.set_copies(client, disk.id, 1)
    old = await snapshots.create(client, disk.id, "old")
    await vdis.set_copies(client, disk.id, 2)
    async with site.cluster.opened(old.id) as source, site.cluster.opened(disk.id) as target:
        assert await site.cluster.copy_range(source, 0, target, 0, disk.size) == disk.size
    await site.check_in(ON_SSD, disk)


@in_soak
def test_the_next_holder_does_not_revive_a_cancelled_move():
    @on_two_hosts
    async def story(mount, other, tool):
        async def lower():
            with pytest.raises(RefusedByHolderError, match="was cancelled"):
                await tool.change_copies(file.vdi, 1)

        file = await written(mount)
        volume = mount.cluster.volumes.get(file.vdi)
        async with trio.open_nursery() as nursery:
            with slowly():
                nursery.start_soon(lower)
                await trio.sleep(1)
                with trio.move_on_after(1):
                    await tool.cancel_move(file.vdi)
                assert volume.record.copies == 3
            await restart(mount)
        assert (await tool.catalog.vdis.get(DISK))[0].copies == 3


async def moved_by_a_mount(site, *names):
    """Return a mount that holds new disks only to move them, and the disks. Call it `slowly`."""
    disks = [await site.disk(name, "ssd", objects=10) for name in names]
    for disk in disks:
        with trio.move_on_after(5):
            await vdis.set_class(site.client, disk.id, "hdd")
    mount = await mounted(site)
    await until(lambda: len(mount.cluster.volumes.held()) == len(disks))
    await trio.sleep(1)
    return mount, disks


@in_soak
@on_site
async def test_a_move_yields_to_a_group_snapshot_with_a_disk_in_use(site, client):
    used, host = await site.disk("used.raw", "ssd"), SimMount(site.world, "vms")
    with slowly():
        mover, (moving,) = await moved_by_a_mount(site, "v.raw")
        await host.start()
        await commit(await host.open(used.name), b"a")
        taken = await snapshots.create_group(client, [moving.id, used.id], "both")
    await site.check(taken[0])
    await until_moved(site, moving)
    await site.check_in(ON_HDD, moving)
    mover.kill()
    host.kill()


@in_soak
@on_site
async def test_a_move_whose_host_lost_power_is_named_until_a_vm_or_unlock_takes_over(site, client):
    stopped, host = {"move-stopped a.raw", "move-stopped b.raw"}, SimMount(site.world, "vms")
    with slowly():
        mover, disks = await moved_by_a_mount(site, "a.raw", "b.raw")
        assert not stopped & await findings(client)
        mover.host.die(silent=True)
        with patch.object(type(mover.host), "die"):
            mover.kill()
    await host.start()
    await trio.sleep(40)
    assert stopped <= await findings(client)
    await commit(await host.open("a.raw"), b"\1")
    await vdis.unlock(client, "b.raw", force=True)
    assert not stopped & await findings(client)
    for disk in disks:
        await until_moved(site, disk)
        await site.check_in(ON_HDD, disk)
    host.kill()


@in_soak
@on_site
async def test_mounts_leave_a_move_alone_until_a_restore_is_released(site, client):
    disk = await site.disk("v.raw", "ssd", objects=10)
    await site.move_half(disk, "hdd")
    before = (await vdis.get(client, disk.id)).record
    mount = await mounted(site)
    router = mount.cluster.router
    restored = replace(router.map, restore=Restore(1, 1, None, None, was_in_use=False))
    with patch.object(router, "map", restored):
        await trio.sleep(10)
        assert (await vdis.get(client, disk.id)).record == before
    await until_moved(site, disk)
    await site.check_in(ON_HDD, disk)
    mount.kill()


@on_site
async def test_a_snapshot_during_a_raise_passes_the_wanted_copies_on(site, client):
    disk, notes = await site.disk("v.raw", "ssd"), []
    await vdis.set_copies(client, disk.id, 1)
    await snapshots.create(client, disk.id, "before")
    with slowly(), trio.move_on_after(5):
        await vdis.set_copies(client, disk.id, 2)
    half = await snapshots.create(client, disk.id, "half")
    assert (half.copies, image_info(half).copies) == (1, 2)
    clone = await snapshots.clone(client, half.id, "clone.raw")
    await snapshots.rollback(client, disk.id, "half")
    mount = await mounted(site)
    for each in disk, clone:
        await until_moved(site, each)
        await site.check_in(ON_SSD, each)
    SHOW_NOTE.set(notes.append)
    await snapshots.rollback(client, disk.id, "before")
    assert "sheepctl vdi copies v.raw 2" in notes[0]
    mount.kill()


@on_site
async def test_unread_maps_are_not_ok_and_the_status_reads_them_all(site, client):
    disk, read = await site.disk("v.raw", "ssd"), missing_copies.stored_layers
    for tag in "abcde":
        await snapshots.create(client, disk.id, tag)
    await vdis.set_copies(client, disk.id, 1)

    async def read_slowly(*arguments):
        await trio.sleep(missing_copies.READING_S + 0.1)
        return await read(*arguments)

    with patch.object(missing_copies, "_may_read_maps", lambda: False):
        assert "copies-not-visible" in await findings(client)
    with patch.multiple(missing_copies, READERS=1, stored_layers=read_slowly):
        assert (await health.get_health(client)).verdict == "degraded"
        found = (await health.get_status(client)).health
    assert found.verdict == "ok", found.findings
