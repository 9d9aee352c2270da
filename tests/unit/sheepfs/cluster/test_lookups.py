"""Single lookups give what a whole listing gives, and cost the same among many disks."""

from dataclasses import replace

import pytest

from benchmarks.many_records import fill
from fakes.counting_etcd import CountingEtcd
from fakes.snapshot_taker import KEYS, put, take_snapshot
from sheepfs.cluster.listing import NameCache
from sheepfs.cluster.lookups import Lookups
from sheepfs.core.errors import VdiNotFoundError
from sheepfs.core.records import MoveRecord
from sheepfs.metadata import relatives
from sheepfs.metadata.catalog import Catalog


def fresh(etcd, kind=Lookups):
    return kind(Catalog(etcd, KEYS), lambda found: None)


@pytest.mark.parametrize("is_moving", [False, True])
async def test_they_agree_with_a_listing(fake_etcd, is_moving):
    catalog = Catalog(fake_etcd, KEYS)
    for folder in ("f", "f/g", "new"):
        await catalog.entries.create(folder)
    await catalog.entries.create("f/link", target="a.raw")
    for name in ("a.raw", "f/a.raw", "f/gone", "f/g/b"):
        record = await catalog.vdis.create(name, 0)
        await take_snapshot(catalog, fake_etcd, name, "t")
    await catalog.vdis.delete("f/gone")
    await put(fake_etcd, KEYS.vdi("bad"), b"{}")
    await put(fake_etcd, KEYS.vdi("lost/a"), record.encode())
    if is_moving:
        await put(fake_etcd, KEYS.moving, MoveRecord("f", "new").encode())
    listing = fresh(fake_etcd, NameCache)
    names = await listing.names()
    for name in (*names, "bad", "lost/a", "f/gone", "f/a.raw", "a.raw@t", "a@", "@", "a@u.raw"):
        assert await fresh(fake_etcd).get(name) == names.get(name)
    for name, item in names.items():
        assert await fresh(fake_etcd).by_id(item.record.id) == item
        assert await fresh(fake_etcd).in_folder(name) == await listing.in_folder(name)


async def cost_among(disks):
    etcd = CountingEtcd()
    await fill(etcd, KEYS, 3, disks, 3)
    catalog, lookups = Catalog(etcd, KEYS), fresh(etcd)
    etcd.visited = 0
    ids = [(await lookups.by_name(name)).record.id for name in ("many1.raw", "many1@day1.raw")]
    await catalog.entries.create("f")
    await catalog.vdis.rename("many1.raw", "f/a.raw")
    lookups.forget()
    assert [(await lookups.by_id(each)).name for each in ids] == ["f/a.raw", "f/a@day1.raw"]
    assert len(await lookups.in_folder("f")) == 4
    await catalog.vdis.delete("f/a.raw", with_snapshots=True)
    lookups.forget()
    for each in ids:
        with pytest.raises(VdiNotFoundError):
            await lookups.by_id(each)
    return etcd.visited


async def test_they_cost_the_same_among_ten_times_the_disks(autojump_clock):
    assert await cost_among(4) == await cost_among(40)


@pytest.mark.parametrize("as_clones", [False, True])
async def test_a_report_finds_the_maps_of_a_family(fake_etcd, monkeypatch, as_clones):
    monkeypatch.setattr(relatives, "FEW_DISKS", 0)
    await fill(fake_etcd, KEYS, 3, 4, 2, as_clones)
    catalog = Catalog(fake_etcd, KEYS)
    await catalog.vdis.delete("many2.raw", 0)
    gone = await catalog.snapshots.delete("many1.raw", "day1")
    found = await relatives.roots_for_report(catalog, gone.family, gone.vdi)
    exact = await catalog.roots.of(gone.family)
    assert found.maps == [replace(each, touched=0) for each in exact.maps]
    assert found.open == exact.open


async def test_an_overtaken_read_does_not_reach_open_volumes(fake_etcd, monkeypatch):
    catalog, sizes = Catalog(fake_etcd, KEYS), []
    record = await catalog.vdis.create("a.raw", 512)
    lookups = Lookups(catalog, lambda found: sizes.append(found[0].record.size))
    read = fake_etcd.read

    async def overtaken(*arguments):
        monkeypatch.undo()
        old = await read(*arguments)
        await put(fake_etcd, KEYS.vdi("a.raw"), replace(record, size=1024).encode())
        lookups.forget()
        await lookups.get("a.raw")
        return old

    monkeypatch.setattr(fake_etcd, "read", overtaken)
    await lookups.get("a.raw")
    assert sizes == [1024]
