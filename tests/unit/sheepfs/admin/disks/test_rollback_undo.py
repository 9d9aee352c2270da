"""A rollback keeps what it replaces in the trash."""

from __future__ import annotations

import pytest
import trio

from e2e.soak import slow
from sheepfs.admin.disks import snapshots, trash, vdis
from sheepfs.admin.disks.open_vdi import open_vdi
from sheepfs.core.errors import VdiNotFoundError
from sheepfs.volume import crash_resync, mapping
from unit.sheepfs.admin.simulated import MIB, code_of, read, simulated

pytestmark = slow


async def write(client, offset, data):
    async with open_vdi(client, "a", writable=True) as opened:
        await opened.write(offset, data)


async def rolled_back(client):
    """Make a disk that was `new`, and is `old` again; return it as it was, and the trash's item."""
    await vdis.create(client, "a", MIB)
    await write(client, 0, b"old")
    await snapshots.create(client, "a", "old")
    await snapshots.create(client, "a", "later")
    await write(client, 0, b"new")
    await write(client, 8 * MIB, b"far")
    before = await vdis.get(client, "a")
    await snapshots.rollback(client, "a", "old")
    (item,) = await trash.list_all(client)
    return before, item


async def reclaimed(client):
    while await client.catalog.reclaim.all():
        await trio.sleep(0.1)


@simulated
async def test_an_undo_outlasts_reclaim_and_can_be_undone(client, two):
    before, item = await rolled_back(client)
    assert (item.name, item.rollback_of) == (f"a@before-rollback-{item.id}", before.id)
    with pytest.raises(VdiNotFoundError, match=f"give the id {item.id}"):
        await trash.resolve(client, "a")
    async with open_vdi(client, "a", writable=True) as opened:
        await opened.write(3, b"er")
        assert await code_of(trash.restore(client, item.id)) == "in_use"
    await snapshots.delete(client, "a@old", keep_s=0)
    await vdis.rename(client, "a", "b")
    await reclaimed(client)
    assert await trash.restore(client, item.id) == "b"
    await reclaimed(client)
    after = await vdis.get(client, "b")
    assert (after.size, after.record.parent) == (before.size, before.record.parent)
    assert await read(client, "b", 0, 4) + await read(client, "b", 8 * MIB, 3) == b"new\0far"
    assert await code_of(trash.undo_rollback(client, item)) == "not_found"
    (item,) = await trash.list_all(client)
    await trash.restore(client, item.id)
    assert await read(client, "b", 0, 5) == b"older"
    await trash.purge_all(client)
    await reclaimed(client)
    assert before.record.layer not in await client.catalog.layers.all()
    await snapshots.rollback(client, "b", "later", keep_s=0)
    assert not await trash.list_all(client)


@simulated
async def test_once_restored_as_a_snapshot_it_never_changes_the_disk(client, two):
    _, item = await rolled_back(client)
    assert await client.catalog.trash.restore(item.id) == item.name  # As older programs do.
    await snapshots.delete(client, item.id)
    assert await trash.restore(client, item.id) == item.name
    assert await read(client, item.id, 0, 3) + await read(client, "a", 0, 3) == b"newold"
    for _ in range(2):
        await snapshots.rollback(client, "a", item.id)
    first, second = await trash.list_all(client)
    assert await trash.restore(client, first.id, "a@kept") == "a@kept"
    await vdis.delete(client, "a")
    assert await trash.restore(client, second.id) == second.name
    assert await read(client, first.id, 0, 3) + await read(client, second.id, 0, 3) == b"oldnew"


@simulated
async def test_an_undo_leads_back_from_the_family_of_a_copy(client, two):
    made = await vdis.create(client, "a", MIB)
    await snapshots.create(client, "a", "empty")
    await write(client, 0, b"new")
    done = await snapshots.rollback_with_undo(client, "a", "empty", 60)
    async with two.other.opened(two.vdi) as source, two.other.opened(made.id) as target:
        await two.other.copy_range(source, 0, target, 0, 4 * MIB)
    assert (await vdis.get(client, "a")).record.family != made.record.family
    await trash.restore(client, done.trash_id)
    await trash.purge_all(client)
    await reclaimed(client)
    await write(client, 3, b"er")
    assert await read(client, "a", 0, 5) == b"newer"


@simulated
async def test_what_a_lost_holder_had_flushed_is_kept(client, two):
    await snapshots.create(client, two.vdi, "old")
    await two.write(b"b")
    two.isolate()
    await vdis.unlock(client, two.vdi, force=True)
    done = await snapshots.rollback_with_undo(client, two.vdi, "old", 60)
    assert await read(client, two.vdi, 0, 1) == b"a"
    await trash.restore(client, done.trash_id)
    assert await read(client, two.vdi, 0, 1) == b"b"


async def crash_in_a_write(client, two):
    """Leave a write on two of three nodes, after the snapshot `old`."""
    await snapshots.create(client, two.vdi, "old")
    await two.write(b"b")
    two.world.network.cut("mount", "n3")
    two.volume.write(4096, b"c" * MIB, lambda *outcome: None)
    await trio.sleep(0.2)
    two.isolate()
    await vdis.unlock(client, two.vdi, force=True)
    two.volume.fence("its host is gone")


@simulated
async def test_a_resync_without_room_does_not_hang_a_rollback(client, two):
    await crash_in_a_write(client, two)
    for node in two.world.nodes:
        node.disk.fill(0)
    await trio.sleep(3)
    with pytest.MonkeyPatch.context() as patch, trio.fail_after(20):
        patch.setattr(mapping, "RESYNC_S", 2.0)
        done = await snapshots.rollback_with_undo(client, two.vdi, "old", 60)
    assert (await trash.get(client, done.trash_id)).rollback_of == two.vdi
    assert await read(client, two.vdi, 0, 1) == b"a"


async def check_resynced(client, vdi):
    report = await vdis.check(client, vdi)
    assert (report.agree, report.replicas) == (True, 3 * report.objects)
    assert await read(client, vdi, 4095, 2) == b"bc"


@simulated
async def test_replicas_agree_after_the_undo_for_a_crashed_disk(client, two):
    await crash_in_a_write(client, two)
    done = await snapshots.rollback_with_undo(client, two.vdi, "old", 60)
    assert (await trash.get(client, done.trash_id)).kind == "snapshot"
    await trash.restore(client, done.trash_id)
    await check_resynced(client, two.vdi)


async def rolled_back_before_its_resync(client, two):
    await crash_in_a_write(client, two)
    with pytest.MonkeyPatch.context() as patch, trio.fail_after(10):
        patch.setattr(mapping, "RESYNC_S", 0.5)
        patch.setattr(crash_resync, "_open", lambda *_: trio.sleep(3600))
        done = await snapshots.rollback_with_undo(client, two.vdi, "old", 60)
    assert await read(client, two.vdi, 0, 1) == b"a"
    await reclaimed(client)
    return await trash.get(client, done.trash_id)


@simulated
async def test_a_long_resync_is_left_to_the_undo(client, two):
    item = await rolled_back_before_its_resync(client, two)
    before = await vdis.get(client, two.vdi)
    with pytest.raises(VdiNotFoundError, match=f"give the id {item.id}"):
        await trash.resolve(client, before.name)
    async with open_vdi(client, two.vdi, writable=True) as opened:
        await opened.write(0, b"x")
        assert await code_of(trash.restore(client, item.id)) == "in_use"
    assert await trash.restore(client, item.id) == before.name
    await reclaimed(client)
    await check_resynced(client, two.vdi)
    (after,) = await vdis.list_all(client)
    assert after.record.parent == before.record.parent
    (item,) = await trash.list_all(client)
    await trash.restore(client, item.id)
    assert await read(client, two.vdi, 0, 1) == b"x"


@simulated
async def test_older_programs_restore_that_as_a_crashed_disk(client, two):
    item = await rolled_back_before_its_resync(client, two)
    assert await client.catalog.trash.restore(item.id) == f"before-rollback-{item.id}.raw"
    assert (await vdis.check(client, item.id)).differences
    await snapshots.create(client, item.id, "any")
    await check_resynced(client, item.id)
    await vdis.delete(client, item.id)
    assert (await trash.get(client, item.id)).rollback_of is None
