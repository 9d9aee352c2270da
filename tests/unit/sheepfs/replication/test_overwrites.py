"""Batches of cached writes, from the volume to the nodes' files."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from e2e.soak import slow
from fakes.static_cluster import StaticCluster
from fakes.static_mount import StaticMount
from fakes.waiting import wait_until
from sheepfs.core.errors import Status
from sheepfs.core.geometry import OBJECT_SIZE, data_object
from sheepfs.core.wire import FLAG_EARLY, Op, encode, prepare_writes
from sheepfs.net.link import next_request
from sheepfs.replication.object_writes import ObjectState
from sheepfs.runtime.callbacks import read_bytes
from sheepfs.volume.write_back import MOST_AHEAD
from unit.sheepfs.volume.cached_writes import BLOCK, burst, held_up, written_once


async def write_many(mount: StaticMount, writes: list[tuple[int, bytes]]) -> list[int]:
    """Return the errno of each write, once all have one."""
    codes = burst(mount, *zip(*writes, strict=True))
    await wait_until(lambda: None not in codes)
    return codes


def copies(cluster: StaticCluster, oid: int, length: int) -> set[bytes]:
    return {node.probe.read(oid, 0, length) for node in cluster.nodes.values()}


def only_object(mount: StaticMount) -> ObjectState:
    return mount.held.replicator.objects[data_object(mount.held.open_layer, 0)]


@pytest.mark.parametrize("seed", range(3))
async def test_batches_of_any_writes_take_effect_in_their_order(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    size = 24 * BLOCK
    async with written_once(tmp_path) as (cluster, mount):
        model = bytearray(rng.randbytes(16 * BLOCK).ljust(size, b"\0"))
        await mount.write(0, bytes(model))
        for _ in range(8):
            writes = []
            for _ in range(rng.randrange(1, 50)):
                offset = rng.randrange(20) * BLOCK + (rng.random() < 0.02) * 512
                length = rng.choice([1, 1, 1, 3]) * BLOCK
                data = bytes(length) if rng.random() < 0.1 else rng.randbytes(length)
                model[offset : offset + length] = data
                writes.append((offset, data))
            assert not any(await write_many(mount, writes))
            assert await mount.read(0, size) == model
            if rng.random() < 0.5:
                await mount.flush()
        await mount.flush()
        oid = only_object(mount).oid
        assert copies(cluster, oid, size) == {bytes(model)}
        used = sum(any(model[at : at + BLOCK]) for at in range(0, size, BLOCK))
        assert [node.store.get(oid).blocks for node in cluster.nodes.values()] == [used] * 3


async def test_plain_overwrites_are_counted_but_need_no_request_of_their_own(tmp_path, monkeypatch):
    async with written_once(tmp_path) as (cluster, mount):
        await mount.write(0, b"a" * BLOCK)
        node = cluster.nodes[1]
        monkeypatch.delitem(node.replica.handlers, Op.WRITE)
        meter = node.server.traffic.write
        count, size = meter.count, meter.bytes
        assert await write_many(mount, [(0, b"b" * BLOCK), (0, b"c" * 2 * BLOCK)]) == [0, 0]
        await mount.flush()
        assert (meter.count - count, meter.bytes - size) == (2, 3 * BLOCK)


async def test_a_batch_is_acknowledged_only_as_far_as_the_cache_allows(tmp_path: Path) -> None:
    async with written_once(tmp_path) as (cluster, mount):
        count = MOST_AHEAD + 5
        with held_up(cluster):
            offsets, data = [0] * count, [b"b" * BLOCK] * count
            codes = burst(mount, offsets, data)
            assert codes == [0] * MOST_AHEAD + [None] * 5
        await mount.flush()
        assert codes == [0] * count


@slow
@pytest.mark.parametrize(
    ("change", "status"),
    [
        ({}, Status.OK),
        ({"token": 0}, Status.BAD_REQUEST),
        ({"token": 1}, Status.FENCED),
        ({"epoch": 0}, Status.STALE_EPOCH),
        ({"epoch": 99}, Status.BUSY),
        ({"pg": 9999}, Status.BAD_REQUEST),
        ({"prev": 1}, Status.STALE_OBJECT),
        ({"offset": OBJECT_SIZE}, Status.BAD_REQUEST),
    ],
)
@pytest.mark.parametrize("count", [1, 2])
async def test_the_last_write_of_a_batch_is_checked_like_any_other(tmp_path, change, status, count):
    async with written_once(tmp_path) as (cluster, mount):
        await mount.write(0, b"a" * BLOCK)
        state, link, statuses = only_object(mount), mount.router.links[1], []
        fields = mount.held.replicator.fields(state.oid) | {"flags": FLAG_EARLY, "span": BLOCK}
        cluster.nodes[1].replica.fences.tokens[fields["vdi"]] = fields["token"] = 2
        frame, writes = next_request(), []
        for prev in range(state.version, state.version + count):
            is_last = len(writes) == count - 1
            own = fields | {"prev": prev, "version": prev + 1} | (change if is_last else {})
            request = next_request()
            link.pending[request] = lambda _, header, __: statuses.append(header.status)
            writes.append((encode(0, Op.WRITE, request, **own), b"b" * BLOCK))
        link.connection.send_prepared(*prepare_writes(frame, writes))
        await wait_until(lambda: len(statuses) == count)
        assert statuses == [Status.OK] * (count - 1) + [status]
        assert cluster.nodes[1].store.get(state.oid).version == state.version + statuses.count(0)


async def test_a_batch_waits_for_an_object_that_is_held(tmp_path: Path) -> None:
    async with written_once(tmp_path) as (cluster, mount):
        await mount.write(0, b"a" * BLOCK)
        node, oid = cluster.nodes[1], only_object(mount).oid
        async with node.replica.requests.holding(oid):
            await write_many(mount, [(0, b"b" * BLOCK), (0, b"c" * BLOCK)])
            await wait_until(lambda: len(node.replica.requests.waiting[oid]) == 2)
        await mount.flush()
        assert copies(cluster, oid, BLOCK) == {b"c" * BLOCK}


async def test_a_batch_waits_while_the_gate_is_held(tmp_path: Path) -> None:
    async with written_once(tmp_path) as (_, mount):
        async with mount.held.gate.held():
            codes = burst(mount, [0, 0], [b"b" * BLOCK] * 2)
            assert codes == [None, None]
            assert not mount.held.replicator.busy
        await wait_until(lambda: codes == [0, 0])


async def test_a_batch_leaves_a_snapshot_as_it_is(tmp_path: Path) -> None:
    async with written_once(tmp_path) as (_, mount):
        await write_many(mount, [(0, b"b" * BLOCK), (BLOCK, b"c" * BLOCK)])
        frozen = mount.frozen(await mount.snapshot())
        for letter in (b"d", b"e"):
            await write_many(mount, [(0, letter * BLOCK), (BLOCK, letter * BLOCK)])
            await mount.flush()
            assert await mount.read(0, 2 * BLOCK) == letter * 2 * BLOCK
        assert await read_bytes(frozen, 0, 2 * BLOCK) == b"b" * BLOCK + b"c" * BLOCK


async def test_no_batch_is_acknowledged_early_while_a_node_is_nearly_full(tmp_path: Path) -> None:
    async with written_once(tmp_path) as (_, mount):
        mount.router.links[2].has_room = False
        codes = burst(mount, [0, 0], [b"b" * BLOCK] * 2)
        assert codes == [None, None]
        await wait_until(lambda: codes == [0, 0])


async def test_the_next_process_writes_a_batch_that_no_node_got(tmp_path: Path) -> None:
    async with written_once(tmp_path) as (cluster, mount):
        for node in cluster.nodes.values():
            node.server.handlers[Op.WRITE] = lambda client, header, payload: None
        await write_many(mount, [(0, b"b" * 2 * BLOCK), (0, b"c" * BLOCK), (0, b"d" * BLOCK)])
        await mount.end()
        assert copies(cluster, data_object(mount.etcd.record.layer, 0), BLOCK) == {b"a" * BLOCK}
        for node in cluster.nodes.values():
            node.server.handlers[Op.WRITE] = node.replica.handle
        following = StaticMount(cluster, mount.etcd, mount)
        await following.start()
        await following.volume.attach()
        assert await following.read(0, 2 * BLOCK) == b"d" * BLOCK + b"b" * BLOCK
