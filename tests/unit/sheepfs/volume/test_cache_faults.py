"""Cached writes that meet a full node, a loss, or the end of the mount's process."""

import random
from contextlib import asynccontextmanager

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.errors import NoSpaceError, Status
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.replication import postponed, stalls
from sheepfs.runtime.callbacks import OperationError
from unit.sheepfs.volume.cached_writes import BLOCK, written_once
from unit.sheepfs.volume.faults import ZEROS, B, C, Space, answer_writes, give_up_snapshot, restart

HOLE = 5 * BLOCK


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(postponed, "RETRY_S", 0.005)  # Less than it takes to undo an attempt.


@asynccontextmanager
async def refused_once(path):
    async with written_once(path) as (cluster, mount):
        await mount.volume.resize(2 * OBJECT_SIZE)
        space = Space(cluster)
        await mount.write_back(HOLE, B)
        await space.refuses()
        yield space, mount


async def test_a_flush_waits_for_room_and_the_stall_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(stalls, "STALL_LOG_S", 0.1)
    async with refused_once(tmp_path) as (space, mount):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mount.flush)
            nursery.start_soon(mount.write_back, HOLE + 1, b"later")
            await wait_until(lambda: "node 1 is full" in mount.volume.stalled)
            await mount.write_back(1, b"needs no room")
            assert await mount.read(HOLE - 2, 3) == b"\0\0b"
            assert len(nursery.child_tasks) == 2
            space.is_full = False
        assert await mount.read(HOLE, 7) == b"blaterb"
        assert not mount.volume.stalled


@pytest.mark.parametrize("how", ["block", "object", "truncate"])
async def test_a_write_that_waits_for_room_can_be_discarded(tmp_path, how):
    async with refused_once(tmp_path) as (_, mount):
        with trio.fail_after(DEADLINE_S):
            if how == "truncate":
                await mount.volume.resize(BLOCK)
                await mount.volume.resize(OBJECT_SIZE)
            else:
                await mount.volume.punch(*((HOLE, BLOCK) if how == "block" else (0, OBJECT_SIZE)))
        mount = await restart(mount)
        await mount.flush()
        assert await mount.read(HOLE, BLOCK) == ZEROS


async def test_requests_give_up_on_a_node_that_stays_full_but_the_write_does_not(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(postponed, "PATIENCE_S", 0.1)
    async with refused_once(tmp_path) as (space, mount):
        for request in (mount.flush, mount.snapshot, lambda: mount.write_back(HOLE, b"x")):
            with pytest.raises(OperationError, match="ENOSPC"):
                await request()
        monkeypatch.setattr(postponed, "PATIENCE_S", 60)
        space.is_full = False
        await mount.flush()
        assert await mount.read(HOLE, BLOCK) == B


async def test_a_disk_is_released_although_a_node_stays_full(tmp_path, monkeypatch):
    monkeypatch.setattr(postponed, "PATIENCE_S", 0.1)
    async with refused_once(tmp_path) as (_, mount):
        with trio.fail_after(DEADLINE_S), pytest.raises(NoSpaceError):
            await mount.volume.close()
        assert mount.etcd.holder is None
        assert not mount.etcd.record.clean


async def test_a_disk_released_while_a_node_is_full_stays_readable(tmp_path, monkeypatch):
    monkeypatch.setattr("sheepfs.volume.attached.DISCARD_PATIENCE_S", 10)
    monkeypatch.setattr(postponed, "PATIENCE_S", 0.1)
    async with refused_once(tmp_path) as (_, mount):
        mount.cluster.nodes[1].probe.fill()  # Repairs need room too.
        replicator = mount.held.replicator
        with trio.fail_after(DEADLINE_S), pytest.raises(NoSpaceError):
            await mount.volume.detach()
        assert not replicator.has_uneven
        mount = await restart(mount)
        assert await mount.read(0, BLOCK) == b"a" * BLOCK


async def test_a_seek_finds_a_write_that_waits_for_room(tmp_path, monkeypatch):
    monkeypatch.setattr(postponed, "PATIENCE_S", 3600)
    async with refused_once(tmp_path) as (_, mount):
        with trio.fail_after(DEADLINE_S):
            assert await mount.volume.seek_data(3 * BLOCK) == HOLE
            assert await mount.volume.seek_hole(HOLE) == HOLE + BLOCK


@gate_cases("0", "1")
@slow
@pytest.mark.parametrize("seed", range(4))
async def test_changes_keep_their_order_through_full_nodes_and_restarts(tmp_path, seed):
    rng = random.Random(seed)
    async with written_once(tmp_path) as (cluster, mount):
        space, model = Space(cluster), bytearray(16 * BLOCK)
        await mount.volume.resize(len(model))
        for _ in range(3):
            await mount.volume.punch(0, len(model) - 1)
            model[:] = bytes(len(model))
            space.is_full = True
            acknowledged = []
            for _ in range(12):
                at, data = rng.randrange(12) * BLOCK, rng.randbytes(rng.randint(1, 3) * BLOCK)
                mount.volume.write(at, data, acknowledged.append)
                model[at : at + len(data)] = data
            assert acknowledged == [0] * 12
            await space.refuses()
            assert await mount.read(0, len(model)) == model
            for _ in range(rng.randrange(3)):
                mount = await restart(mount)
            space.is_full = False
            at = rng.randrange(12 * BLOCK)
            await mount.write_back(at, C)
            model[at : at + BLOCK] = C
            mount = await restart(mount)
            await mount.flush()
            assert await mount.read(0, len(model)) == model


@pytest.mark.parametrize("newer", ["write", "discard", "rollback"])
async def test_a_failed_write_is_not_replayed_and_every_process_reports_it(tmp_path, newer):
    async with written_once(tmp_path) as (cluster, mount):
        snapshot = await mount.snapshot()
        for _ in range(3):
            await mount.write(BLOCK, C)
        answer_writes(cluster, lambda peer, header, _: peer.reply(header, b"", Status.BAD_REQUEST))
        await mount.write(0, B)
        answer_writes(cluster)
        if newer == "write":
            await mount.write(0, C)
        elif newer == "discard":
            await mount.volume.punch(0, OBJECT_SIZE)
        else:
            await mount.rollback(snapshot)
        before = await mount.read(0, BLOCK)
        for _ in range(2):
            mount = await restart(mount)
            assert await mount.read(0, BLOCK) == before != B
            with pytest.raises(OperationError, match="EIO"):
                await mount.flush()


async def test_a_restart_keeps_what_was_written_after_a_loss(tmp_path):
    async with written_once(tmp_path) as (cluster, mount):
        await mount.snapshot()
        await mount.write(0, B)
        for node in cluster.nodes.values():
            node.stop()
            await node.start()
        cluster.publish([1, 2, 3])
        await wait_until(lambda: mount.held.replicator.unflushed.losses)
        await mount.write(0, C)
        mount = await restart(mount)
        assert await mount.read(0, BLOCK) == C
        with pytest.raises(OperationError, match="EIO"):
            await mount.flush()


async def test_writes_are_replayed_after_a_kill_during_a_snapshot(tmp_path):
    async with written_once(tmp_path) as (cluster, mount):
        await give_up_snapshot(mount)
        await mount.write_back(0, B + B)
        await mount.write_back(0, C)
        answer_writes(cluster, lambda *request: None)
        await mount.end()
        answer_writes(cluster)
        mount = await restart(mount)
        await mount.flush()
        assert await mount.read(0, 2 * BLOCK) == C + B
