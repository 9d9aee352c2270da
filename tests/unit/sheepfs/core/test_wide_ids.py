"""Format 2 of object ids."""

from itertools import pairwise, product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sheepfs.core import geometry as g
from sheepfs.core.stripes import is_pack

TIB = 1 << 40
SIZES = st.sampled_from([None, 0, 16 * TIB, 16 * TIB + 1, 128 * TIB, 128 * TIB + 1, 1024 * TIB])
STARTS = st.integers(g.MAX_SERIAL - 3, g.MAX_SERIAL + 3000) | st.integers(1, (1 << 36) - 1)


@pytest.mark.parametrize(
    ("size", "layer", "data", "its_map"),
    [
        (0, 0x80000202B, "80000002b0400007", "80000002b0010001"),
        (128 * TIB, 0x80007F82B, "80000002f6000007", "80000002b03fc001"),
        (1024 * TIB, 0x80017F02B, "80000042e0000007", "80000042b03f8001"),
    ],
)
def test_wide_ids_are_pinned(size, layer, data, its_map):
    assert g.make_layer(g.next_serial(g.MAX_SERIAL, 3, size), 5, 3) == layer
    assert g.format_oid(g.data_object(layer, 7)) == data
    assert g.format_oid(g.map_object(layer, 1)) == its_map


@given(STARTS, st.lists(SIZES, max_size=12), st.integers(0, 63), st.integers(1, 5), st.randoms())
def test_a_family_keeps_place_pool_and_order(serial, sizes, tag, copies, random):
    first, firsts = g.make_layer(1, tag, copies), []
    for size in sizes:
        last, serial = serial, g.next_serial(serial, copies, size)
        layer = g.make_layer(serial, tag, copies)
        assert serial > last
        kinds = {g.map_object: 512}
        if size is not None:
            assert g.capacity_of(layer) >= g.capacity_for(size) >= size
            kinds[g.data_object] = g.object_count(g.capacity_of(layer))
            firsts.append(g.data_object(layer, 0))
        for kind, count in kinds.items():
            for index in (0, random.randrange(count), count - 1):
                oid, old = kind(layer, index), kind(first, index)
                assert oid == kind(layer, 0) + index < 1 << 64
                assert any(oid in ids for ids in g.ids_of(layer))
                assert (g.is_map_object(oid), is_pack(oid)) == (kind is g.map_object, False)
                for name in oid, 5 << 64 | oid:  # As in quarantine.
                    assert (g.layer_of(name), g.index_of(name)) == (layer, index)
                    assert (g.place_of(name), g.pool_of(name)) == (g.place_of(old), copies)
                    assert g.pg_of(name, 4096) == g.pg_of(old, 4096)
    assert all(older < younger for older, younger in pairwise(firsts))


@given(st.integers(0, (1 << 32) - 1), st.integers(0, (1 << 22) - 1))
def test_no_two_ids_name_one_object(row_and_tag, low_bits):
    for top_bit, form in product((0, 1), range(512)):
        # After the mark of 128 TiB come the copies, and no pool has 0, 6 or 7.
        if top_bit and form >> 3 in (0b111_000, 0b111_110, 0b111_111):
            continue
        oid = top_bit << 63 | row_and_tag << 31 | form << 22 | low_bits
        kind = g.map_object if g.is_map_object(oid) else g.data_object
        assert kind(g.layer_of(oid), g.index_of(oid)) == oid


def test_an_index_beyond_the_capacity_is_not_another_layers_object():
    layer = g.make_layer(g.next_serial(g.MAX_SERIAL, 3, 0), 5, 3)
    assert g.layer_of(g.data_object(layer, 1 << 22)) == 0
    assert g.ids_of(layer + (1 << 60)) == []


@pytest.mark.parametrize(
    ("large", "years"), [([], 96), ([128 * TIB] * 70, 50), ([1024 * TIB] * 14, 50)]
)
def test_serials_last_for_hourly_snapshots_of_5000_disks(large, years):
    serial = g.MAX_SERIAL
    for size in [16 * TIB] * 5000 + large:
        serial = g.next_serial(g.next_serial(serial, 3, size), 3, None)
    assert (serial - g.MAX_SERIAL) * 8760 * years < g.MAX_WIDE_SERIAL - g.MAX_SERIAL


@pytest.mark.parametrize("size", [0, 128 * TIB, 1024 * TIB])
def test_new_families_take_all_tags(size):
    serial = g.MAX_SERIAL
    assert len({g.first_tag(serial := g.next_serial(serial, 3, size)) for _ in range(64)}) == 64
