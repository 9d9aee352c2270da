"""Quotas limit what holders and transfers do, and never a VM's writes."""

import errno
from functools import partial

import pytest
import trio

from e2e.soak import slow
from fakes.waiting import wait_until
from sheepfs.admin.backup.schedules import running
from sheepfs.admin.disks import snapshots, trash, vdis
from sheepfs.admin.disks.open_vdi import open_vdi
from sheepfs.admin.disks.quotas import list_quotas, remove_quota, set_quota
from sheepfs.admin.health.health import get_health
from sheepfs.admin.transfer.access import Access
from sheepfs.admin.transfer.images import import_pieces
from sheepfs.core.errors import QuotaExceededError
from sheepfs.runtime.callbacks import OperationError, completion
from sheepfs.volume import mapping
from unit.sheepfs.admin.backup.schedules.scheduling import add, keys_of_problems, tags
from unit.sheepfs.admin.simulated import MIB, code_of, read, simulated

pytestmark = slow


async def used(client):
    (quota,) = await list_quotas(client)
    return quota.size, quota.snapshots


async def refused(call):
    with pytest.raises(QuotaExceededError):
        await call


@simulated
async def test_a_running_vm_is_limited_in_all_but_its_writes(client, two):
    await set_quota(client, "q", size="20M", snapshots=1)
    await vdis.rename(client, "v1.raw", "q/v1.raw")
    await refused(snapshots.clone(client, two.vdi, "q/clone"))
    await refused(vdis.resize(client, two.vdi, 21 * MIB))
    assert two.volume.size == 16 * MIB
    await vdis.resize(client, two.vdi, 20 * MIB)
    await vdis.create(client, "q/empty", 0)
    await refused(snapshots.create_group(client, [two.vdi, "q/empty"], "both"))
    await snapshots.create(client, two.vdi, "one")
    layer = two.volume.open_layer
    await refused(snapshots.create(client, two.vdi, "two"))
    assert two.volume.open_layer == layer
    assert await code_of(snapshots.create(client, two.vdi, "one")) == "exists"
    await refused(snapshots.clone(client, "q/v1@one.raw", "q/clone"))
    await two.volume.resize(8 * MIB)
    assert await used(client) == (8 * MIB, 1)

    await set_quota(client, "q", size=0)
    two.lose_etcd()
    await two.write(b"b")
    two.heal()
    two.volume.is_written_by_qemu = lambda: True
    await two.write(b"c", 30 * MIB)
    await two.volume.resize(32 * MIB, is_write=True)
    await completion(two.volume.flush)
    await refused(two.volume.resize(33 * MIB))
    assert await used(client) == (32 * MIB, 1)


@simulated
async def test_appends_copies_and_rollbacks_need_room(client, two):
    await set_quota(client, "q", size="8M")
    await vdis.create(client, "q/a", 0)
    other = await vdis.create(client, "q/b", 0)
    async with open_vdi(client, "q/a", writable=True) as file:
        await file.write(5 * MIB, b"a")
        await refused(vdis.resize(client, "q/b", 3 * MIB))  # No flush has saved the size yet.
        await refused(file.write(8 * MIB, b"b"))
        await file.write(6 * MIB - 1, b"c")
    assert await used(client) == (6 * MIB, 0)
    async with two.one.opened(other.id) as target:
        await refused(two.one.copy_range(two.volume, 0, target, 0, 16 * MIB))

    await snapshots.create(client, "q/a", "large")
    await vdis.resize(client, "q/a", MIB, shrink=True)
    await vdis.resize(client, "q/b", 3 * MIB)
    await refused(snapshots.rollback(client, "q/a", "large"))
    assert not await trash.list_all(client)
    await vdis.delete(client, "q/b")
    await snapshots.rollback(client, "q/a", "large")
    assert await read(client, "q/a", 5 * MIB, 1) == b"a"

    # A growth that is overtaken while it makes room must not cut the disk back.
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two.one.grow, two.vdi, 17 * MIB)
        two.volume.is_written_by_qemu = lambda: True
        make_room = two.volume.attached.make_room

        async def overtaken(size):
            await make_room(size)
            await two.write(b"d", 18 * MIB)

        two.volume.attached.make_room = overtaken
    assert two.volume.size > 18 * MIB


@simulated
async def test_a_transfer_keeps_its_room_and_gets_its_snapshot(client, two):
    async def pieces(offset):
        await refused(vdis.create(client, "q/rival", 5 * MIB))
        yield offset, b"x"

    await set_quota(client, "q", size="8M", snapshots=0)
    access = Access(two.other, exact_names=True)
    await refused(import_pieces(access, pieces(9 * MIB), "q/a", 4 * MIB, 3, lambda _: None))
    assert await used(client) == (0, 0)
    await import_pieces(access, pieces(0), "q/a", 8 * MIB, 3, lambda _: None)
    await access.snapshot_restored("q/a", "point", "identity")
    assert await used(client) == (8 * MIB, 1)


@simulated
async def test_a_schedule_that_meets_a_quota_raises_a_finding(client, two):
    async def findings():
        found = (await get_health(client)).findings
        return [each.subject for each in found if each.code == "schedule-over-quota"]

    await set_quota(client, "q", snapshots=0)
    await vdis.rename(client, "v1.raw", "q/v1.raw")
    await vdis.create(client, "free.raw", MIB)
    await add(client, patterns=("*", "q/*"))
    run = await running.run_now(client, "s")
    assert await tags(client, "free.raw") == [run.tag]
    assert await findings() == ["s"]
    assert "schedule:s:failed" in await keys_of_problems(client)
    await set_quota(client, "q", snapshots=1)
    await running.run_now(client, "s")
    assert await findings() == []


@simulated
async def test_a_folder_over_its_quota_is_a_finding(client, two):
    await set_quota(client, "q", size="2M")
    await vdis.create(client, "q/a.raw", 2 * MIB)
    for size, is_over in (("1M", True), ("2M", False)):
        await set_quota(client, "q", size=size)
        names = [each.name for each in (await get_health(client)).findings]
        assert ("folder-over-quota q" in names) == is_over


@simulated
async def test_an_open_file_notices_a_new_quota_and_needs_no_etcd_before(client, two):
    two.lose_etcd()
    await completion(partial(two.volume.write, 100 * MIB, b"b"))
    two.heal()
    await set_quota(client, "q", size="150M")
    await two.volume.resize(110 * MIB)
    assert not two.volume.record.reserved_size
    await vdis.rename(client, "v1.raw", "q/v1.raw")
    with pytest.raises(OperationError, match="EDQUOT"):
        await two.write(b"c", 170 * MIB)


@simulated
async def test_a_file_that_was_cut_cannot_grow_back_past_a_new_quota(client, two):
    await two.write(b"a", 500 * MIB)
    await two.volume.resize(0)
    await set_quota(client, "/", size="100M")
    with pytest.raises(OperationError, match="EDQUOT"):
        await two.write(b"b", 400 * MIB)


@simulated
async def test_a_file_beside_a_quota_grows_without_etcd(client, two):
    await set_quota(client, "q", size=0)
    async with two.one.opened((await vdis.create(client, "free", 0)).id) as volume:
        await volume.attach()
        await wait_until(lambda: volume.attached.quota.admits_write(MIB + 1))
        two.lose_etcd()
        await completion(partial(volume.write, MIB, b"a"))
        two.heal()


async def race_with_a_cut(client, two, grow):
    """Start to grow a disk to 18 MiB just when a truncation gives its reservation back."""
    await set_quota(client, "q", size="20M")
    await vdis.rename(client, "v1.raw", "q/v1.raw")
    await two.volume.resize(20 * MIB)
    held = two.volume.attached
    save, make_room = held.attachment.save, held.make_room
    has_begun, has_cut = trio.Event(), trio.Event()

    async def begin():
        has_begun.set()
        await grow(held, 18 * MIB)

    async def overtaken(change, *more):
        record = held.attachment.record
        changed = change(record)
        if changed.reserved_size < record.reserved_size:
            held.make_room = after_the_cut
            nursery.start_soon(begin)
            await has_begun.wait()
            return await save(lambda _: changed, *more)
        return await save(change, *more)

    async def after_the_cut(size):
        await has_cut.wait()
        await refused(vdis.create(client, "q/rival", 10 * MIB))
        await make_room(size)

    held.attachment.save = overtaken
    async with trio.open_nursery() as nursery:
        await two.volume.resize(MIB)
        has_cut.set()
    assert two.volume.size == 18 * MIB
    await refused(vdis.create(client, "q/rival", 10 * MIB))


@simulated
async def test_a_cut_leaves_a_concurrent_resize_its_room(client, two):
    await race_with_a_cut(client, two, lambda held, size: held.resize(size))


@simulated
async def test_a_cut_leaves_a_concurrent_copy_its_room(client, two):
    await race_with_a_cut(client, two, lambda held, size: mapping.share(held, {}, size))


@simulated
async def test_a_cut_leaves_a_concurrent_append_its_room(client, two):
    async def append(held, size):
        await completion(partial(held.write, size - 1, b"a"))

    await race_with_a_cut(client, two, append)


@simulated
async def test_a_cut_gives_room_back_though_its_flush_fails_or_the_quota_is_gone(client, two):
    await set_quota(client, "q", size="20M")
    await vdis.rename(client, "v1.raw", "q/v1.raw")
    await two.volume.resize(20 * MIB)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(two.volume.attached.flusher, "flush", lambda done: done(errno.EIO))
        with pytest.raises(OperationError):
            await two.volume.resize(8 * MIB)
    await two.write(b"a")
    assert await used(client) == (8 * MIB, 0)

    await remove_quota(client, "q")
    await two.write(b"b", 9 * MIB)
    await two.volume.resize(MIB)
    await set_quota(client, "q", size="20M")
    assert await used(client) == (MIB, 0)


@simulated
async def test_the_state_of_a_tpm_is_saved_in_a_full_folder(client, two):
    await set_quota(client, "q", size=0)
    async with two.one.opened((await vdis.create(client, "q/new", 0)).id) as volume:
        await completion(partial(volume.write, 0, b"state"))
        await volume.resize(MIB // 2)
        await refused(volume.resize(MIB // 2 + 1))
        with pytest.raises(OperationError, match="EDQUOT"):
            await completion(partial(volume.write, MIB // 2, b"a"))
    await vdis.rename(client, "q/new", "q/state")
    assert await used(client) == (MIB // 2, 0)
