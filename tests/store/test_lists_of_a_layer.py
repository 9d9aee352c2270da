"""A list of one layer's objects does not look at those of other layers."""

from unittest.mock import patch

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.geometry import data_object, layer_of, map_object
from storaged.store import objects
from store.helpers import put
from store.test_intent_log import LATER, LAYER, OTHER, start

LAST = (1 << 28) - 1


def filled():
    store = start(FaultyDisk())
    for layer in LAYER, LATER - 1, LATER, LATER + 1, OTHER:
        for oid in data_object(layer, 0), data_object(layer, LAST), map_object(layer, 0):
            put(store, oid, create=True, pg=0)
    return store


def test_a_list_has_the_data_and_the_maps_of_its_layer():
    store = filled()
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


def test_other_layers_cost_nothing():
    store = filled()
    with patch.object(objects, "layer_of", wraps=layer_of) as looked:
        assert len(store.list(3, 0, layer=LAYER)) == len(store._catalog.members(3, 0, 0, LAYER))
    assert looked.call_count <= 3
