"""The stored form of what protocol level 4 adds to etcd. Changing these bytes is a new format."""

from sheepfs.core.clustermap import ClusterMap, PlacementGroup
from sheepfs.core.unwritten import Unwritten
from sheepfs.metadata.loss_records import Loss, LossRecord

MAP = (
    b'{"format":1,"epoch":9,"cluster":"c","nodes":['
    b'[1,"active","h1:7000",1,"z1",1.0,0.0,0,0.0,0.0],'
    b'[2,"active","h2:7000",1,"z2",1.0,0.0,0,0.0,0.0],'
    b'[3,"active","h3:7000",1,"z3",1.0,0.0,0,0.0,0.0]],'
    b'"pools":{"3":[[7,[1],[],[],0,{"former":[3]}]]},'
    b'"unwritten":{"9":[[3,0,false,[],[],0,[],[2]]]}}'
)
LOSS = (
    b'{"format": 2, "epoch": 12, "accepted": 1800000000.0, "last_serial": 1034,'
    b' "groups": {"2": "256:1f"}, "families": {"1034": "map"}, "nodes": {"4": "away"}}'
)


def test_a_map_names_former_members_and_their_claims():
    found = ClusterMap.decode(MAP)
    assert found.pools == {3: (PlacementGroup(7, (1,), former=(3,)),)}
    assert found.unwritten == {(3, 0): Unwritten(earlier=(2,))}
    assert ClusterMap(9, "c", found.nodes, found.pools, unwritten=found.unwritten).encoded == MAP


def test_an_accepted_loss_names_its_families_and_nodes():
    record = LossRecord.decode(LOSS)
    loss = Loss(record)
    assert (loss.epoch, loss.doubtful_maps, loss.away) == (12, {1034}, {4})
    assert record.encode() == LOSS
