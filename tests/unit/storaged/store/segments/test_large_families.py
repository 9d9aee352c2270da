"""Packing a family costs each member the same, however many there are (I16, I18)."""

from functools import partial

import pytest

from e2e.soak import SOAK, slow
from sheepfs.core.geometry import layer_of
from storaged.replica.segment_sharing import _to_packs
from storaged.store.rows import MOST_PACKS, NOTHING, Block, Packed, Patch
from storaged.store.segments import sweeper
from storaged.store.segments.index import Index
from unit.storaged.store.segments.rig import MEDIUM, PACK, Rig, block, oid


def hourly(rig, count):
    """Each snapshot's block lives for three hours."""
    rig.write(oid(1), 0, block(1), NOTHING)
    for n in range(2, count + 1):
        rig.write(oid(n), n % 3, block(n), oid(n - 1))


def cloned(rig, count):
    """Each clone of a template has a snapshot."""
    rig.write(oid(1), 0, block(1), NOTHING)
    for n in range(2, count + 1):
        parent = max(1, n - count // 2)
        rig.write(oid(n), 1 + (parent > 1), block(n), oid(parent))


def sharers(rig, name):
    table, layer = rig.call("table", name), layer_of(name)
    own = {n: table.addresses[n] for n in range(3) if table.sources[n] == layer}
    rig.store.sharers = partial(rig.store.kin.sharers, name, {layer}, own)
    return rig.call("sharers"), {n: Block(None, table.checksums[n], PACK) for n in own}


def pack(rig, name):
    heirs, blocks = sharers(rig, name)
    for each in sorted({name, *heirs}, reverse=True):
        version = rig.stat(each).version
        rig.apply(Patch(each, version, 0, version, 0, blocks))
        rig.store.kin.note(each)


@slow
@pytest.mark.parametrize(("make", "most"), [(hourly, 8760), (cloned, 2000)])
def test_a_pack_takes_a_bounded_number_of_lookups(make, most, monkeypatch):
    rig, count, get, lookups = Rig(MEDIUM), most if SOAK else 300, Index.get, []
    make(rig, count)
    monkeypatch.setattr(sweeper, "RECORDS_PER_TICK", 8)
    monkeypatch.setattr(Index, "get", lambda *given: lookups.append(0) or get(*given))
    for n in range(1, count + 1):
        pack(rig, oid(n))
        rig.store.tick()
        rig.rest()
    while rig.store.tick():
        rig.rest()
    rig.rest()
    assert len(lookups) < 60 * count
    assert rig.store.usage().data == rig.used() == 0


def test_a_remembered_family_learns_of_new_and_of_older_heirs():
    hourly(rig := Rig(MEDIUM), 60)
    assert sharers(rig, oid(30))[0] == [oid(30), oid(31), oid(32)]
    for name in oid(50), oid(99):
        rig.write(name, 9, block(name), oid(31))
    assert sharers(rig, oid(30))[0] == [oid(30), oid(31), oid(32), oid(50), oid(99)]
    assert sharers(rig, oid(5))[0] == [oid(5), oid(6), oid(7)]


@pytest.mark.parametrize("steps", range(12))
def test_a_copy_keeps_its_blocks_at_any_step_of_a_long_sweep(steps, monkeypatch):
    monkeypatch.setattr(sweeper, "_STEP", 1)
    rig, data = Rig(MEDIUM), b"".join(map(block, range(1, 601)))
    rig.write(oid(1), 0, data, NOTHING)
    for n in range(3, 6):
        rig.write(oid(n), 0, len(data) * (n < 5), oid(1))
    rig.used()
    rig.delete(oid(1))
    rig.store.tick()
    for _ in range(steps):
        if rig.steps:
            rig.steps.pop(0)()
    rig.write(oid(2), 0, 0, oid(5))
    rig.delete(oid(5))
    rig.call("settle")
    assert rig.used() == 600
    assert rig.read(oid(2), 0, 600) == data


def test_an_object_that_names_the_most_packs_only_exchanges_them():
    rig, new = Rig(MEDIUM), PACK + 1000
    blocks = {n: Block(None, 9, PACK + n) for n in range(MOST_PACKS)}
    rig.apply(Patch(oid(1), 0, 0, 1, 0, blocks | {500: Block(block(1))}))
    table = rig.call("table", oid(1))
    assert not _to_packs(table, Packed({new: 1 << 500}, table.checksums)).masks
    assert _to_packs(table, Packed({PACK: 1 << 500}, table.checksums)).masks
    assert _to_packs(table, Packed({new: 1}, table.checksums)).masks
