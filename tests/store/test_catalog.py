"""The catalog takes little memory, and an entry that somebody holds stays the only one."""

import sys
import tracemalloc
from array import array
from types import SimpleNamespace

import pytest

from e2e.soak import slow
from sheepfs.core.geometry import FIRST_WIDE, data_object, make_layer, map_object
from storaged.store import object_catalog
from storaged.store.disk import DiskHealth
from storaged.store.entry import StoredObject
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.shelves import RECORD
from store.packs import BASE, P


def _count_references(monkeypatch: pytest.MonkeyPatch, alone: int) -> None:
    """Have Python count `alone` references of an object that one variable alone has."""
    too_many = 0

    def count(thing: object) -> int:
        return sys.getrefcount(thing) - too_many

    def count_one() -> int:
        thing = object()
        return count(thing)

    too_many = count_one() - alone
    assert count_one() == alone
    monkeypatch.setattr(object_catalog, "sys", SimpleNamespace(getrefcount=count))


@pytest.mark.parametrize("alone", [2, 1], ids=["Python 3.11", "Python 3.14"])
def test_objects_that_nobody_uses_are_put_away_and_others_stay_what_they_are(monkeypatch, alone):
    _count_references(monkeypatch, alone)
    catalog, oids = ObjectCatalog(DiskHealth(), 4), range(BASE, BASE + 60)
    for oid in oids:
        catalog.add(StoredObject(oid, 3, 0, oid))
    held = catalog.get(BASE)
    for _ in range(3):
        assert [catalog.get(oid).version for oid in oids] == list(oids)
    assert len(catalog._in_use) <= 8
    assert catalog.get(BASE) is held
    catalog.remove(held)
    assert catalog.get(BASE) is None


@slow
def test_an_object_at_rest_takes_little_memory() -> None:
    count = 100_000
    oids = array("Q", range(BASE, BASE + count))
    records = b"".join(RECORD.pack(oid, 7, 0, 1, oid % 256, 3, 0, oid % 2) for oid in oids)
    catalog = ObjectCatalog(DiskHealth(), 8)
    tracemalloc.start()
    try:
        # Every second one names a pack.
        catalog.load(oids, records, ((oid, P + oid) for oid in oids[1::2]))
        taken, _ = tracemalloc.get_traced_memory()
        for oid in oids[::10]:
            assert catalog.get(oid) is not None
        after_use, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(catalog) == count
    assert taken < after_use < 64 * count


@pytest.mark.parametrize("serial", [0, FIRST_WIDE - 32, FIRST_WIDE])
def test_some_layers_are_listed_in_order_without_the_others(serial):
    a, b, c, absent = (make_layer(serial + n, 1, 3) for n in (16, 48, 64, 80))
    catalog = ObjectCatalog(DiskHealth(), 4)
    places = [(data_object, i) for i in (0, 1, 5000)] + [(map_object, i) for i in (0, 1, 511)]
    for oid in [kind(n, i) for kind, i in places for n in (a, b, c)][::-1]:
        catalog.add(StoredObject(oid, 3, 0, 1))

    def listed(after, layers):
        return [oid for oids in catalog.ids(after, layers) for oid in oids]

    wanted = sorted(kind(n, i) for kind, i in places for n in (a, c))
    for done, after in enumerate([-1, *wanted]):
        assert listed(after, {c, a, absent}) == wanted[done:]
    assert listed(-1, set()) == listed(-1, {b + (1 << 50)}) == []
    assert list(catalog.members(3, 0, layer=b)) == listed(-1, {b}) != []
