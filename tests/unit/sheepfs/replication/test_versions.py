"""Versions that a holder learns in bulk, or keeps of evicted objects."""

from contextlib import asynccontextmanager

import pytest

from fakes.static_mount import LAYER
from fakes.waiting import wait_until
from sheepfs.core.geometry import OBJECT_SIZE, data_object, is_map_object
from sheepfs.core.wire import Op
from sheepfs.replication import replicator, versions
from unit.sheepfs.volume.cached_writes import BLOCK, written_once

OBJECTS = 48
LAST = data_object(LAYER, OBJECTS - 1)
B = b"b" * BLOCK


async def write_each(mount, count=OBJECTS):
    table = mount.held.replicator.table.versions
    for index in range(count):
        await mount.write(index * OBJECT_SIZE, B)
        await wait_until(lambda: not table._listing)
        if index % 4 == 0:
            await mount.flush()


@asynccontextmanager
async def attached_again(path):
    async with written_once(path) as (cluster, mount):
        await write_each(mount)
        await mount.volume.detach()
        await mount.volume.attach()
        yield cluster, mount, mount.held.replicator.table.versions


def count_stats(cluster):
    handlers, asked = cluster.nodes[1].server.handlers, []
    usual = handlers[Op.STAT]

    def stat(client, header, payload):
        asked.append(header.oid)
        usual(client, header, payload)

    handlers[Op.STAT] = stat
    return asked


@pytest.mark.parametrize(("run_objects", "runs"), [(256, 1), (16, 3)])
async def test_few_objects_are_asked_for(tmp_path, monkeypatch, run_objects, runs):
    monkeypatch.setattr(versions, "RUN_OBJECTS", run_objects)
    async with attached_again(tmp_path) as (cluster, mount, _):
        asked = count_stats(cluster)
        await write_each(mount)
        assert len(asked) == runs * (versions.MISSES + 1)


async def test_a_node_of_an_earlier_release_is_asked_for_a_list_only_once(tmp_path):
    async with attached_again(tmp_path) as (cluster, mount, _):
        handlers = cluster.nodes[1].server.handlers
        usual = handlers[Op.STAT]
        handlers[Op.STAT] = lambda client, header, payload: usual(client, header, b"")
        asked = count_stats(cluster)
        await write_each(mount)
        assert len(asked) == OBJECTS + 1


async def test_an_evicted_object_is_not_asked_for(tmp_path, monkeypatch):
    monkeypatch.setattr(replicator, "KNOWN_OBJECTS", 2)
    async with written_once(tmp_path) as (cluster, mount):
        asked = count_stats(cluster)
        for _ in range(2):
            await write_each(mount)
            assert len(mount.held.replicator.objects) < OBJECTS / 2
        assert not asked


async def test_snapshots_leave_only_the_objects_that_may_still_be_copied(tmp_path):
    async with written_once(tmp_path) as (cluster, mount):
        await write_each(mount)
        asked = count_stats(cluster)
        for _ in range(4):
            await mount.snapshot()
            await write_each(mount, OBJECTS // 2)
        await mount.snapshot()
        known = [oid for oid in mount.held.replicator.objects if not is_map_object(oid)]
        assert len(known) == OBJECTS
        await write_each(mount)
        assert not asked


async def test_an_evicted_object_is_not_asked_for_after_a_snapshot(tmp_path, monkeypatch):
    monkeypatch.setattr(replicator, "KNOWN_OBJECTS", 2)
    async with written_once(tmp_path) as (cluster, mount):
        await write_each(mount)
        for _ in range(2):
            await mount.snapshot()
            asked = count_stats(cluster)
            await write_each(mount)
            assert not [oid for oid in asked if not is_map_object(oid)]


async def test_a_forgotten_object_leaves_no_older_version(tmp_path):
    async with attached_again(tmp_path) as (_, mount, table):
        await write_each(mount)
        assert 0 < table.get(LAST) < mount.held.replicator.objects[LAST].version
        await mount.snapshot()
        await write_each(mount)
        await mount.snapshot()
        assert LAST not in mount.held.replicator.objects
        assert not table.get(LAST)


@pytest.mark.parametrize("how", ["newer", "missing"])
async def test_replicas_that_differ_are_not_taken_from_a_list(tmp_path, how):
    async with attached_again(tmp_path) as (cluster, mount, table):
        node = cluster.nodes[2]
        if how == "newer":
            node.probe.write(LAST, BLOCK, b"n" * BLOCK, node.store.get(LAST).version + 1)
        else:
            node.probe.delete(LAST)
        await write_each(mount, OBJECTS - 1)
        assert table.get(LAST - 1)
        assert not table.get(LAST)


async def test_a_wrong_version_is_refused_and_the_write_sent_again(tmp_path):
    async with attached_again(tmp_path) as (_, mount, table):
        table.note({LAST: 1})
        await mount.write((OBJECTS - 1) * OBJECT_SIZE + BLOCK, B)
        await mount.flush()
        assert await mount.read((OBJECTS - 1) * OBJECT_SIZE, 2 * BLOCK) == 2 * B


async def test_a_list_for_an_older_map_does_not_count(tmp_path):
    async with attached_again(tmp_path) as (cluster, mount, table):

        async def find_equal(oids):
            found = await mount.held.replicator.resyncer.find_equal(oids)
            assert LAST in found
            mount.held.replicator._map_changed(cluster.map, cluster.map)
            return found

        for _ in range(versions.MISSES):
            table.missed(LAST, find_equal)
        assert table._listing
        await wait_until(lambda: not table._listing)
        assert not table.get(LAST)


def test_the_table_is_bounded(monkeypatch):
    monkeypatch.setattr(versions, "MOST_PAGES", 2)
    table, oids = versions.Versions(None, None), [n * versions.PAGE_OBJECTS for n in range(3)]
    table.note(dict.fromkeys(oids, 7))
    assert list(map(table.get, oids)) == [0, 7, 7]
