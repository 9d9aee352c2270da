"""A list of one layer's objects does not look at those of other layers."""

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.geometry import data_object, make_layer, map_object
from unit.storaged.legacy.serving import started

LAYER, LATER, OTHER = (make_layer(serial, 5, 3) for serial in (1, 2, 3))
LAST = (1 << 28) - 1


async def filled():
    node = started(FaultyDisk())
    for layer in LAYER, make_layer(2, 4, 3), LATER, make_layer(2, 6, 3), OTHER:
        for oid in data_object(layer, 0), data_object(layer, LAST), map_object(layer, 0):
            await node.put(oid, 0, b"x")
    return node.store


async def test_a_list_has_the_data_and_the_maps_of_its_layer():
    store = await filled()
    own = [data_object(LATER, 0), data_object(LATER, LAST), map_object(LATER, 0)]

    def listed(**options):
        return [info.oid for info in store.list(3, 0, **options)]

    assert listed(layer=LATER) == own
    assert listed(layer=LATER, least=own[0] + 1) == own[1:]
    assert listed(layer=LATER, least=own[1] + 1) == own[2:]
    assert listed(layer=LATER, least=own[2] + 1) == []
    assert listed(layer=LATER, most=2) == own[:2]
    assert listed(layer=LATER | 1 << 35) == []
    assert len(listed()) == 15


async def test_other_layers_cost_nothing():
    store = await filled()
    assert len(store.groups.members(3, 0, 0, LAYER)) == 3
