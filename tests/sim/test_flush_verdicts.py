"""A flush fails only for writes that its holder has acknowledged, and health then says so."""

import errno

import pytest
import trio

from e2e.soak import slow
from sheepfs.volume import capture, flusher
from sim.open_files import DISK, LATE_S, commit, fails, on_two_hosts, restart, written
from sim.outages import end, health, start
from sim.power_cuts import cut_power
from sim.stories import MIB

pytestmark = slow


def unflushed_of(mount, file):
    return mount.cluster.volumes.get(file.vdi).attached.replicator.unflushed


@pytest.mark.parametrize("has_written", [False, True])
def test_the_heir_of_a_dead_host_answers_only_for_its_own_writes(has_written):
    async def story(dead, heir, _tool):
        await (await written(dead)).write(0, b"b" * 4096)
        await trio.sleep(0.1)
        dead.reboot()
        await trio.sleep(LATE_S)
        file = await heir.open(DISK)
        await file.lock()
        seen = await file.read(0, 1)
        if has_written:
            await file.write(0, b"c")
        assert unflushed_of(heir, file).groups
        await cut_power(heir.world)
        if has_written:
            with fails(errno.EIO):
                await file.fsync()
        else:
            assert await file.read(0, 1) == seen
            await commit(file, b"d")

    on_two_hosts(story)


def test_a_mount_that_dies_with_all_writes_flushed_loses_none_in_an_outage():
    async def story(mount, _other, _tool):
        file = await written(mount)
        await commit(file, b"b")
        mount.kill()
        await cut_power(mount.world)
        await mount.start()
        await commit(file, b"c")

    on_two_hosts(story)


def test_a_successor_answers_for_other_groups_only_until_it_has_started(monkeypatch):
    monkeypatch.setattr(flusher, "FLUSH_EVERY_S", 1000.0)

    async def story(mount, _other, tool):
        await tool.prepare_pool(1)
        await tool.catalog.vdis.create("single.raw", 4 * MIB, 1)
        file = await mount.open("single.raw")
        await commit(file, b"a")
        await file.write(0, b"b")
        await trio.sleep(0.1)
        ((pool, pg),) = unflushed_of(mount, file).groups
        await restart(mount)
        await trio.sleep(0.5)
        world = mount.world
        groups = world.map().pools[pool]
        node = next(group.sync for group in groups if group.sync != groups[pg].sync)[0]
        host = world.map().nodes[node].address.split(":")[0]
        await next(each for each in world.nodes if each.name == host).kill(power=True)
        while not any(group.lost for group in world.map().pools[pool]):
            await trio.sleep(0.1)
        await world.wait_whole()
        await file.fsync()
        assert await file.read(0, 1) == b"b"

    on_two_hosts(story)


def test_a_deletion_that_an_outage_may_have_undone_fails_no_flush():
    async def story(mount, _other, _tool):
        file = await written(mount)
        await file.punch(0, 4 * MIB)
        await file.fsync()
        unflushed = unflushed_of(mount, file)
        while not unflushed.groups:
            await trio.sleep(0.001)
        replicator = mount.cluster.volumes.get(file.vdi).attached.replicator
        await cut_power(mount.world)
        await commit(file, b"b")
        assert not replicator.left_all_equal, "the next holder must look for the object"

    on_two_hosts(story)


def test_a_snapshot_copies_its_map_again_after_an_outage_and_fails_no_flush(monkeypatch):
    async def story(mount, _other, tool):
        file = await written(mount)
        copy_map, copies = capture._copy_map, []

        async def copy_and_lose(*arguments):
            await copy_map(*arguments)
            copies.append(arguments)
            if len(copies) == 1:
                await cut_power(mount.world)

        monkeypatch.setattr(capture, "_copy_map", copy_and_lose)
        await mount.cluster.snapshot(file.vdi, "hourly")
        assert len(copies) == 2
        await commit(file, b"b")

    on_two_hosts(story)


def test_health_names_a_disk_whose_flushes_fail_until_it_is_closed():
    async def story(mount, _other, tool):
        file = await written(mount)
        await file.write(0, b"b")
        await cut_power(mount.world)
        await trio.sleep(3)
        for node in mount.world.nodes:  # A daemon that restarts has forgotten the report.
            await end([node], "stop")
            await start([node])
            await mount.world.wait_whole()
        await trio.sleep(3)
        assert (await health(tool)).startswith(f"the flushes of {DISK} fail: unflushed writes")
        with fails(errno.EIO):
            await file.close()
        await trio.sleep(3)
        assert await health(tool) == ""

    on_two_hosts(story)
