"""Stories in which all nodes start on directories of the old format."""

import random

import pytest

from e2e.soak import always_or_in_soak, slow
from fakes.drive import Drive
from fakes.faulty_disk import FaultyDisk
from sheepfs.admin.repair.damage import accept_outdated
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, object_path, pool_of
from sheepfs.core.kv import Delete, Transaction
from sim.directories import copy_of, put_file
from sim.lost_logs import BLOCK, content_after_start, told
from sim.outages import LATER, NEW, OLD, ZEROS, assert_well, end, health, oldest, start
from storaged import daemon
from storaged.store import superblock
from storaged.store.disk import read_file, replace_file
from unit.storaged.store import helpers as released

pytestmark = slow
FLUSHED = [OLD, ZEROS, OLD, OLD, ZEROS]


def downgrade(node):
    """Give a stopped node its objects as files; return the release's open store."""
    new, block = node.disk, superblock.read(node.disk)
    etcd, positions = node.world.etcd, node.world.keys.positions  # The release recorded none.
    etcd.commit(Transaction([], [Delete(key) for key in etcd.keys if key.startswith(positions)]))
    node.disk = FaultyDisk()
    store = released.open_store(node.disk, cluster=block.cluster, node_uuid=block.uuid)
    store.directory.set_node_id(block.node)
    store.directory.set_epoch(block.epoch)
    if new.exists("served"):
        replace_file(node.disk, "served", read_file(new, "served"))
    for oid in Drive(new).objects():
        with Drive(new).view() as view:
            data = b"".join(view.blocks(oid, range(BLOCKS_PER_OBJECT))).rstrip(b"\0")
            store.mark([oid])
            store.write(oid, 0, data, view.version(oid), create=True, pool=pool_of(oid), pg=0)
    store.close()
    return released.open_store(node.disk, cluster="")


async def assert_all_have(world, oid, blocks):
    await end(world.nodes, "stop")
    for node in world.nodes:
        with Drive(node.disk).view() as view:
            assert list(view.blocks(oid, range(len(blocks)))) == blocks, node.name


@pytest.mark.parametrize("seed", always_or_in_soak(range(3), range(3, 30)))
def test_replicas_agree_after_a_power_cut_among_unflushed_writes(seed):
    async def story(world, cluster):
        await end(world.nodes)
        rng, oid = random.Random(seed), oldest(world.nodes[0])
        for node in world.nodes:
            (store := downgrade(node)).mark([oid])
            for number, data in [(0, NEW), (1, NEW), (2, LATER)][: rng.randint(1, 3)]:
                store.write(oid, number * BLOCK, data, store.get(oid).version + 1)
            if rng.random() < 0.5:
                store.begin_flush()
            node.disk.power_cut(rng)
        found = await content_after_start(world, cluster)
        for block, before, after in zip(found, FLUSHED, [NEW, NEW, LATER, OLD, ZEROS], strict=True):
            assert set(block) <= set(before + after)
        assert await health(cluster) == ""
        await assert_all_have(world, oid, found)

    told(story, 3 - seed % 3)


def test_dirty_copies_of_one_version_end_up_equal_without_being_used():
    async def story(world, cluster):
        await end(world.nodes)
        oid = oldest(world.nodes[0])
        for node, data in zip(world.nodes, (NEW, LATER), strict=True):
            downgrade(node).mark([oid])
            node.disk.kill()
            node.disk.replace_block(object_path(oid, 2, 0), 0, data)
        await start(world.nodes)
        await world.wait_whole()
        with Drive(world.nodes[0].disk).view() as view:
            (winner,) = view.blocks(oid, [0])
        assert winner in (NEW, LATER)
        await assert_all_have(world, oid, [winner])

    told(story, 2)


@pytest.mark.parametrize("hit", always_or_in_soak([0], [1]))
@pytest.mark.parametrize("is_dirty", [False, True])
@pytest.mark.parametrize("harm", ["rot", "emptied"])
def test_a_good_copy_wins_over_a_damaged_file(harm, is_dirty, hit):
    async def story(world, cluster):
        await end(world.nodes)
        oid = oldest(world.nodes[0])
        for node in world.nodes:
            downgrade(node).mark([oid] * is_dirty)
            node.disk.kill()
        disk, path = world.nodes[hit].disk, object_path(oid, 2, 0)
        disk.rot(path, 0) if harm == "rot" else put_file(disk, path, None)
        assert await content_after_start(world, cluster) == FLUSHED
        if is_dirty:
            await assert_all_have(world, oid, FLUSHED)

    told(story, 2)


@pytest.mark.parametrize("odd", always_or_in_soak([0], [1, 2]))
def test_two_dirty_copies_that_agree_overrule_a_third(odd):
    async def story(world, cluster):
        await end(world.nodes)
        oid = oldest(world.nodes[0])
        for number, node in enumerate(world.nodes):
            downgrade(node).mark([oid])
            node.disk.kill()
            node.disk.replace_block(object_path(oid, 3, 0), 0, LATER if number == odd else NEW)
        await start(world.nodes)
        await world.wait_whole()
        await assert_all_have(world, oid, [NEW])

    told(story, 3)


def test_a_daemon_reports_its_progress_and_a_stop_ends_it_between_two_files(monkeypatch):
    reports, convert = [], daemon.Daemon._convert

    async def convert_until_stopped(self, *arguments):
        def notify(report):
            reports.append(report)
            if "converting object files: 1 of 2" in report:
                self.stop()

        monkeypatch.setattr(daemon, "notify", notify)
        await convert(self, *arguments)

    async def story(world, cluster):
        await end(world.nodes)
        downgrade(world.nodes[0]).close()
        assert await content_after_start(world, cluster) == FLUSHED
        assert "STATUS=converting object files: 1 of 1 files" in reports[-1], "the second start"
        assert all("EXTEND_TIMEOUT_USEC" in report for report in reports)

    monkeypatch.setattr("storaged.legacy.room.BATCH_FILES", 1)
    monkeypatch.setattr(daemon.Daemon, "_convert", convert_until_stopped)
    told(story, 1)


def test_a_directory_from_before_the_conversion_is_behind_when_it_is_put_back():
    async def story(world, cluster):
        await end(world.nodes)
        oid = oldest(node := world.nodes[0])
        store = downgrade(node)
        backup = copy_of(node.disk)
        released.put(store, oid, 0, NEW)
        store.close()
        await start(world.nodes)
        await end(world.nodes, "stop")
        node.disk = backup
        # Converting a directory with more objects makes a longer log than the recorded one.
        store = released.open_store(backup, cluster="")
        for index in range(1, 40):
            released.put(store, oid + index, 0, OLD, create=True)
        store.close()
        await start(world.nodes)
        assert "behind" in await health(cluster)

    told(story, 1)


def test_nodes_that_each_lack_a_file_wait_and_then_pool_their_copies():
    async def story(world, cluster):
        await end(world.nodes)
        for node, oid in zip(world.nodes, Drive(world.nodes[0].disk).objects(), strict=True):
            downgrade(node).close()
            node.disk.unlink(object_path(oid, 2, 0))
        await start(world.nodes)
        assert "behind" in await health(cluster)
        await accept_outdated(cluster)
        await assert_well(world, cluster, [OLD, ZEROS, b""])

    told(story, 2)
