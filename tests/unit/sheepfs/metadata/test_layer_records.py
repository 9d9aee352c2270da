"""Layers and roots: what keeps objects alive is read at one moment, or not at all."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable

import pytest
import trio
from trio.testing import MockClock

from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS, NOW, put, remove, take_snapshot
from sheepfs.core.errors import (
    ProtocolError,
    RetryableError,
    UnreachableError,
    UsageError,
)
from sheepfs.core.geometry import copies_of, serial_of, tag_of
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import HolderRecord, LayerRecord, LockRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.roots import RootMap
from sheepfs.metadata.store import LeaseGoneError
from sheepfs.metadata.transactions import Draft, patiently
from storaged.recovery.issued_fences import issued_fences


@pytest.fixture
def catalog(fake_etcd: FakeEtcd) -> Catalog:
    return Catalog(fake_etcd, KEYS, clock=lambda: NOW)


async def test_the_pools_of_a_vdi_are_those_of_its_whole_family(
    catalog: Catalog, fake_etcd: FakeEtcd
) -> None:
    made = await catalog.vdis.create("vm1", 0, copies=3)
    await catalog.vdis.create("scratch", 0, copies=1)
    assert await catalog.vdis.pools_of(made.id) == {3}
    # Its number of copies is being changed, or a clone has another one.
    await catalog.layers.begin(made.id, made.family, 2, 1, await fake_etcd.grant(10))
    assert await catalog.vdis.pools_of(made.id) == {2, 3}


async def test_a_pool_is_empty_once_no_vdi_snapshot_or_trash_has_anything_in_it(
    catalog: Catalog, fake_etcd: FakeEtcd
) -> None:
    made = await catalog.vdis.create("vm1", 0, copies=3)
    await catalog.vdis.create("scratch", 0, copies=1)
    assert (await catalog.roots.empty_pools({1, 2, 3})).pools == {2}
    await catalog.vdis.delete("scratch")
    assert (await catalog.roots.empty_pools({1, 3})).pools == set(), "it may be restored"
    await catalog.trash.purge_all()
    # Its layers are known until every node has removed their objects.
    assert await catalog.layers.of_vdi(3)
    empty = await catalog.roots.empty_pools({1, 3})
    assert empty.pools == {1}
    assert await fake_etcd.commit(Transaction([empty.condition], [])) is not None
    (layer,) = await catalog.layers.begin(made.id, made.family, 1, 1, await fake_etcd.grant(10))
    assert await fake_etcd.commit(Transaction([empty.condition], [])) is None
    assert (await catalog.roots.empty_pools({1, 3})).pools == set(), "it is being made"
    assert copies_of(layer) == 1


async def test_new_layers_have_the_family_tag_and_their_own_pool(
    catalog: Catalog, fake_etcd: FakeEtcd
) -> None:
    made = await catalog.vdis.create("vm1", 0, copies=3)
    lease = await fake_etcd.grant(10)
    layers = await catalog.layers.begin(made.id, made.family, 2, 3, lease)
    assert [serial_of(layer) for layer in layers] == [3, 4, 5]
    assert {tag_of(layer) for layer in layers} == {tag_of(made.family)}
    assert {copies_of(layer) for layer in layers} == {2}
    assert await fake_etcd.get(KEYS.pool(2)) is not None
    for layer in layers:
        born = await fake_etcd.get(KEYS.layer(layer))
        building = await catalog.layers.building(layer)
        assert born is not None
        assert LayerRecord.decode(born.value) == LayerRecord(made.id, made.family, NOW)
        assert (born.lease, building.lease) == (0, lease)


async def test_layer_is_not_built_any_more_once_the_lease_has_ended(
    catalog: Catalog, fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    made = await catalog.vdis.create("vm1", 0)
    lease = await fake_etcd.grant(10)
    (layer,) = await catalog.layers.begin(made.id, made.family, 3, 1, lease)
    draft = Draft(fake_etcd)
    await catalog.layers.finish(layer, draft)
    await trio.sleep(11)
    assert await fake_etcd.commit(draft.transaction) is None
    with pytest.raises(LeaseGoneError):
        await catalog.layers.building(layer)
    with pytest.raises(LeaseGoneError):
        await catalog.layers.begin(made.id, made.family, 3, 1, lease)
    assert layer in (await catalog.roots.of(made.family)).frozen


async def test_layers_of_more_copies_than_there_can_be_do_not_begin(
    catalog: Catalog, fake_etcd: FakeEtcd
) -> None:
    with pytest.raises(UsageError):
        await catalog.layers.begin(7, 1024, 6, 1, await fake_etcd.grant(10))
    assert await fake_etcd.get(KEYS.counter("layer")) is None


async def test_layers_that_begin_at_the_same_time_are_all_different(
    catalog: Catalog, fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    made = await catalog.vdis.create("vm1", 0)
    lease = await fake_etcd.grant(1000)
    layers: list[int] = []

    async def begin(count: int) -> None:
        mine = Catalog(fake_etcd.server.client(), KEYS)
        layers.extend(await mine.layers.begin(made.id, made.family, 3, count, lease))

    async with trio.open_nursery() as nursery:
        for count in range(1, 11):
            nursery.start_soon(begin, count)
    assert sorted(serial_of(layer) for layer in layers) == list(range(3, 58))


async def test_roots_are_every_map_of_the_family_and_no_other(
    catalog: Catalog, fake_etcd: FakeEtcd
) -> None:
    made = await catalog.vdis.create("vm1.raw", 0)
    other = await catalog.vdis.create("other.raw", 0)
    await catalog.vdis.update("vm1.raw", lambda r: dataclasses.replace(r, maps=0b11))
    kept = await take_snapshot(catalog, fake_etcd, "vm1.raw", "kept")
    gone = await take_snapshot(catalog, fake_etcd, "vm1.raw", "gone")
    await catalog.snapshots.delete("vm1.raw", "gone")
    record, _ = await catalog.vdis.get("vm1.raw")
    lease = await fake_etcd.grant(10)
    (building,) = await catalog.layers.begin(made.id, made.family, 3, 1, lease)

    roots = await catalog.roots.of(made.family)
    assert (roots.family, roots.revision) == (made.family, fake_etcd.server.revision)
    assert [dataclasses.replace(root, touched=0) for root in roots.maps] == [
        RootMap(kept.map, 0, f"snapshot {made.id}/kept"),
        RootMap(gone.map, 0, "vm1@gone.raw in the trash"),
        RootMap(made.map, 0b11, "VDI vm1.raw"),
    ]
    assert roots.open == {record.layer}
    assert roots.building == {building}
    opened = {serial_of(layer) for layer in roots.layers}
    assert opened == {2, 4, 5, 6, 7, 8}
    assert roots.frozen == roots.layers - {record.layer, building}
    assert made.layer in roots.frozen

    everything = await catalog.roots.all()
    assert everything == {made.family: roots, other.family: await catalog.roots.of(other.family)}
    assert (await catalog.roots.of(999)).maps == []


async def test_layers_of_a_vdi_in_the_trash_stay_open(
    catalog: Catalog, fake_etcd: FakeEtcd
) -> None:
    made = await catalog.vdis.create("vm1.raw", 0)
    await catalog.vdis.update("vm1.raw", lambda r: dataclasses.replace(r, next=4711))
    await catalog.vdis.delete("vm1.raw")
    roots = await catalog.roots.of(made.family)
    assert roots.open == {made.layer, 4711}
    assert [root.what for root in roots.maps] == ["vm1.raw in the trash"]
    await catalog.trash.purge_all()
    roots = await catalog.roots.of(made.family)
    assert (roots.open, roots.maps, roots.frozen) == (set(), [], {made.layer})


@pytest.mark.parametrize("where", ["vdi", "snapshot", "trashed", "inside", "building", "layer"])
async def test_roots_are_not_known_while_a_record_cannot_be_read(
    catalog: Catalog, fake_etcd: FakeEtcd, where: str
) -> None:
    made = await catalog.vdis.create("vm1.raw", 0)
    await catalog.vdis.create("vm2.raw", 0)
    await catalog.vdis.delete("vm2.raw")
    ((trashed, _),) = await catalog.trash.all()
    key, value = {
        "vdi": (KEYS.vdi("new"), b'{"format": 3}'),
        "snapshot": (KEYS.snapshot(made.id, "new"), b"{}"),
        "trashed": (KEYS.trashed(99), b""),
        "inside": (KEYS.trashed(99), dataclasses.replace(trashed, record="{}").encode()),
        "building": (KEYS.building + "x", LayerRecord(2, 3).encode()),
        "layer": (KEYS.layer(99), b"[]"),
    }[where]
    await put(fake_etcd, key, value)
    for call in (catalog.roots.of(made.family), catalog.roots.all()):
        with pytest.raises(ProtocolError, match=key):
            await call
    await remove(fake_etcd, key)
    await catalog.roots.of(made.family)


async def test_a_vdi_that_cannot_be_shown_as_a_file_is_a_root_all_the_same(
    catalog: Catalog, fake_etcd: FakeEtcd
) -> None:
    made = await catalog.vdis.create("vm1.raw", 0)
    await put(fake_etcd, KEYS.vdis + "a/b", made.encode())
    snapshot = await take_snapshot(catalog, fake_etcd, "vm1.raw", "t")
    await put(fake_etcd, KEYS.snapshot(made.id, ".hidden"), snapshot.encode())
    assert len((await catalog.roots.of(made.family)).maps) == 4


async def test_reclaim_stays_wanted_when_it_was_wanted_again_meanwhile(catalog: Catalog) -> None:
    await catalog.reclaim.add(1034)
    ((family, revision),) = await catalog.reclaim.all()
    assert family == 1034
    await catalog.reclaim.add(1034)
    assert not await catalog.reclaim.done(1034, revision)
    ((_, later),) = await catalog.reclaim.all()
    assert await catalog.reclaim.done(1034, later)
    assert await catalog.reclaim.all() == []


async def test_layer_that_is_being_built_is_not_forgotten(
    catalog: Catalog, fake_etcd: FakeEtcd
) -> None:
    made = await catalog.vdis.create("vm1", 0)
    (layer,) = await catalog.layers.begin(made.id, made.family, 3, 1, await fake_etcd.grant(10))
    assert not await catalog.layers.forget(layer)
    await catalog.layers.abandon(layer)
    await catalog.layers.abandon(layer)
    assert [family for family, _ in await catalog.reclaim.all()] == [made.family]
    assert await catalog.layers.forget(layer)
    assert (await catalog.roots.of(made.family)).layers == {made.layer}


async def test_layers_and_maps_of_attached_vdis_are_held(
    catalog: Catalog, fake_etcd: FakeEtcd
) -> None:
    made = await catalog.vdis.create("vm1", 0)
    await take_snapshot(catalog, fake_etcd, "vm1", "t")
    await catalog.vdis.update("vm1", lambda r: dataclasses.replace(r, next=4711))
    assert (await catalog.roots.of(made.family)).held == set()
    await put(fake_etcd, KEYS.lock(made.id), LockRecord(made.id, 1, "host1:1:/mnt").encode())
    record, _ = await catalog.vdis.get("vm1")
    assert (await catalog.roots.of(made.family)).held == {record.layer, 4711, record.map}


async def test_layers_are_found_by_the_vdi_that_they_were_born_for(
    catalog: Catalog, fake_etcd: FakeEtcd
) -> None:
    one = await catalog.vdis.create("vm1", 0)
    other = await catalog.vdis.create("vm2", 0)
    lease = await fake_etcd.grant(10)
    more = await catalog.layers.begin(one.id, one.family, 3, 2, lease)
    assert await catalog.layers.of_vdi(one.id) == {one.layer, *more}
    assert await catalog.layers.of_vdi(other.id) == {other.layer}


async def test_new_ids_are_never_those_of_vdis(catalog: Catalog) -> None:
    one = await catalog.vdis.create("vm1", 0)
    taken = [await catalog.vdis.new_id(), await catalog.vdis.new_id()]
    other = await catalog.vdis.create("vm2", 0)
    assert len({one.id, other.id, *taken}) == 4


async def test_pool_is_asked_for_once(catalog: Catalog, fake_etcd: FakeEtcd) -> None:
    await catalog.layers.want_pool(4)
    revision = fake_etcd.server.revision
    await catalog.layers.want_pool(4)
    assert fake_etcd.server.revision == revision
    assert await fake_etcd.get(KEYS.pool(4)) is not None
    with pytest.raises(UsageError):
        await catalog.layers.want_pool(6)


async def test_what_took_long_waits_for_an_etcd_that_is_away(
    catalog: Catalog, fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    async def want_pool() -> None:
        await catalog.layers.want_pool(5)

    fake_etcd.partition()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(patiently, want_pool)
        await trio.sleep(20)
        fake_etcd.heal()
    assert await fake_etcd.get(KEYS.pool(5)) is not None
    fake_etcd.partition()
    start = trio.current_time()
    with pytest.raises(UnreachableError):
        await patiently(want_pool)
    assert trio.current_time() >= start + 30


# -- reading all maps of a family ------------------------------------------------------------


class Reading:
    """Reads maps of a family, and lets things happen meanwhile."""

    def __init__(self) -> None:
        self.read: list[int] = []
        self.meanwhile: dict[int, Callable[[], Awaitable[None]]] = {}
        """What happens behind the reading of a map, the first time."""

    async def __call__(self, root: RootMap) -> None:
        self.read.append(root.map)
        happens = self.meanwhile.pop(root.map, None)
        if happens is not None:
            await happens()


async def test_each_map_is_read_once_while_nothing_moves(catalog: Catalog) -> None:
    made = await catalog.vdis.create("vm1", 0)
    await catalog.vdis.create("other", 0)
    reading = Reading()
    roots = await catalog.roots.read_maps(made.family, reading)
    assert reading.read == [made.map]
    assert roots.layers == {made.layer}


async def test_a_snapshot_that_came_meanwhile_is_read_and_its_layers_are_left_alone(
    catalog: Catalog, fake_etcd: FakeEtcd
) -> None:
    made = await catalog.vdis.create("vm1", 0)
    reading = Reading()
    taken: list[int] = []

    async def snapshot() -> None:
        taken.append((await take_snapshot(catalog, fake_etcd, "vm1", "s")).map)

    reading.meanwhile[made.map] = snapshot
    roots = await catalog.roots.read_maps(made.family, reading)
    assert reading.read == [made.map, *taken]
    assert roots.layers == {made.layer}
    assert roots.open == {made.layer}


async def test_a_map_that_is_being_made_is_waited_for(
    catalog: Catalog, fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    """It may name already what its VDI has dropped since."""
    made = await catalog.vdis.create("vm1", 0)
    lease = await fake_etcd.grant(1000)
    (layer,) = await catalog.layers.begin(made.id, made.family, 3, 1, lease)
    with pytest.raises(RetryableError, match="taking a long time"):
        await catalog.roots.read_maps(made.family, Reading())
    async with trio.open_nursery() as nursery:
        done = trio.Event()

        async def read() -> None:
            await catalog.roots.read_maps(made.family, Reading())
            done.set()

        nursery.start_soon(read)
        await trio.sleep(2)
        assert not done.is_set()
        await catalog.layers.abandon(layer)
        with trio.fail_after(1):
            await done.wait()


async def test_a_map_that_took_over_from_others_meanwhile_is_read_again(
    catalog: Catalog, fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    made = await catalog.vdis.create("vm1", 0)
    lease = await fake_etcd.grant(1000)
    reading = Reading()

    async def share() -> None:
        await catalog.layers.begin_sharing(made.map, lease)
        await catalog.layers.end_sharing(made.map)

    reading.meanwhile[made.map] = share
    await catalog.roots.read_maps(made.family, reading)
    assert reading.read == [made.map, made.map]


async def test_a_map_is_not_read_while_it_takes_over_from_others(
    catalog: Catalog, fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    made = await catalog.vdis.create("vm1", 0)
    lease = await fake_etcd.grant(3)
    await catalog.layers.begin_sharing(made.map, lease)
    reading = Reading()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(catalog.roots.read_maps, made.family, reading)
        await trio.sleep(2)
        assert reading.read == []
    assert reading.read == [made.map]  # When the lease had ended.
    with pytest.raises(LeaseGoneError):
        await catalog.layers.end_sharing(made.map)
    with pytest.raises(LeaseGoneError):
        await catalog.layers.begin_sharing(made.map, lease)


async def test_sharing_does_not_fence_a_holder_whose_lock_has_expired(catalog, fake_etcd):
    made = await catalog.vdis.create("vm1", 0)
    holder = Put(KEYS.holder(made.id), HolderRecord(made.generation, "me").encode())
    token = await fake_etcd.commit(Transaction([], [holder]))
    for _ in range(2):
        await catalog.layers.begin_sharing(made.map, 0)
        await catalog.layers.end_sharing(made.map, made.id)
        assert await issued_fences(fake_etcd, KEYS) == {made.id: token}
