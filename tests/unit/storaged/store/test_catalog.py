"""The catalog takes little memory, and hands out entries that never change."""

import tracemalloc
from array import array
from concurrent.futures import ThreadPoolExecutor

import pytest

from e2e.soak import slow
from fakes.stores import enter, remove
from sheepfs.core.geometry import FIRST_WIDE, data_object, make_layer, map_object
from storaged.store.entry import ENTRY
from storaged.store.object_catalog import ObjectCatalog
from unit.storaged.store.packs import BASE, P


def test_an_entry_is_a_snapshot_and_damage_outlasts_writes_but_not_the_object():
    enter(catalog := ObjectCatalog(1), BASE, 1, P)
    held = catalog.get(BASE)
    catalog.set_damaged(BASE, True)
    enter(catalog, BASE, 2)
    assert (held.version, held.damaged, held.pack_count) == (1, False, 1)
    assert catalog.get(BASE) == held._replace(version=2, damaged=True, pack_count=0)
    assert catalog.groups.take_released() == {(3, 0)}
    remove(catalog, BASE)
    assert (catalog.get(BASE), catalog.groups.occupied()) == (None, [])
    enter(catalog, BASE, 3)
    assert not catalog.get(BASE).damaged


def test_no_other_thread_may_use_the_catalog():
    enter(catalog := ObjectCatalog(1), BASE, 1)
    uses = (catalog.get, BASE), (catalog.follow, {}), (catalog.groups.packs, 3, 0)
    with ThreadPoolExecutor(1) as thread:
        for use in (*uses, (list, catalog.ids())):
            with pytest.raises(AssertionError, match="only the event loop"):
                thread.submit(*use).result()


@slow
def test_an_object_at_rest_takes_little_memory() -> None:
    count = 100_000
    oids = array("Q", range(BASE, BASE + count))
    records = b"".join(ENTRY.pack(oid, 7, 0, 1, oid % 256, 3, 0, oid % 2) for oid in oids)
    catalog = ObjectCatalog(256)
    tracemalloc.start()
    try:
        # Every second one names a pack.
        catalog.load(oids, records, ((oid, P + oid) for oid in oids[1::2]), 0)
        taken, _ = tracemalloc.get_traced_memory()
        for oid in oids[::10]:
            assert catalog.get(oid) is not None
        after_use, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(catalog) == count
    assert max(taken, after_use) < 64 * count


@pytest.mark.parametrize("serial", [0, FIRST_WIDE - 32, FIRST_WIDE])
def test_some_layers_are_listed_in_order_without_the_others(serial):
    a, b, c, absent = (make_layer(serial + n, 1, 3) for n in (16, 48, 64, 80))
    catalog = ObjectCatalog(1)
    places = [(data_object, i) for i in (0, 1, 5000)] + [(map_object, i) for i in (0, 1, 511)]
    for oid in [kind(n, i) for kind, i in places for n in (a, b, c)][::-1]:
        enter(catalog, oid, 1)

    def listed(after, layers):
        return [oid for oids in catalog.ids(after, layers) for oid in oids]

    wanted = sorted(kind(n, i) for kind, i in places for n in (a, c))
    for done, after in enumerate([-1, *wanted]):
        assert listed(after, {c, a, absent}) == wanted[done:]
    assert listed(-1, set()) == listed(-1, {b + (1 << 50)}) == []
    assert list(catalog.groups.members(3, 0, layer=b)) == listed(-1, {b}) != []
