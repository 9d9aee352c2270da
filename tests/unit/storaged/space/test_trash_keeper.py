"""The trash is kept for its time, whatever any host's wall clock says."""

from __future__ import annotations

import time

import trio
from trio.testing import MockClock

from fakes.memory_etcd import FakeServer
from fakes.snapshot_taker import put
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, Transaction
from sheepfs.core.names import PARTIAL
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.trash_records import PARTIAL_KEEP_S, TRASH_KEEP_S
from storaged.space.trash_keeper import TrashKeeper

KEYS = Keys("x")
HOUR_S = 3600.0


def catalog(server: FakeServer, ahead_s: float = 0) -> Catalog:
    return Catalog(server.client(), KEYS, clock=lambda: time.time() + ahead_s)


async def watch(keeper: TrashKeeper, seconds: float) -> None:
    """Lead for a while."""
    end = trio.current_time() + seconds
    while trio.current_time() < end:
        await keeper.look()
        await trio.sleep(5)


async def test_a_clock_that_is_two_hours_ahead_purges_nothing(autojump_clock: MockClock) -> None:
    for mount_s, leader_s in ((0, 2 * HOUR_S), (-2 * HOUR_S, 0), (2 * HOUR_S, 0)):
        server = FakeServer()
        mount, leader = catalog(server, mount_s), catalog(server, leader_s)
        keeper = TrashKeeper(leader)
        record = await mount.vdis.create("vm1.raw", 1 << 30)
        await mount.vdis.delete("vm1.raw")
        await watch(keeper, TRASH_KEEP_S - 60)
        assert await mount.trash.restore(record.id) == "vm1.raw"
        # It is kept as long again when it is deleted again.
        await mount.vdis.delete("vm1.raw")
        await watch(keeper, TRASH_KEEP_S - 60)
        assert len(await mount.trash.all()) == 1
        await watch(keeper, 120)
        assert await mount.trash.all() == []
        assert [family for family, _ in await mount.reclaim.all()] == [record.family]


async def test_a_new_leader_goes_on_from_what_others_have_seen(autojump_clock: MockClock) -> None:
    server = FakeServer()
    mount = catalog(server)
    await mount.vdis.create("vm1.raw", 1 << 30)
    await mount.vdis.delete("vm1.raw")
    for _ in range(6):
        await watch(TrashKeeper(catalog(server)), TRASH_KEEP_S / 6 - 60)
        assert len(await mount.trash.all()) == 1
    # Of each leader's time, a minute at most was not saved.
    await watch(TrashKeeper(catalog(server)), 13 * 60)
    assert await mount.trash.all() == []


async def test_the_disk_of_a_killed_restore_expires_without_a_mount(autojump_clock) -> None:
    site = catalog(FakeServer())
    record = await site.vdis.create("incoming.raw", 1 << 30, attributes={PARTIAL: "1"})
    await put(site.store, KEYS.lock(record.id), b"held")
    await site.vdis.delete("incoming.raw", lives_on=True)
    keeper = TrashKeeper(site)

    async def after(hours: int) -> tuple[int, int]:
        for _ in range(hours * 60):
            await keeper.look()
            await trio.sleep(60)
        return len(await site.vdis.deleted()), len(await site.trash.all())

    assert await after(2) == (1, 0)
    await site.store.commit(Transaction([], [Delete(KEYS.lock(record.id))]))
    assert await after(3) == (0, 1)
    ((item, _),) = await site.trash.all()
    assert round(item.until - item.deleted) == PARTIAL_KEEP_S


async def test_an_item_expires_only_after_it_is_closed(autojump_clock) -> None:
    site = catalog(FakeServer())
    record = await site.vdis.create("vm1.raw", 1 << 30)
    await put(site.store, KEYS.reader(record.id, "host"), b"{}")
    await site.vdis.delete("vm1.raw", keep_s=20)
    keeper = TrashKeeper(site)
    await watch(keeper, 100)
    assert len(await site.trash.all()) == 1
    await site.store.commit(Transaction([], [Delete(KEYS.reader(record.id, "host"))]))
    await watch(keeper, 40)
    assert await site.trash.all() == []


async def test_after_a_long_outage_mounts_have_time_to_say_what_is_open(autojump_clock) -> None:
    site = catalog(FakeServer())
    await site.vdis.create("vm1.raw", 1 << 30)
    await site.vdis.delete("vm1.raw")
    keeper = TrashKeeper(site)
    await keeper.look()
    await trio.sleep(2 * HOUR_S)
    await watch(keeper, 60)
    assert len(await site.trash.all()) == 1
