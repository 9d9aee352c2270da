"""The roots of one family, read without the records of all others."""

from __future__ import annotations

import dataclasses
import random

import pytest
import trio
from trio.testing import MockClock

from e2e.soak import slow
from fakes.counting_etcd import CountingEtcd
from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS, NOW, put, remove, take_snapshot
from sheepfs.core.errors import SheepError
from sheepfs.core.records import LockRecord
from sheepfs.metadata.catalog import Catalog


async def test_a_deleted_snapshot_costs_a_look_at_its_family_alone() -> None:
    etcd = CountingEtcd()
    catalog = Catalog(etcd, KEYS, clock=lambda: NOW)
    for number in range(40):
        vdi = await catalog.vdis.create(f"vm{number}.raw", 0)
        for day in range(3):
            await take_snapshot(catalog, etcd, f"vm{number}.raw", f"day{day}")
    assert len((await catalog.roots.of(vdi.family)).maps) == 4
    etcd.visited = 0
    record, _ = await catalog.vdis.get("vm7.raw")
    await catalog.snapshots.delete("vm7.raw", "day1")
    await catalog.trash.purge_all()
    roots = await catalog.roots.of(record.family)
    assert [root.what for root in roots.maps] == [
        f"snapshot {record.id}/day0",
        f"snapshot {record.id}/day2",
        "VDI vm7.raw",
    ]
    # What the deletion has read and changed.
    assert etcd.visited < 30


async def _change(catalog: Catalog, etcd: FakeEtcd, rng: random.Random) -> None:
    """Do something to the records, as any mount or tool might."""
    names = [name for name, _, _ in await catalog.vdis.all()]
    name = rng.choice([*names, "a"])
    kind = rng.choice(["create", "rename", "delete", "restore", "purge", "snapshot", "drop"] * 2
                      + ["lock", "unlock", "move", "forget"])  # fmt: skip
    if kind == "create":
        await catalog.vdis.create(f"{rng.choice('abcdef')}{rng.randrange(9)}", 0)
    elif kind == "rename":
        await catalog.vdis.rename(name, f"{rng.choice('abcdef')}{rng.randrange(9)}")
    elif kind == "delete":
        await catalog.vdis.delete(name)
    elif kind in ("restore", "purge"):
        trash = await catalog.trash.all()
        if trash:
            item = rng.choice(trash)[0].id
            await (catalog.trash.restore(item) if kind == "restore" else catalog.trash.purge(item))
    elif kind == "snapshot":
        await take_snapshot(catalog, etcd, name, f"t{rng.randrange(99)}")
    elif kind == "drop":
        snapshots = await catalog.snapshots.all()
        if snapshots:
            snapshot = rng.choice(snapshots)
            await catalog.snapshots.delete(snapshot.vdi_name, snapshot.tag)
    elif kind == "forget":
        layers, _ = await etcd.list(KEYS.layers)
        if layers:
            await catalog.layers.forget(int(rng.choice(layers).key.removeprefix(KEYS.layers)))
    else:
        record, _ = await catalog.vdis.get(name)
        if kind == "lock":
            await put(etcd, KEYS.lock(record.id), LockRecord(record.id, 1, "me").encode())
        elif kind == "unlock":
            await remove(etcd, KEYS.lock(record.id))
        else:
            family = (await catalog.vdis.create(f"moved{record.id}-{rng.random()}", 0)).family
            await catalog.vdis.update(name, lambda r: dataclasses.replace(r, family=family))


@slow
@pytest.mark.parametrize("seed", range(25))
async def test_whatever_others_change_is_seen(seed: int, autojump_clock: MockClock) -> None:
    rng = random.Random(seed)
    etcd = FakeEtcd()
    other, mine = Catalog(etcd.server.client(), KEYS), Catalog(etcd, KEYS)
    saved = etcd.server.save()
    for _ in range(40):
        for _ in range(rng.randrange(4)):
            try:
                await _change(other, etcd, rng)
            except SheepError:
                continue  # It is not there, or its name is taken.
        if rng.random() < 0.1:
            # A look that is given up half-way.
            with trio.CancelScope() as scope:
                scope.cancel()
                await mine.roots.of(2)
        expected = await Catalog(etcd, KEYS).roots.all()
        families = rng.sample(sorted(expected), min(3, len(expected)))
        for family in families:
            assert await mine.roots.of(family) == expected[family]
    assert saved.revision < etcd.server.revision


async def test_what_is_back_in_an_etcd_that_was_restored_is_a_root_again() -> None:
    etcd = FakeEtcd()
    catalog = Catalog(etcd, KEYS, clock=lambda: NOW)
    record = await catalog.vdis.create("vm1.raw", 0)
    await take_snapshot(catalog, etcd, "vm1.raw", "kept")
    saved = etcd.server.save()
    await catalog.snapshots.delete("vm1.raw", "kept")
    await catalog.trash.purge_all()
    assert len((await catalog.roots.of(record.family)).maps) == 1
    etcd.server.restore(saved, bump=1000, is_hidden=True)
    await put(etcd, KEYS.fencing, b"accepted")
    assert len((await catalog.roots.of(record.family)).maps) == 2


async def test_families_that_are_gone_do_not_stay_in_memory() -> None:
    catalog = Catalog(FakeEtcd(), KEYS)
    lasting = await catalog.vdis.create("lasting.raw", 0)
    for number in range(100):
        vdi = await catalog.vdis.create(f"vm{number}.raw", 0)
        assert len((await catalog.roots.of(lasting.family)).maps) == 1
        await catalog.vdis.delete(f"vm{number}.raw")
        await catalog.trash.purge_all()
        await catalog.layers.forget(vdi.layer)
    async with catalog.roots.current() as index:
        assert (len(index.families), len(index.layer_counts)) == (1, 1)


@pytest.mark.parametrize("missing", range(4))
async def test_a_gap_in_the_history_hides_no_root(missing: int) -> None:
    etcd = FakeEtcd()
    catalog = Catalog(etcd, KEYS)
    await catalog.roots.all()
    await catalog.vdis.create("first", 0)
    await catalog.roots.all()
    for name in "abc":
        await catalog.vdis.create(name, 0)
    del etcd.server.history[etcd.server.revision - missing]
    assert len(await catalog.roots.all()) == 4


async def test_a_restore_that_nobody_saw_hides_no_root() -> None:
    etcd = FakeEtcd()
    catalog = Catalog(etcd, KEYS)
    await catalog.vdis.create("back", 0)
    await catalog.roots.all()
    saved = etcd.server.save()
    await catalog.vdis.delete("back", 0)
    await catalog.roots.all()
    etcd.server.restore(saved)
    other = Catalog(etcd.server.client(), KEYS)
    for name in "ab":
        await other.vdis.create(name, 0)
    assert await catalog.roots.all() == await other.roots.all()
