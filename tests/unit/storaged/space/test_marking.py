"""Marking in a large family: it finds what a scan of all maps finds, and reads few of them."""

import random
from array import array
from dataclasses import replace
from itertools import count

import pytest
import trio

from e2e.soak import slow
from fakes.counting_etcd import CountingEtcd
from fakes.snapshot_taker import KEYS
from sheepfs.core.geometry import make_layer
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.records import HolderRecord, LayerRecord, SnapshotRecord, VdiRecord
from sheepfs.metadata.catalog import Catalog
from storaged.space import ledger, marking
from storaged.space.families import FamilyReading
from storaged.space.live import LiveIndexes

FAMILY, OBJECTS = make_layer(1, 1, 3), 4
REQUEST = Put(KEYS.reclaim_family(FAMILY), b"")


class Family:
    """Records, maps and objects, changed as mounts do."""

    def __init__(self):
        self.etcd = CountingEtcd()
        self.catalog = Catalog(self.etcd, KEYS)
        self.numbers = count(1)
        self.records, self.maps, self.objects = {}, {}, set()
        self.building, self.ledger, self.reads = [], None, 0
        self.meanwhile = lambda _: None

    def commit(self, *changes):
        self.etcd.server.commit(Transaction([], changes))

    def put(self, key, record, *more):
        self.records[key] = record
        self.commit(Put(key, record.encode()), *more)

    def begin(self, disk, layer=0):
        layer = layer or make_layer(next(self.numbers), 1, 3)
        born = LayerRecord(disk, FAMILY).encode()
        self.commit(Put(KEYS.layer(layer), born), Put(KEYS.building_layer(layer), born))
        return layer, Delete(KEYS.building_layer(layer))

    def frozen(self, key):
        if isinstance(record := self.records[key], VdiRecord):
            layer, end = self.begin(record.id)
            self.put(key, replace(record, layer=layer), end)
        return list(self.maps[record.map])

    def clone(self, source=None):
        disk = next(self.numbers)
        layer, end = self.begin(disk)
        self.maps[layer] = self.frozen(source) if source else [0] * OBJECTS
        self.put(key := KEYS.vdi(str(disk)), VdiRecord(disk, 0, 3, layer, layer, FAMILY), end)
        return key

    def begin_snapshot(self, source):
        disk, entries = self.records[source].id, self.frozen(source)
        layer, end = self.begin(disk)
        self.maps[layer] = entries
        record = SnapshotRecord(layer, disk, 0, 3, layer, FAMILY)
        self.building.append((KEYS.snapshot(disk, str(layer)), record, end))
        return self.building[-1][0]

    def publish(self):
        while self.building:
            self.put(*self.building.pop())

    def share(self, source, target, index):
        record = self.records[target]
        _, end = self.begin(record.id, record.map)
        self.maps[record.map][index] = self.frozen(source)[index]
        self.commit(end)

    def write(self, key, *indexes):
        record = self.records[key]
        for index in indexes:
            self.maps[record.map][index] = record.layer
            self.objects.add((record.layer, index))

    def delete(self, key):
        del self.records[key]
        self.commit(Delete(key), REQUEST)

    def named(self):
        records = [*self.records.values(), *(each[1] for each in self.building)]
        return {(at, i) for r in records for i, at in enumerate(self.maps[r.map]) if at}

    async def pages(self, layer, maps, settled):
        self.reads += 1
        self.meanwhile(layer)
        yield 0, array("Q", self.maps[layer]).tobytes().ljust(4096, b"\0")

    async def look(self):
        reading = FamilyReading(self.catalog, self)
        async with self.catalog.roots.current() as index:
            self.ledger = self.ledger or ledger.Ledger(index)
            notes = await self.ledger.of(FAMILY)
        for each in await marking.Marking(self.catalog.roots, reading, self.ledger, notes).run():
            layer, live = each.order.layer, LiveIndexes(each.order.live)
            self.objects -= {(layer, index) for index in range(OBJECTS) if index not in live}
            notes.ordered[layer] = each.after
        assert self.named() <= self.objects
        return notes.has_work

    async def reclaim(self):
        while await self.look():
            pass


@pytest.fixture(params=["history", "no history"])
def any_etcd(request, monkeypatch):
    async def denied(self, first, last):
        return []

    if request.param == "no history":
        monkeypatch.setattr(CountingEtcd, "replay", denied)


@pytest.fixture(autouse=True)
def every_family_is_large(monkeypatch):
    for module in (ledger, marking):
        monkeypatch.setattr(module, "FEW_DISKS", 1)


async def cost_among(clones):
    family = Family()
    family.write(template := family.clone(), *range(OBJECTS))
    for _ in range(clones):
        disk, snapshots = family.clone(template), []
        for _ in range(3):
            family.write(disk, 0)
            snapshots.append(family.begin_snapshot(disk))
            family.publish()
    await family.reclaim()
    family.reads = family.etcd.visited = 0
    family.write(disk, 0)
    await family.catalog.reclaim.add(FAMILY, family.records[disk].id)
    await family.reclaim()
    assert not family.reads
    family.delete(snapshots[0])
    await family.reclaim()
    assert family.objects == family.named()
    return family.reads, family.etcd.visited


async def test_a_deletion_costs_the_same_among_ten_times_the_clones():
    assert await cost_among(4) == await cost_among(40)


async def test_a_reference_that_flees_from_clone_to_clone_is_found(any_etcd):
    family = Family()
    family.write(first := family.clone(), 0)
    family.frozen(first)
    holders = [first]

    def flee(layer):
        if len(holders) < 5 and layer == family.records[holders[-1]].map:
            holders.append(family.clone(holders[-1]))
            family.write(holders[-2], 0)

    family.meanwhile = flee
    await family.reclaim()
    assert len(holders) == 5


async def test_a_stream_of_snapshots_does_not_hold_it_up(any_etcd, autojump_clock):
    family = Family()
    family.write(disk := family.clone(), 0)
    family.frozen(disk)
    family.write(disk, 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(family.reclaim)
        while nursery.child_tasks:
            family.publish()
            family.begin_snapshot(disk)
            await trio.sleep(0.5)
    assert family.objects == family.named()


@slow
@pytest.mark.parametrize(
    ("seed", "any_etcd"),
    list(enumerate(["history"] * 12 + ["no history"] * 3)),
    indirect=["any_etcd"],
)
async def test_exactly_what_no_map_names_goes_whatever_happens_meanwhile(
    seed, any_etcd, autojump_clock
):
    rng, family = random.Random(seed), Family()
    lasting = family.clone()

    def change():
        item, index = rng.choice(list(family.records)), rng.randrange(OBJECTS)
        disk = rng.choice([key for key in family.records if key.startswith(KEYS.vdis)])
        match rng.choice("wwwcsmdd"):
            case "w":
                family.write(disk, index)
            case "c":
                family.clone(item)
            case "s":
                family.begin_snapshot(disk)
                family.publish()
            case "m":
                family.share(item, disk, index)
            case "d" if item != lasting:
                family.delete(item)

    family.meanwhile = lambda _: change()
    for _ in range(40):
        change()
        change()
        await family.look()
    family.meanwhile = lambda _: None
    for _ in range(2):
        await family.reclaim()
        await trio.sleep(ledger.ROUTINE_S + 1)
        for due in family.ledger.due(1000):
            await family.catalog.reclaim.add(*due)
    await family.reclaim()
    opened = (await family.catalog.roots.of(FAMILY)).open
    assert {each for each in family.objects if each[0] not in opened} <= family.named()


async def copying():
    """Return a family in which an attached disk has begun to copy from another."""
    family = Family()
    family.write(source := family.clone(), 0)
    target = replace(family.records[key := family.clone()], clean=False)
    family.put(key, target, Put(KEYS.holder(target.id), HolderRecord(1, "me").encode()))
    await family.reclaim()
    await family.catalog.layers.begin_sharing(target.map, 0)
    return family, source, target


@pytest.mark.parametrize("is_new_leader", [False, True])
async def test_references_stored_after_the_lease_of_a_copy_has_ended_count(is_new_leader, any_etcd):
    family, source, target = await copying()
    entries = family.frozen(source)
    family.commit(Delete(KEYS.building_layer(target.map)))
    if is_new_leader:
        family.catalog, family.ledger = Catalog(family.etcd, KEYS), None
    await family.catalog.reclaim.add(FAMILY, target.id)
    await family.reclaim()
    family.maps[target.map] = entries  # The holder dies before it takes them back.
    family.delete(source)
    await family.reclaim()
    assert family.objects == family.named()


@pytest.mark.parametrize("is_older", [False, True])
async def test_a_finished_copy_costs_no_leader_any_reads(is_older, any_etcd):
    family, _, target = await copying()
    await family.catalog.layers.end_sharing(target.map, 0 if is_older else target.id)
    if is_older:  # An older mount records no end, so that takes a clean detach.
        key, holder = KEYS.vdi(str(target.id)), KEYS.holder(target.id)
        family.put(key, replace(target, clean=True), Delete(holder))
        family.put(key, target, Put(holder, HolderRecord(2, "me").encode()))
    for _ in range(2):
        await family.reclaim()
        family.reads = 0
        await family.look()
        assert not family.reads
        family.ledger = None


async def test_a_reference_that_flees_through_a_short_lived_snapshot(any_etcd, autojump_clock):
    family = Family()
    family.write(disk := family.clone(), 0)
    snapshot = family.begin_snapshot(disk)
    family.write(disk, 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(family.reclaim)
        await trio.sleep(0.5)
        family.publish()
        family.clone(snapshot)
        family.delete(snapshot)
    assert family.objects == family.named()
