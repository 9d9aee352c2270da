"""First writes to a hole that are acknowledged before their object exists."""

import random
from contextlib import asynccontextmanager

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.errors import NoSpaceError, Status
from sheepfs.core.geometry import OBJECT_SIZE, data_object
from sheepfs.core.wire import Op
from sheepfs.replication import postponed, sending
from sheepfs.runtime.callbacks import OperationError, completion
from sheepfs.volume.mapping import rewrite
from sheepfs.volume.vdimap import VdiMap
from unit.sheepfs.volume.cached_writes import BLOCK, burst, held_up, written_once
from unit.sheepfs.volume.faults import ZEROS, B, C, Space, answer_writes, give_up_snapshot, restart

pytestmark = slow


AT = OBJECT_SIZE
OBJECTS = 6


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(postponed, "RETRY_S", 0.01)


@asynccontextmanager
async def disk(path):
    async with written_once(path) as (cluster, mount):
        await mount.volume.resize(OBJECTS * OBJECT_SIZE)
        with trio.fail_after(DEADLINE_S):
            yield cluster, mount


def write_at_once(mount, offset=AT, data=B):
    codes = []
    mount.volume.write(offset, data, codes.append)
    assert codes == [0]


async def refuse(cluster, mount):
    space = Space(cluster)
    write_at_once(mount)
    await space.refuses()
    return space


async def test_reads_and_seeks_see_it_and_its_index_is_not_shared(tmp_path):
    async with disk(tmp_path) as (cluster, mount):
        with held_up(cluster):
            write_at_once(mount, AT + 2 * BLOCK)
            write_at_once(mount, 2 * AT, C)
            assert await mount.read(AT - 1, 4 * BLOCK + 1) == b"\0" + ZEROS + ZEROS + B + ZEROS
            assert await mount.read(AT + 3 * BLOCK - 1, 2) == b"b\0"
            assert await mount.read(2 * AT - 1, 2) == b"\0c"
            assert await mount.volume.seek_data(AT) == AT + 2 * BLOCK
            assert await mount.volume.seek_data(AT + 3 * BLOCK) == 2 * AT
            assert await mount.volume.seek_hole(AT + 2 * BLOCK) == AT + 3 * BLOCK
            assert list(await mount.volume.entries(0, 3)) == [0]


async def test_no_map_names_its_object_and_no_flush_ends_before_all_have_it(tmp_path):
    async with disk(tmp_path) as (cluster, mount):
        held, flushed = mount.held, []

        async def stored():
            return await VdiMap(held.map.layer, held.map.existing, held.objects).entries(1, 2)

        before = await stored()
        await mount.write(2 * AT, C)
        held.replicator.sender.send = lambda *writes: None
        write_at_once(mount)
        del held.replicator.sender.send
        mount.volume.flush(flushed.append)
        await completion(held.flusher.flush)
        assert (await stored(), flushed, list(held.unstored.names())) == (before, [], [])
        held.replicator.sender.send_stale(cluster.map)
        await wait_until(lambda: flushed == [0])
        assert await stored() == {1: held.open_layer}


async def test_creations_share_a_frame(tmp_path, monkeypatch):
    async with disk(tmp_path) as (_, mount):
        rows, prepare = [], sending.prepare_writes
        monkeypatch.setattr(
            sending, "prepare_writes", lambda *frame: rows.append(len(frame[1])) or prepare(*frame)
        )
        assert burst(mount, [AT, 0, 2 * AT, BLOCK, 3 * AT], [B] * 5) == [0] * 5
        await mount.flush()
        assert rows == [5, 1], "the writes, then the page of the map"


async def test_a_second_write_of_the_batch_does_not_make_the_object_again(tmp_path):
    async with disk(tmp_path) as (_, mount):
        codes = burst(mount, [AT, AT + 2 * BLOCK, 0], [B, C, C])
        assert codes == [0, None, 0]
        await wait_until(lambda: codes == [0] * 3)
        await mount.flush()
        assert await mount.read(AT, 3 * BLOCK) == B + ZEROS + C


@pytest.mark.parametrize("then", ["snapshot", "rewrite", "punch", "discard"])
async def test_other_changes_come_after_it(tmp_path, then):
    async with disk(tmp_path) as (_, mount):
        write_at_once(mount)
        expected = B + ZEROS
        if then == "snapshot":
            await mount.rollback(await mount.snapshot())
        elif then == "rewrite":
            await rewrite(mount.held, lambda layer: True, lambda *progress: None)
        else:
            size = OBJECT_SIZE if then == "discard" else 5
            await mount.volume.punch(AT, size)
            expected = expected[size:].rjust(2 * BLOCK, b"\0")
        await mount.flush()
        assert await mount.read(AT, 2 * BLOCK) == expected


@pytest.mark.parametrize("reached", ["nobody", "some", "the journal", "a snapshot"])
async def test_the_next_processes_make_the_object(tmp_path, reached):
    async with disk(tmp_path) as (cluster, mount):
        if reached == "a snapshot":
            await give_up_snapshot(mount)
        if reached == "the journal":
            mount.journal.writes.remove = lambda place: None
            await mount.write(AT, B)
            del mount.journal.writes.remove
        elif reached == "some":
            cluster.nodes[1].server.handlers[Op.WRITE] = lambda *request: None
            write_at_once(mount)
            oid = data_object(mount.held.open_layer, 1)
            await wait_until(lambda: cluster.nodes[2].store.get(oid))
        else:
            answer_writes(cluster, lambda *request: None)
            write_at_once(mount)
        await mount.end()
        answer_writes(cluster)
        for _ in range(2):
            mount = await restart(mount)
            assert await mount.read(AT, 2 * BLOCK) == B + ZEROS
        await mount.flush()
        await mount.held.crash_resync.ended.wait()
        await mount.volume.detach()
        assert await mount.read(AT, 2 * BLOCK) == B + ZEROS


async def test_it_waits_for_room_and_only_changes_give_up(tmp_path, monkeypatch):
    monkeypatch.setattr(postponed, "PATIENCE_S", 0.1)
    async with disk(tmp_path) as (cluster, mount):
        space = await refuse(cluster, mount)
        for request in (
            mount.flush,
            mount.snapshot,
            lambda: mount.write_back(AT, C),
            lambda: mount.write_back(2 * AT, C),
            lambda: mount.volume.punch(AT, 1),
        ):
            with pytest.raises(OperationError, match="ENOSPC"):
                await request()
        assert await mount.read(AT, 2 * BLOCK) == B + ZEROS
        monkeypatch.setattr(postponed, "PATIENCE_S", 60)
        space.is_full = False
        await mount.flush()
        assert await mount.read(AT, 2 * BLOCK) == B + ZEROS


@pytest.mark.parametrize("patience_s", [0, 60])
async def test_one_that_waits_for_room_can_be_discarded(tmp_path, monkeypatch, patience_s):
    monkeypatch.setattr(postponed, "PATIENCE_S", patience_s)
    async with disk(tmp_path) as (cluster, mount):
        await mount.write(2 * AT, C)
        await mount.flush()
        await refuse(cluster, mount)
        oid = data_object(mount.held.open_layer, 1)
        await mount.volume.punch(AT, OBJECT_SIZE)
        await mount.flush()
        await wait_until(lambda: not any(node.store.get(oid) for node in cluster.nodes.values()))
        mount = await restart(mount)
        assert await mount.read(AT, 2 * BLOCK) == 2 * ZEROS


async def test_a_disk_is_released_although_it_finds_no_room(tmp_path, monkeypatch):
    monkeypatch.setattr(postponed, "PATIENCE_S", 0.1)
    async with disk(tmp_path) as (cluster, mount):
        await refuse(cluster, mount)
        with pytest.raises(NoSpaceError):
            await mount.volume.detach()
        assert await mount.read(AT, 2 * BLOCK) == 2 * ZEROS


async def test_an_old_report_of_room_is_not_trusted(tmp_path):
    async with disk(tmp_path) as (cluster, mount):
        mount.router.link(1).unreported_bytes = sending.MOST_UNREPORTED_BYTES + 1
        Space(cluster)
        with pytest.raises(OperationError, match="ENOSPC"):
            await mount.write_back(AT, B)


@pytest.mark.parametrize("how", ["refused", "lost"])
async def test_every_process_reports_its_failure(tmp_path, how):
    async with disk(tmp_path) as (cluster, mount):
        status = Status.BAD_REQUEST
        answer_writes(cluster, lambda peer, header, _: peer.reply(header, b"", status))
        write_at_once(mount)
        pending = mount.held.first_writes.pending
        if how == "lost":
            mount.held.replicator.unflushed.lose({pending[1].state.group})
        await wait_until(lambda: not pending)
        answer_writes(cluster)
        for _ in range(2):
            assert await mount.read(AT, 2 * BLOCK) == 2 * ZEROS
            with pytest.raises(OperationError, match="EIO"):
                await mount.flush()
            mount = await restart(mount)


@gate_cases("0", "1")
@pytest.mark.parametrize("seed", range(4))
async def test_a_mix_with_discards_snapshots_and_restarts_reads_as_a_model(tmp_path, seed):
    rng = random.Random(seed)
    async with written_once(tmp_path) as (cluster, mount):
        await mount.volume.resize(OBJECTS * OBJECT_SIZE)
        model = {index: [ZEROS] * 3 for index in range(1, OBJECTS)}
        for _ in range(100):
            index, block, dice = rng.choice(list(model)), rng.randrange(3), rng.randrange(24)
            at = index * OBJECT_SIZE
            if dice == 0:
                mount = await restart(mount)
            elif dice == 1:
                cluster.publish([1, 2, 3])
            elif dice < 4:
                await mount.snapshot()
            elif dice < 8:
                await mount.volume.punch(at, OBJECT_SIZE)
                model[index] = [ZEROS] * 3
            elif dice < 10:
                await mount.volume.punch(at + block * BLOCK, BLOCK)
                model[index][block] = ZEROS
            else:
                model[index][block] = rng.randbytes(BLOCK)
                await mount.write_back(at + block * BLOCK, model[index][block])
            assert await mount.read(at, 3 * BLOCK) == b"".join(model[index])
        await mount.volume.detach()
        for index, blocks in model.items():
            assert await mount.read(index * OBJECT_SIZE, 3 * BLOCK) == b"".join(blocks)


async def test_a_discard_that_waits_for_it_fails_when_the_holder_is_fenced(tmp_path):
    async with disk(tmp_path) as (cluster, mount), trio.open_nursery() as nursery:

        async def fence():
            await wait_until(lambda: mount.held.first_writes.pending[1].waiting)
            mount.volume.fence("another mount took it over")

        with held_up(cluster):
            write_at_once(mount)
            nursery.start_soon(fence)
            with pytest.raises(OperationError, match="EIO"):
                await mount.volume.punch(AT, BLOCK)


async def test_a_successor_that_knows_no_first_writes_reports_the_loss(tmp_path, monkeypatch):
    """As 31ff734b after a kill (docs/operation/upgrade.md)."""
    async with disk(tmp_path) as (cluster, mount):
        answer_writes(cluster, lambda *request: None)
        write_at_once(mount)
        await mount.end()
        answer_writes(cluster)
        monkeypatch.setattr("sheepfs.runtime.write_cache.WriteCache.is_first", lambda *_: False)
        for _ in range(2):
            mount = await restart(mount)
            assert await mount.read(0, 1) + await mount.read(AT, 1) == b"a\0"
            with pytest.raises(OperationError, match="EIO"):
                await mount.flush()
