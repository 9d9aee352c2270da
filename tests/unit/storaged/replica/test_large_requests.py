"""Large writes and reads between a mount and a node that both have threads for them."""

import ctypes
import os
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
import trio

from fakes.drive import Drive
from fakes.static_cluster import static_cluster
from fakes.static_mount import StaticMount, StaticRecord
from fakes.waiting import wait_until
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.runtime import buffers, poller
from storaged.store.format import EMPTY_TABLE, block_sums
from storaged.store.rows import HEADROOM
from storaged.store.segments import bulk_reads
from unit.storaged.replica.cold_reads import put_in_place
from unit.storaged.replica.test_batched_reads import OID

pytestmark = pytest.mark.usefixtures("free_buffers")

SIZE = 512 << 10
PARTS = [os.urandom(SIZE) for _ in range(4)]


@asynccontextmanager
async def written(path, parts, is_local=False):
    async with static_cluster(path) as (cluster, _):
        nodes = list(cluster.nodes.values())
        for node in nodes:
            staging = node.store._segments._state.staging
            staging.take = Mock(wraps=staging.take)
            if not is_local:
                node.server.offer.pop("view", None)
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        for number, part in enumerate(parts):
            await mount.write(number * SIZE, part)
        with trio.fail_after(60):
            yield nodes, mount


async def read_together(mount, count):
    """Return the first parts; None for one that the batch gives back."""
    found = {}

    def answer(served, left):
        found.update({key: bytes(data) for key, data in served.items()} | dict.fromkeys(left))

    mount.volume.read_many({n: (n * SIZE, SIZE) for n in range(count)}, answer)
    await wait_until(lambda: len(found) == count)
    return [found[n] for n in range(count)]


@pytest.mark.parametrize("is_local", [False, True])
def test_reads_see_holes_and_blocks_that_are_not_in_place(tmp_path, is_local):
    parts = [*PARTS[:3], bytes(BLOCK_SIZE) + PARTS[3][BLOCK_SIZE:]]

    async def main():
        async with written(tmp_path, parts, is_local) as (nodes, mount):
            copied = nodes[0].store._segments._state.staging.take.call_count
            assert copied == 1, "only the write with a hole needs a copy"
            assert await read_together(mount, 4) == parts
            await put_in_place(*nodes)
            await mount.write(SIZE, b"n" * BLOCK_SIZE)
            await mount.flush()
            parts[1] = b"n" * BLOCK_SIZE + parts[1][BLOCK_SIZE:]
            for _ in range(3):
                assert await read_together(mount, 4) == parts

    poller.run(main)


def test_only_deep_reads_are_direct_and_none_returns_damage(tmp_path, monkeypatch):
    monkeypatch.setattr(bulk_reads, "_read_into", direct := Mock(wraps=bulk_reads._read_into))

    async def main():
        async with written(tmp_path, PARTS) as (nodes, mount):
            await put_in_place(*nodes)
            assert await read_together(mount, 2) == PARTS[:2]
            assert not direct.called
            assert await read_together(mount, 4) == PARTS
            assert direct.call_count >= 4
            for node in nodes:
                Drive(node.path).rot(OID, 5)
            assert await read_together(mount, 4) == [None, *PARTS[1:]]

    poller.run(main)
    direct.reset_mock()


@pytest.mark.parametrize(
    ("size", "count", "other_size"),
    [(SIZE, buffers.COUNT, OBJECT_SIZE), (OBJECT_SIZE, buffers.OBJECT_COUNT, SIZE)],
)
def test_a_buffer_is_reused_only_when_its_last_view_is_gone(size, count, other_size):
    taken = list(iter(lambda: buffers.take(size), None))
    assert 0 < len(taken) <= count
    kept = buffers.keep(taken.pop()[:1])
    assert buffers.take(size) is None
    assert buffers.take(other_size)
    del kept
    assert buffers.take(size)


def test_memory_outside_the_pool_is_aligned_for_direct_reads(monkeypatch):
    monkeypatch.setattr(buffers, "take", lambda size_bytes: None)
    blocks = buffers.take_or_allocate(8 + SIZE)[8:]
    assert len(blocks) == SIZE
    assert ctypes.addressof(ctypes.c_char.from_buffer(blocks)) % BLOCK_SIZE == 0


def test_a_pull_keeps_only_an_objects_buffer_whose_blocks_a_thread_has_hashed(tmp_path):
    async def main():
        async with written(tmp_path, PARTS) as (nodes, _):
            await put_in_place(*nodes)
            peers = nodes[0].replica.peers
            link = peers.link(nodes[1].replica.gate.node)
            _, piece = await peers.pull(link, OID, EMPTY_TABLE, span=SIZE)
            _, whole = await peers.pull(link, OID, EMPTY_TABLE)
            await peers.pull(link, OID, EMPTY_TABLE, span=3 * SIZE)  # It must get another buffer.
            assert isinstance(piece, bytes)
            assert piece[HEADROOM:] == PARTS[0]
            blocks, data = whole[HEADROOM:], b"".join(PARTS)
            assert bytes(blocks) == data
            assert buffers.checksums_of(blocks)
            assert block_sums(blocks) == block_sums(memoryview(data))

    poller.run(main)


def test_checksums_hold_only_for_the_blocks_that_they_were_noted_for():
    data = buffers.take(2 * BLOCK_SIZE + 8)
    buffers.note_checksums(data[8:], checksums := b"c" * 16)
    assert buffers.checksums_of(data[8:]) == checksums
    assert not any(map(buffers.checksums_of, (data[:-8], data[-BLOCK_SIZE:], bytes(data[8:]))))
    del data
    assert buffers.checksums_of(buffers.take(2 * BLOCK_SIZE)) is None
