"""First writes to frozen objects: rows of a batch, acknowledged once all members have the copy."""

import errno
from contextlib import asynccontextmanager

import pytest
import trio

from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.errors import Status
from sheepfs.core.geometry import OBJECT_SIZE, data_object
from sheepfs.core.wire import Op
from sheepfs.replication import sending, stalls
from unit.sheepfs.volume.cached_writes import BLOCK, burst, held_up, written_once
from unit.sheepfs.volume.faults import B, C, Space, answer_writes, restart

A = b"a" * BLOCK
AT = OBJECT_SIZE


@asynccontextmanager
async def frozen(path):
    """Yield a cluster, a mount with two frozen objects, and the id of the one at `AT`."""
    async with written_once(path) as (cluster, mount):
        await mount.write(AT, 2 * A)
        await mount.snapshot()
        with trio.fail_after(DEADLINE_S):
            yield cluster, mount, data_object(mount.held.map.get(1), 1)


async def test_copies_share_a_frame(tmp_path, monkeypatch):
    async with frozen(tmp_path) as (_, mount, _):
        rows, prepare = [], sending.prepare_writes
        monkeypatch.setattr(
            sending, "prepare_writes", lambda *frame: rows.append(len(frame[1])) or prepare(*frame)
        )
        codes = burst(mount, [0, AT, 0], [B, B, C])
        assert (codes, rows) == ([None] * 3, [2])
        await wait_until(lambda: codes == [0] * 3)
        mount = await restart(mount)
        assert [await mount.read(at, 2 * BLOCK) for at in (0, AT)] == [C + A, B + A]


@pytest.mark.parametrize("why", ["missing", "damaged", "full"])
async def test_a_copy_that_cannot_be_made_fails_only_its_write(tmp_path, why):
    async with frozen(tmp_path) as (cluster, mount, parent):
        space = Space(cluster)
        space.is_full = why == "full"
        if why == "damaged":
            answer_writes(cluster, lambda peer, header, _: peer.reply(header, b"", Status.CORRUPT))
        elif why == "missing":
            for node in cluster.nodes.values():
                node.probe.delete(parent)
        codes = burst(mount, [AT], [B])
        await wait_until(lambda: codes != [None])
        assert codes == [errno.ENOSPC if why == "full" else errno.EIO]
        answer_writes(cluster)
        space.is_full = False
        await mount.write_back(0, C)
        await mount.flush()
        assert await mount.read(0, 2 * BLOCK) == C + A


async def test_a_member_that_lacks_the_frozen_object_gets_it_first(tmp_path, monkeypatch):
    monkeypatch.setattr(stalls, "STALL_LOG_S", 0.05)
    async with frozen(tmp_path) as (cluster, mount, parent):
        cluster.nodes[1].probe.delete(parent)
        with held_up(cluster, Op.STAT):
            codes = burst(mount, [AT], [B])
            await wait_until(lambda: mount.held.replicator.is_repairing)
            await wait_until(lambda: "have not answered" in mount.volume.stalled)
        await wait_until(lambda: codes == [0])
        assert not mount.volume.stalled
        assert await mount.read(AT, 2 * BLOCK) == B + A


async def test_a_block_that_it_replaces_is_read_although_the_frozen_one_is_damaged(tmp_path):
    async with frozen(tmp_path) as (cluster, mount, parent):
        for node in cluster.nodes.values():
            await node.probe.spoil(parent)
        await mount.write_back(AT, B)
        assert await mount.read(AT, 2 * BLOCK) == B + A
        await mount.flush()


async def test_it_does_not_outlive_its_attach_while_its_parent_is_opened(tmp_path):
    async with frozen(tmp_path) as (cluster, mount, parent):
        cluster.nodes[1].probe.delete(parent)
        with held_up(cluster, Op.STAT):
            codes = burst(mount, [AT], [B])
            await wait_until(lambda: mount.held.replicator.is_repairing)
            mount.volume.fence("another mount took it over")
            await mount.volume.detach()
            cluster.nursery.start_soon(mount.volume.attach)
            await wait_until(lambda: mount.volume.attached)
        await wait_until(lambda: codes == [errno.EIO])
        await mount.write(AT, C)
        await mount.flush()
        mount = await restart(mount)
        assert await mount.read(AT, 2 * BLOCK) == C + A
