"""Maps that restored metadata lacks get the right family, and never another disk's name."""

from dataclasses import replace

from sheepfs.admin.repair.later_maps import Known, MapSummary, identify
from sheepfs.core.geometry import make_layer
from sheepfs.core.records import LayerRecord, VdiRecord


def layer(serial, copies=3):
    return make_layer(serial, 5, copies)


def summary(own, *named):
    return MapSummary(own, 1, frozenset(named))


def known(*maps, stored=()):
    """Return disks that each are a family of one layer."""
    disks = {own: VdiRecord(own, 1, 3, own, own, own, maps=1) for own in maps}
    layers = {own: LayerRecord(own, own) for own in maps}
    return Known(disks, {own: own for own in maps}, {each.id: each for each in stored}, layers)


A, B = layer(2), layer(3)
MOVED = summary(layer(11, 2), layer(10, 2))


def test_a_family_reaches_through_layers_that_have_no_record():
    later = [
        summary(layer(21), layer(20)),
        summary(layer(22), layer(10), layer(20)),
        summary(layer(30), layer(30)),
    ]
    found = identify(later, known(A, B, stored=[summary(A, A), summary(B, layer(10))]))
    assert [each.family for each in found] == [B, B, layer(30)]


def test_a_map_whose_replicas_differ_is_no_snapshot():
    snapshot, metadata = summary(layer(11), A), known(A, stored=[summary(A, A)])
    assert identify([snapshot], metadata)[0].is_snapshot
    assert not identify([replace(snapshot, is_settled=False)], metadata)[0].is_snapshot


def test_each_disk_that_may_have_moved_is_named():
    def origins(metadata):
        (found,) = identify([MOVED], metadata)
        return found.origins

    assert origins(known(A, B)) == (A, B)
    assert origins(known(A, B, stored=[summary(A, A)])) == (B,)
    assert origins(known(A, stored=[summary(A, layer(10, 2))])) == (A,)
