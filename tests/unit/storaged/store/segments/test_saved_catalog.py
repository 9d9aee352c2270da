"""A start fills the catalog from summaries, and reads only the leaves that they lack."""

import errno
import random
from pathlib import Path

import pytest
import trio

from fakes.faulty_disk import FaultyDisk
from fakes.stores import open_store
from sheepfs.core.errors import DiskError
from storaged.cold.pack_format import pack_id
from storaged.store import saved_catalog
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.rows import NOTHING, Block, Move, Patch, Write, quarantined
from storaged.store.saved_catalog import RENEW_EVERY_S, SavedCatalog
from storaged.store.segments.keys import record_key
from storaged.store.segments.store import OBJECTS, QUARANTINE
from storaged.store.segments.summaries import NAME, Walk
from storaged.store.segments.tree import LostNodeError
from unit.storaged.store.segments.rig import MEDIUM, Rig, block, oid

COUNT = 700


@pytest.fixture
def rig(monkeypatch):
    monkeypatch.setattr(saved_catalog, "LEAST_OBJECTS", 100)
    rig = Rig(MEDIUM)
    rig.disk.mkdir("tmp")
    rig.disk.fsync_dir("")
    packed = {n: Block(None, 7, pack_id(129, 3, 1)) for n in range(24)}
    rig.apply(*(Patch(oid(1, n), 0, 0, 1, n, packed) for n in range(COUNT)))
    rig.version = 1
    rig.call("settle")
    assert rig.state.index.root.height == 2
    return rig


def start(rig, pg_count=4):
    """Check the catalog of a start; return how many leaves it read."""
    rig.call("flush")
    rig.restart()
    catalog, saved = ObjectCatalog(pg_count), SavedCatalog(rig.store, pg_count)
    walk = saved._walk(renew=True)
    saved._walk = lambda renew: walk
    saved.load(catalog)
    assert catalog.quarantined == len(rig.call("list", QUARANTINE, COUNT))
    entries = [catalog.get(each) for oids in catalog.ids() for each in oids]
    assert [(e.oid, e.version, e.lineage, e.blocks, catalog.packs_of(e.oid)) for e in entries] == [
        (s.name, s.version, s.lineage, s.blocks, s.packs) for s in rig.call("list", OBJECTS, 9999)
    ]
    rig.disk.fsync_dir("")
    return walk.leaves_read


def test_only_changed_leaves_are_read(rig):
    assert start(rig) > 100
    assert start(rig) == 0
    rig.write(oid(1, 5), 0, block(1))
    rig.delete(oid(1, 300))
    rig.apply(Move(oid(1, 600), 1, quarantined(oid(1, 600), 1)))
    rig.apply(Write(oid(2), 0, block(2), 0, 9, NOTHING))
    assert 4 <= start(rig) <= 8
    for n in range(450):
        rig.delete(oid(1, n))
    assert start(rig) <= 3


def test_summaries_that_are_damaged_or_for_other_groups_only_cost_reads(rig):
    everything = start(rig)
    rig.disk.rot(NAME, 100)
    assert start(rig) == everything
    rig.disk.make_unreadable(NAME, 0)
    assert start(rig) == everything
    assert start(rig, pg_count=8) == everything


@pytest.mark.parametrize("use", [("verify", oid(1, 5)), ("list", OBJECTS, COUNT)])
def test_a_lost_leaf_that_summaries_hide_from_the_start_fails_the_store_when_it_is_met(rig, use):
    start(rig)
    rig.stat(oid(1, 5))
    (*_, (leaf, _)), _ = rig.state.index.path(record_key(oid(1, 5)))
    rig.state.files.sync(rig.state.files.write({leaf: block(9)}))
    rig.restart()
    SavedCatalog(rig.store, 4).load(ObjectCatalog(4))
    with pytest.raises(DiskError, match="page of the index"):
        rig.call(*use)
    assert rig.health.cause is LostNodeError


def test_a_checkpoint_that_meets_a_lost_page_of_the_index_fails_the_store_for_that_cause(rig):
    rig.write(oid(1, 5), 0, block(9))
    rig.state.files.write({rig.state.index.root.address: block(9)})
    with pytest.raises(DiskError):
        rig.call("settle")
    assert rig.health.cause is LostNodeError


def test_a_start_is_refused_for_as_long_as_a_leaf_is_lost_that_has_failed_the_store(monkeypatch):
    def opened():
        return open_store(Path("d"), "c", 4, disk=disk)

    def flip():
        for path in "tables/0", "tables/0.second":
            disk.rot(path, root.address % MEDIUM.segment * 4096)

    monkeypatch.setattr(saved_catalog, "LEAST_OBJECTS", 1)
    disk = FaultyDisk()
    (store := opened())._segments.apply([Write(oid(1), 0, block(1), 0, 1, NOTHING)], print)
    store.close()
    root = (store := opened())._segments._state.index.root
    store._segments._state.cache.pages.clear()
    flip()
    store._segments.verify(oid(1), print)
    store.close(clean=False)
    monkeypatch.setattr(
        "storaged.store.opening._refuse_hidden_records", lambda _: None
    )  # Reads it.
    for _ in range(2):
        with pytest.raises(DiskError, match=r"page of the index.*replace the drive"):
            opened()
    flip()
    assert not opened()._directory.superblock.lost


def test_a_full_drive_keeps_the_former_summaries(rig):
    start(rig)
    rig.disk.faults["pwrite"] = errno.ENOSPC
    SavedCatalog(rig.store, 4).load(catalog := ObjectCatalog(4))
    rig.disk.faults.clear()
    assert (len(catalog), rig.disk.listdir("tmp"), start(rig)) == (COUNT, [], 0)


async def test_a_renewal_follows_checkpoints_that_reuse_its_pages(rig, autojump_clock, monkeypatch):
    saved, learn, rounds = SavedCatalog(rig.store, 4), Walk._learn, [random.Random(1)] * 2

    def change(rng):
        for n in rng.sample(range(COUNT), 5):
            rig.write(oid(1, n), 0, block(n + 1))
        rig.call("settle")

    def interrupted(walk, leaves, known):
        if rounds:
            change(rounds.pop())
            for address in rig.state.tables.pool:
                rig.state.files.write({address: block(0)})
        learn(walk, leaves, known)

    assert not saved.take_turn()
    await trio.sleep(RENEW_EVERY_S)
    change(random.Random(2))
    assert (saved.take_turn(), saved.take_turn()) == (True, False)
    monkeypatch.setattr(Walk, "_learn", interrupted)
    await saved.renew()
    rig.disk.fsync_dir("")
    assert start(rig) <= 10
