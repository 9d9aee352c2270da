"""Seeks, discards and truncation cost no request for each object, and leave no object behind."""

from __future__ import annotations

from array import array
from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from fakes.static_cluster import static_cluster
from fakes.static_mount import LAYER, StaticMount, StaticRecord
from fakes.waiting import wait_until
from sheepfs.core.errors import ObjectNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object, index_of
from sheepfs.core.map_page import format_pages
from sheepfs.core.wire import Op
from sheepfs.net.link import Link
from sheepfs.runtime.journal import Journal
from sheepfs.volume.holes import seek
from sheepfs.volume.vdimap import VdiMap

OBJECTS = 120
SIZE = OBJECTS * OBJECT_SIZE
DATA = b"a" * BLOCK_SIZE
FULL = (1 << 1024) - 1
TIB_OBJECTS = 1 << 18


class StoredDisk:
    """A stored map and its objects' bitmaps (None: a hole). A request takes one second."""

    def __init__(self, bitmaps):
        self.bitmaps = bitmaps
        self.size = len(bitmaps) * OBJECT_SIZE
        self.map = VdiMap(LAYER, 1, self)
        self.asked = 0

    async def fetch(self, oid, offset, length):
        await trio.sleep(1)
        bitmaps = self.bitmaps[offset // 8 : (offset + length) // 8]
        owners = array("Q", [0 if bitmap is None else LAYER for bitmap in bitmaps])
        return format_pages(owners).ljust(length, b"\0")

    async def extents(self, oid):
        await trio.sleep(1)
        return b"\xff" * 128

    async def bitmap(self, oid):
        self.asked += 1
        await trio.sleep(1)
        return self.bitmaps[index_of(oid)].to_bytes(128, "little")

    async def seek(self, offset, *, data):
        found = await seek(self.map, self.bitmap, self.size, offset, data=data)
        return self.size if found is None else found

    async def ranges(self):
        found, end = [], 0
        while (start := await self.seek(end, data=True)) < self.size:
            end = await self.seek(start, data=False)
            assert start < end
            found.append((start // BLOCK_SIZE, end // BLOCK_SIZE))
        return found


@pytest.mark.parametrize(
    ("bitmap", "data"), [(FULL, False), (0, True), (None, True)], ids=["full", "zeros", "holes"]
)
async def test_a_seek_over_a_tebibyte_takes_a_few_round_trips(autojump_clock, bitmap, data):
    disk = StoredDisk([bitmap] * TIB_OBJECTS)
    await disk.seek(0, data=data)
    assert trio.current_time() <= 6
    assert disk.asked <= 10


@given(
    st.lists(
        st.tuples(st.sampled_from([None, 0, 1, 6, FULL - 1, FULL]), st.integers(1, 9)), max_size=6
    )
)
def test_a_copy_gets_all_data_and_no_hole_of_the_map(runs):
    disk = StoredDisk([bitmap for bitmap, count in runs for _ in range(count)])
    ranges = trio.run(disk.ranges, clock=trio.testing.MockClock(autojump_threshold=0))
    copied = sum((1 << end) - (1 << start) for start, end in ranges)
    for index, bitmap in enumerate(disk.bitmaps):
        part = copied >> 1024 * index & FULL
        assert part == 0 if bitmap is None else part & bitmap == bitmap


async def test_full_objects_do_not_hide_the_holes_of_thin_ones_behind_them(autojump_clock):
    ranges = await StoredDisk([FULL] * 6 + [1] * 100).ranges()
    assert sum(end - start for start, end in ranges) < 9 * 1024


async def test_a_lost_object_is_not_a_hole(autojump_clock):
    async def lost(oid):
        raise ObjectNotFoundError("no replica has it")

    disk = StoredDisk([None, 1, None])
    disk.bitmap = lost
    assert await disk.ranges() == [(1024, 2048)]


@asynccontextmanager
async def written(path):
    """Yield a holder that does not know the versions of its disk's objects yet."""
    async with static_cluster(path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord(SIZE))
        await mount.start()
        for index in range(OBJECTS):
            await mount.write_back(index * OBJECT_SIZE, DATA)
        await mount.volume.detach()
        await mount.volume.attach()
        yield mount


def stored(mount):
    """Return the indexes of the first layer's objects that any node has."""
    stores = [node.store for node in mount.cluster.nodes.values()]
    return [i for i in range(OBJECTS) if any(s.get(data_object(LAYER, i)) for s in stores)]


@pytest.mark.parametrize("truncates", [False, True])
async def test_objects_are_given_up_at_once_and_deleted_later(tmp_path, monkeypatch, truncates):
    calls, call = Counter(), Link.call

    async def count(link, op, *arguments, **fields):
        calls[op] += 1
        return await call(link, op, *arguments, **fields)

    async with written(tmp_path) as mount:
        monkeypatch.setattr(Link, "call", count)
        await (mount.volume.resize(10) if truncates else mount.volume.punch(10, SIZE))
        await mount.flush()
        assert calls[Op.STAT] <= 4
        assert len(stored(mount)) > OBJECTS // 2
        await wait_until(lambda: stored(mount) == [0])
        assert (await mount.read(0, BLOCK_SIZE)).rstrip(b"\0") == DATA[:10]


async def test_closing_the_gate_does_not_wait_for_all_deletions(tmp_path):
    async with written(tmp_path) as mount:
        await mount.volume.punch(0, SIZE)
        await mount.flush()
        async with mount.held.gate.held():
            assert len(stored(mount)) > OBJECTS // 2
        await wait_until(lambda: not stored(mount))


async def test_a_late_deletion_spares_what_was_written_since(tmp_path):
    async with written(tmp_path) as mount:
        flusher = mount.held.flusher
        may_delete, flusher.may_delete = flusher.may_delete, lambda: False
        await mount.volume.punch(0, SIZE)
        await mount.flush()
        await mount.write(BLOCK_SIZE, DATA)
        snapshot = await mount.snapshot()
        await mount.volume.punch(0, SIZE)
        flusher.may_delete = may_delete
        await mount.rollback(snapshot)
        await mount.flush()
        await wait_until(lambda: not flusher.undeleted)
        assert stored(mount) == [0]
        assert await mount.read(0, 2 * BLOCK_SIZE) == bytes(BLOCK_SIZE) + DATA


@pytest.mark.parametrize("ending", ["detach", "death", "restart"])
async def test_the_next_holder_deletes_what_the_last_one_left(tmp_path, monkeypatch, ending):
    monkeypatch.setattr("sheepfs.volume.attached.DELETE_AT_DETACH_S", 0)
    async with written(tmp_path) as mount:
        await mount.volume.punch(OBJECT_SIZE, SIZE)
        if ending != "restart":
            await mount.flush()
        await (mount.volume.detach() if ending == "detach" else mount.end())
        assert len(stored(mount)) > OBJECTS // 2
        assert not mount.etcd.record.clean
        successor = StaticMount(mount.cluster, mount.etcd, mount if ending == "restart" else None)
        await (await successor.start()).resync()
        assert stored(mount) == [0]
        assert mount.etcd.record.clean


async def test_a_tool_deletes_everything_before_it_detaches(tmp_path, monkeypatch):
    monkeypatch.setattr("sheepfs.volume.attached.DELETE_AT_DETACH_S", 0)
    monkeypatch.setattr("sheepfs.volume.attached.DISCARD_PATIENCE_S", 0)
    monkeypatch.setattr("sheepfs.volume.flusher.DISCARDS_PER_FLUSH", 16)
    async with written(tmp_path) as mount:
        await mount.volume.detach()
        mount.journal = Journal()
        await mount.volume.punch(0, SIZE)
        await mount.volume.detach()
        assert not stored(mount)
        assert mount.etcd.record.clean


async def test_a_discard_frees_space_without_a_flush_if_a_node_is_full(tmp_path, monkeypatch):
    monkeypatch.setattr("sheepfs.volume.flusher.FLUSH_EVERY_S", 3600)
    async with written(tmp_path) as mount:
        monkeypatch.setattr(type(mount.held.replicator.sender), "has_room", lambda *_: False)
        await mount.volume.punch(0, SIZE)
        await wait_until(lambda: not stored(mount))
