"""Blocks are read in batches; whatever goes wrong with one is left to READ."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from e2e.soak import slow
from fakes.drive import Drive
from fakes.static_cluster import StaticCluster, counted, static_cluster
from fakes.static_mount import LAYER, StaticMount, StaticRecord
from fakes.waiting import wait_until
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object, map_object
from sheepfs.core.wire import MAX_READS, READS_ROW, Op
from sheepfs.kernels import block_reads
from sheepfs.replication.read_batches import ReadsFrame
from sheepfs.runtime import poller
from sheepfs.runtime.callbacks import read_bytes
from storaged.replica import batched_reads
from storaged.replica.batched_reads import BatchedReads
from storaged.replica.damage import DAMAGED
from storaged.store.format import block_sum
from storaged.store.streams import Streams
from unit.sheepfs.replication.page_cache import evict
from unit.storaged.replica.cold_reads import make_cold, put_in_place

OID = data_object(LAYER, 0)
BLOCKS = [bytes([n]) * BLOCK_SIZE for n in range(MAX_READS + 6)]
"""The first one is a hole."""
ALL = range(len(BLOCKS) - 1, -1, -1)
"""Backwards, because streams are not batched."""


@pytest.fixture(params=[poller.run, trio.run], ids=["ring", "threads"])
def run(request: pytest.FixtureRequest) -> Callable[[Callable[[], Awaitable[None]]], None]:
    return request.param  # type: ignore[no-any-return]


@asynccontextmanager
async def written(path: Path) -> AsyncIterator[tuple[StaticCluster, StaticMount]]:
    async with static_cluster(path) as (cluster, _):
        for node in cluster.nodes.values():
            meter = partial(getattr, node.server.traffic, "read")
            reads = BatchedReads(node.replica, meter, cluster.nursery)
            node.server.handlers[Op.READS] = reads.handle
            node.server.offer.pop("view", None)
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await mount.write(0, b"".join(BLOCKS))
        await mount.flush()
        await put_in_place(*cluster.nodes.values())
        with trio.fail_after(30):
            yield cluster, mount


async def read_together(mount: StaticMount, blocks: range) -> None:
    found: list[tuple[int, int, bytes]] = []

    def done(block: int, code: int, buffers: Any) -> None:
        found.append((block, code, b"".join(buffers)))

    def answer(served: Any, left: Any) -> None:
        for block, data in served.items():
            done(block, 0, [data])
        for block in left:
            mount.volume.read(block * BLOCK_SIZE, BLOCK_SIZE, partial(done, block))

    mount.volume.read_many({block: (block * BLOCK_SIZE, BLOCK_SIZE) for block in blocks}, answer)
    await wait_until(lambda: len(found) >= len(blocks))
    assert sorted(found) == [(block, 0, BLOCKS[block]) for block in sorted(blocks)]


def source(cluster: StaticCluster, mount: StaticMount) -> Any:
    link = mount.volume._reads.objects.source(OID, *mount.router.map.place(OID))
    return cluster.nodes[link.node]


@slow
@pytest.mark.parametrize("state", ["cached", "cold", "partly cold", "inherited"])
def test_blocks_that_are_read_together_share_frames(tmp_path: Path, run: Any, state: str) -> None:
    async def main() -> None:
        async with written(tmp_path) as (cluster, mount):
            node = source(cluster, mount)
            if state == "inherited":
                await mount.snapshot()
                await mount.write(BLOCK_SIZE, BLOCKS[1])
            elif state != "cached":
                evict(node.path / Drive(node.path).spots(OID, 1)[0].path)
            if state == "partly cold":
                await read_together(mount, ALL[::3])
            single, batches = counted(cluster), counted(cluster, Op.READS)
            before = node.server.traffic.read.count
            await read_together(mount, ALL)
            assert (len(single), len(batches)) == (0, 2)
            assert node.server.traffic.read.count == before + len(BLOCKS)
            await wait_until(lambda: node.server.statistics()["held_bytes"] == 0)

    run(main)


async def test_reads_of_any_size_are_rows_if_they_fit_a_frame(tmp_path: Path) -> None:
    async with written(tmp_path) as (cluster, mount):
        single, batches = counted(cluster), counted(cluster, Op.READS)
        meters = [node.server.traffic.read for node in cluster.nodes.values()]
        before, most = sum(meter.count for meter in meters), MAX_READS * BLOCK_SIZE
        for offset, length in (0, 8192), (4096, 65536), (4095, 2), (0, most), (1, most):
            assert not single
            assert await mount.read(offset, length) == b"".join(BLOCKS)[offset:][:length]
        assert (len(single), len(batches)) == (1, 4)
        assert sum(meter.count for meter in meters) == before + 5


def test_a_read_may_be_spread_over_several_replies() -> None:
    answers, link, buffer = [], Mock(pending={}), memoryview(bytearray(4 * BLOCK_SIZE))
    frame = ReadsFrame(lambda got, left: answers.append(({k: bytes(got[k]) for k in got}, left)))
    frame.add(7, OID, 3, 0, 5, 2 * BLOCK_SIZE)  # Rows 0 to 2.
    frame.add(8, OID, 3, 0, 0, 2 * BLOCK_SIZE)  # Rows 3 and 4.
    frame.add(9, OID, 3, 0, 0, BLOCK_SIZE)
    frame.send(link)
    for rows, declined in ([1, 5], 1 << 3), ([0, 2, 4], 0):
        payload = buffer[: len(rows) * BLOCK_SIZE]
        payload[:] = b"".join(BLOCKS[row] for row in rows)
        header = Mock(status=0, version=sum(1 << row for row in rows), prev=declined)
        frame.take_reply(link, header, payload)
    assert answers == [({9: BLOCKS[5]}, []), ({7: b"".join(BLOCKS)[5:][: 2 * BLOCK_SIZE]}, [8])]


def test_a_damaged_block_comes_from_another_member_and_is_repaired(
    tmp_path: Path, run: Any
) -> None:
    async def main() -> None:
        async with written(tmp_path) as (cluster, mount):
            node = source(cluster, mount)
            Drive(node.path).rot(OID, 5)
            await read_together(mount, ALL)
            await wait_until(lambda: node.replica.counters.corrupt_blocks)

    run(main)


async def test_damage_is_recorded_even_if_the_client_does_not_ask_again(tmp_path: Path) -> None:
    async with written(tmp_path) as (cluster, mount):
        node, cluster_map = cluster.nodes[1], mount.router.map
        Drive(node.path).rot(OID, 5)
        row = READS_ROW.pack(OID, *cluster_map.place(OID), 5 * BLOCK_SIZE)
        header, _ = await mount.router.links[1].call(Op.READS, row, epoch=cluster_map.epoch)
        assert header.prev == 1
        assert node.replica.local.damage.get(OID, DAMAGED)


@pytest.mark.parametrize("fields", [{}, {"version": 1}, {"prev": 1 << 9}, {"status": 1}])
async def test_a_malformed_reply_is_not_believed(tmp_path: Path, fields: dict[str, int]) -> None:
    async with written(tmp_path) as (cluster, mount):
        handlers = source(cluster, mount).server.handlers
        handlers[Op.READS] = lambda client, header, _: client.reply(header, b"", **fields)
        await read_together(mount, ALL[:4])


async def test_reads_go_on_when_their_node_is_lost(tmp_path: Path) -> None:
    async with written(tmp_path) as (cluster, mount):
        handlers = source(cluster, mount).server.handlers
        handlers[Op.READS] = lambda client, *_: client.connection.close()
        await read_together(mount, ALL[:4])


async def test_each_row_passes_the_gate(tmp_path: Path) -> None:
    async with written(tmp_path) as (cluster, mount):
        link, (pool, pg) = mount.router.links[1], mount.router.map.place(OID)
        call = partial(link.call, Op.READS, epoch=mount.router.map.epoch)
        row = READS_ROW.pack(OID, pool, pg, BLOCK_SIZE)
        for bad in (pool, 0xFFFF, 0), (9, pg, 0), (pool, pg, 1), (pool, pg, OBJECT_SIZE):
            header, _ = await call(row + READS_ROW.pack(OID, *bad))
            assert (header.version, header.prev) == (0, 2)
        holder = mount.held.replicator
        cluster.nodes[1].replica.fences.tokens[holder.vdi] = 2
        for fields in {"epoch": 0}, {"epoch": 99}, {"vdi": holder.vdi, "token": 1}:
            header, data = await call(row, **fields)
            assert (header.version, header.prev, data) == (0, 1, b"")


async def test_a_peering_group_serves_no_data_whatever_the_frame_names(tmp_path: Path) -> None:
    async with written(tmp_path) as (cluster, mount):
        group, gate = mount.router.map.place(OID), cluster.nodes[1].replica.gate
        gate.set_map(gate.map)
        gate.peering.add(group)
        row = READS_ROW.pack(OID, *group, BLOCK_SIZE)
        fields = {"epoch": gate.map.epoch, "oid": map_object(LAYER, 0)}
        header, data = await mount.router.links[1].call(Op.READS, row, **fields)
        assert (header.version, header.prev, data) == (0, 1, b"")


@pytest.mark.parametrize("size", [0, 17, 16 * (MAX_READS + 1)])
async def test_a_malformed_request_is_refused(tmp_path: Path, size: int) -> None:
    async with written(tmp_path) as (_, mount):
        with pytest.raises(SheepError, match="reads in a payload"):
            await mount.router.links[1].call(Op.READS, bytes(size))


class HungRing:
    """Finds only the last block cached, and never ends a batch with another one."""

    def __init__(self, never_readable: int) -> None:
        self.never_readable = never_readable
        self.ended: list[tuple[Any, int]] = []

    def fileno(self) -> int:
        return self.never_readable

    def start(self, rows: bytes, out: bytearray, key: Any) -> int:
        if block_reads.ROW.unpack_from(rows)[2] == block_sum(BLOCKS[-1]):
            out[:] = BLOCKS[-1]
            self.ended.append((key, 1))
        return 0

    def collect(self) -> list[tuple[Any, int]]:
        ended, self.ended = self.ended, []
        return ended


class FullRing(HungRing):
    """Has no room after its first batch, which never ends."""

    is_full = False

    def start(self, rows: bytes, out: bytearray, key: Any) -> Any:
        was_full, self.is_full = self.is_full, True
        return None if was_full else 0


@pytest.mark.parametrize("ring", [HungRing, FullRing])
def test_cached_reads_do_not_hide_a_hung_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ring: type[HungRing]
) -> None:
    descriptors = [os.eventfd(0) for _ in range(3)]
    unused = iter(descriptors)
    monkeypatch.setattr(batched_reads, "_Ring", lambda _: ring(next(unused)))

    async def main() -> None:
        async with written(tmp_path) as (cluster, mount):
            work = source(cluster, mount).replica.local.disk
            await wait_until(lambda: not work.is_busy)
            mount.volume.read(BLOCK_SIZE, BLOCK_SIZE, lambda *_: None)
            await wait_until(lambda: work.is_busy)
            for looks in range(3):
                await read_together(mount, ALL[:1])
                assert work.look(None) == looks

    poller.run(main)
    for fd in descriptors:
        os.close(fd)


async def test_a_stream_has_its_next_objects_fetched_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with written(tmp_path) as (cluster, mount):
        for index in range(6):
            await mount.write(index * OBJECT_SIZE, b"a" * OBJECT_SIZE)
        await mount.flush()
        fetched: list[tuple[int, int, int]] = []

        def ahead_of(_: Streams, oid: int, first: int, end: int) -> int:
            fetched.append((oid, first * BLOCK_SIZE, (end - first) * BLOCK_SIZE))
            return end

        await put_in_place(*cluster.nodes.values())
        monkeypatch.setattr(Streams, "ahead", ahead_of)
        for node in cluster.nodes.values():
            make_cold(node, monkeypatch)
        step = OBJECT_SIZE // 4
        for offset in range(0, 3 * OBJECT_SIZE, step):
            await read_bytes(mount.volume, offset, step)
        await wait_until(lambda: len(fetched) == 12 + 3)
        ahead = sorted(each for each in fetched if each[2] != step)
        assert ahead == [(data_object(LAYER, index), 0, OBJECT_SIZE) for index in (2, 3, 4)]
