"""Format 3 of ids: layers, objects and packs of pools with a device class."""

from itertools import pairwise

import pytest

from sheepfs.core import geometry as g
from sheepfs.core.pools import POOLS, copies_in
from sheepfs.core.stripes import copies_of_pack, doublings_of_pack, is_pack
from storaged.cold.pack_format import pack_id

TIB = 1 << 40


@pytest.mark.parametrize(
    ("pool", "size", "layer", "data", "map_id"),
    [
        (13, TIB, 0x8602E, 0x22_E0C0_0009, 0x22_E003_0001),
        (22, TIB, 0x8402F, 0x22_F080_0009, 0x22_F002_0001),
        (21, 128 * TIB, 0xF002F, 0x22_FE00_0009, 0x22_F038_0001),
    ],
)
def test_stored_ids_keep_their_meaning(pool, size, layer, data, map_id):
    assert g.make_layer(g.next_serial(0, pool, size), 5, pool) == layer
    assert (g.data_object(layer, 9), g.map_object(layer, 1)) == (data, map_id)
    assert g.pool_of(data) == g.pool_of(map_id) == pool


@pytest.mark.parametrize("last", [0, g.MAX_SERIAL - 3000, 1 << 35])
def test_the_ids_of_all_pools_are_distinct_and_read_back(last):
    spans, plain = [], g.make_layer(1, 5, 3)
    for size in (None, 0, 16 * TIB, 128 * TIB):
        for pool in sorted(POOLS):
            before, last = last, g.next_serial(last, pool, size)
            layer = g.make_layer(last, 5, pool)
            assert before < last == g.serial_of(layer)
            assert (g.pool_of_layer(layer), g.copies_of(layer)) == (pool, copies_in(pool))
            objects = [(g.map_object, 0), (g.map_object, 63)]
            if size is not None:
                objects += [(g.data_object, 0), (g.data_object, g.object_count(size or 1) - 1)]
            for make, index in objects:
                oid = make(layer, index)
                assert (g.layer_of(oid), g.pool_of(oid), g.index_of(oid)) == (layer, pool, index)
                assert g.is_map_object(oid) == (make is g.map_object)
                assert g.pg_of(oid, 256) == g.pg_of(make(plain, index), 256)
                assert not is_pack(oid)
            spans += [(ids.start, ids.stop) for ids in g.ids_of(layer)]
    assert all(one[1] <= other[0] for one, other in pairwise(sorted(spans)))


def test_later_layers_have_greater_ids_and_families_use_all_tags():
    last = 0
    serials = [last := g.next_serial(last, 13, TIB << n % 50 // 49 * 5) for n in range(500)]
    ids = [g.data_object(g.make_layer(serial, 5, 13), 7) for serial in serials]
    assert ids == sorted(set(ids))
    assert len({g.first_tag(serial, 13) for serial in serials}) == 64
    assert g.next_serial(1 << 36, 13, TIB) > g.MAX_WIDE_SERIAL


def test_a_pack_names_the_pool_of_its_objects():
    assert pack_id(129, 23, 1 << 10, 2) == 0x81F7_1000_0000_0001
    for pool in POOLS:
        for doublings in (0, 1, 16):
            pack = pack_id(129, pool, (1 << 53) - 1, doublings)
            assert is_pack(pack)
            assert (copies_of_pack(pack), doublings_of_pack(pack)) == (pool, doublings)
