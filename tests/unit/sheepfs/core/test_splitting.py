"""The step that splits a pool, and the formats that it brings (I17)."""

from dataclasses import replace

import pytest

from fakes.stores import enter, remove
from sheepfs.core import splitting
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.features import SCALE
from sheepfs.core.geometry import data_object, make_layer
from sheepfs.core.restore import Restore
from sheepfs.core.seen import HighestSeen
from sheepfs.core.splitting import can_split, split_pool
from sheepfs.core.stripes import Code, ColdPool, Stripe, copies_of_pack, doublings_of_pack, is_pack
from sheepfs.core.unwritten import Unwritten
from storaged.cold.pack_format import RANDOM_BITS, pack_id
from storaged.store.object_catalog import ObjectCatalog

STATES = {1: NodeState.ACTIVE, 2: NodeState.ACTIVE, 3: NodeState.DOWN}
FIRST = ClusterMap(
    9,
    "c",
    {n: Node(n, state, f"n{n}:1", n, f"n{n}", 1.0) for n, state in STATES.items()},
    {3: tuple(PlacementGroup(5, (1,), (2,), (3,), lost) for lost in range(3))},
    cold={129: ColdPool(Code(2, 1), (Stripe.new(Code(2, 1)),) * 3)},
    requires=frozenset({SCALE}),
)
SECOND = split_pool(FIRST, 3, 6)
THIRD = split_pool(SECOND, 3, 24)
OIDS = [data_object(make_layer(1, 1, 3), index) for index in range(60)]


def test_every_object_keeps_its_members_and_its_group_has_changed():
    assert all(THIRD.group(oid) == replace(FIRST.group(oid), changed=11) for oid in OIDS)
    assert len(THIRD.cold[129].stripes) == 24
    assert b'"splits":{"3":[3,11]}' in THIRD.encoded
    assert ClusterMap.decode(THIRD.encoded) == THIRD


@pytest.mark.parametrize("count", [0, 3, 7, 9, 3 << 15])
def test_a_count_only_doubles(count):
    with pytest.raises(ValueError, match="cannot be split"):
        split_pool(FIRST, 3, count)


def test_a_split_waits_for_outages_but_not_for_every_node():
    assert can_split(FIRST, 3)
    for change in (
        {"requires": frozenset()},
        {"unwritten": {(3, 1): Unwritten()}},
        {"restore": Restore(1, 1, HighestSeen())},
        {"pools": {3: (PlacementGroup(5, (3,)),)}},
        {"pools": {}},
    ):
        assert not can_split(replace(FIRST, **change), 3)


@pytest.mark.parametrize("then", [FIRST, SECOND, THIRD])
def test_objects_and_packs_are_found_from_any_earlier_group(then):
    pack = pack_id(129, 3, 77, splitting.doublings(then, 3))
    for oid in OIDS:
        old, new = then.place(oid), THIRD.place(oid)
        assert new in splitting.regrouped([old], then, THIRD)
        assert new in splitting.groups_of_stripe(THIRD, old[1])
        assert new in splitting.groups_of_pack(THIRD, old[1], pack)
        assert old in splitting.ancestors(THIRD, new)
        assert splitting.stripe_of(THIRD, new[1], pack) == old[1]


@pytest.mark.parametrize(
    ("doublings", "pack"),
    [(0, 0x817FFFFF8FFFFFFF), (1, 0x81CC3FFF8FFFFFFF), (16, 0x81CFFFFF8FFFFFFF)],
)
def test_the_bits_of_a_packs_id(doublings, pack):
    assert pack_id(129, 3, (1 << RANDOM_BITS) - 1, doublings) == pack
    assert (is_pack(pack), copies_of_pack(pack), doublings_of_pack(pack)) == (True, 3, doublings)


def test_a_catalog_follows_splits_while_objects_come_and_go():
    catalog, packs = ObjectCatalog(3), {}
    groups = catalog.groups
    for turn, now in enumerate((FIRST, SECOND, THIRD, FIRST)):
        groups.set_counts({3: len(now.pools[3])})
        groups.has_objects(3, 0)  # One bucket is sorted before the changes, the others after them.
        for oid in list(packs)[::3]:
            remove(catalog, oid)
            del packs[oid]
        packs |= {oid: pack_id(129, 3, oid + turn * 100) for oid in OIDS[turn::2]}
        for oid, pack in packs.items():
            enter(catalog, oid, turn + 1, pack)
        assert groups.take_written() >= set(map(now.place, packs))
        for pg in range(len(now.pools[3])):
            its = sorted(oid for oid in packs if now.place(oid) == (3, pg))
            assert list(groups.members(3, pg)) == its
            assert list(groups.packs(3, pg)) == sorted(map(packs.get, its))
            assert groups.has_objects(3, pg) == groups.may_have_packs(3, pg) == bool(its)
