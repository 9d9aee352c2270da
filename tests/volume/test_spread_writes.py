"""Writes to many objects share their marks, and the requests for their versions."""

from collections import Counter
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
import trio

from fakes.static_cluster import static_cluster
from fakes.static_mount import LAYER, StaticMount, StaticRecord
from fakes.waiting import wait_until
from sheepfs.core.geometry import OBJECT_SIZE, data_object
from sheepfs.core.wire import Op
from sheepfs.replication import listed_versions
from sheepfs.replication.object_writes import EQUAL
from storaged.replica import marking

OBJECTS = 24
LAST = data_object(LAYER, OBJECTS - 1)


@pytest.fixture(autouse=True)
def _list_at_once(monkeypatch):
    monkeypatch.setattr(listed_versions, "FIRST_MISSES", 0)
    monkeypatch.setattr(listed_versions, "LIST_EVERY", 1)


@asynccontextmanager
async def attached_again(path):
    """Have a disk whose objects are neither marked nor known to its holder."""
    async with static_cluster(path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await write(mount, range(OBJECTS), b"a")
        await mount.volume.detach()
        for node in cluster.nodes.values():
            await node.replica.durability.flush()
            node.store.trim_marks()
        await mount.volume.attach()
        yield cluster, mount


async def write(mount, indexes, letter):
    for index in indexes:
        await mount.write(index * OBJECT_SIZE, letter * 4096)


async def list_all_groups(mount):
    await write(mount, range(OBJECTS // 2), b"b")
    await wait_until(lambda: not any(link.pending for link in mount.router.links.values()))


def counting(node):
    counts = Counter()
    for op in Op.STAT, Op.LIST:

        def count(client, header, payload, usual=node.server.handlers[op]):
            counts[header.op] += 1
            usual(client, header, payload)

        node.server.handlers[op] = count
    return counts


def is_opened_by_list(mount):
    state = mount.held.replicator.state(LAST)
    mount.held._versions.open(state)
    return state.replicas is EQUAL


async def test_listed_objects_are_written_without_asking_for_their_versions(tmp_path):
    async with attached_again(tmp_path) as (cluster, mount):
        await list_all_groups(mount)
        counts = counting(cluster.nodes[1])
        await write(mount, range(OBJECTS // 2, OBJECTS), b"b")
        assert not counts
        assert len({node.store.get(LAST).version for node in cluster.nodes.values()}) == 1
        assert await mount.read((OBJECTS - 1) * OBJECT_SIZE, 1) == b"b"


@pytest.mark.parametrize("field", ["version", "lineage", "damaged"])
async def test_an_object_whose_replicas_differ_gets_no_listed_version(tmp_path, field):
    async with attached_again(tmp_path) as (cluster, mount):
        entry = cluster.nodes[2].store.get(LAST)
        setattr(entry, field, getattr(entry, field) + 1)
        await list_all_groups(mount)
        assert not is_opened_by_list(mount)


async def test_a_list_is_void_once_its_group_has_changed(tmp_path):
    async with attached_again(tmp_path) as (cluster, mount):
        await list_all_groups(mount)
        cluster.publish([1, 2])
        mount.router.take_map(cluster.map)
        assert not is_opened_by_list(mount)


@pytest.mark.parametrize("is_busy", [False, True])
async def test_only_a_busy_span_is_marked_whole(tmp_path, monkeypatch, is_busy):
    if is_busy:
        monkeypatch.setattr(marking, "BUSY_BATCH", 1)
    async with attached_again(tmp_path) as (cluster, mount):
        store = cluster.nodes[1].store
        with patch.object(store, "mark", wraps=store.mark) as mark:
            await write(mount, range(OBJECTS), b"b")
        assert mark.call_count == (marking.BUSY_SPAN if is_busy else OBJECTS)
        assert store.is_marked(LAST)


async def test_a_region_in_which_many_spans_grow_is_marked_whole(tmp_path):
    async with static_cluster(tmp_path) as (cluster, _):
        mount, store = StaticMount(cluster, StaticRecord()), cluster.nodes[1].store
        await mount.start()
        await write(mount, [marking.REGION], b"a")
        async with trio.open_nursery() as nursery:
            for span in range(8):
                nursery.start_soon(write, mount, [span * marking.AHEAD], b"a")
        assert store.is_marked(data_object(LAYER, marking.REGION - 1))
        assert not store.is_marked(data_object(LAYER, 2 * marking.REGION - 1))
