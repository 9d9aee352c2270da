"""Which replica tells an object's size. The stories about snapshots count whole families."""

from types import SimpleNamespace

import pytest

from sheepfs.cluster.space_used import _FamilyCount
from sheepfs.core.clustermap import PlacementGroup
from sheepfs.replication.inventory import Replica


@pytest.mark.parametrize(("sync", "size"), [((1, 2), 200), ((1,), 100), ((4,), 900)])
async def test_a_member_that_is_in_sync_knows_better(sync, size):
    cluster_map = SimpleNamespace(group=lambda oid: PlacementGroup(1, sync))
    count = _FamilyCount(SimpleNamespace(map=cluster_map), None, set())
    count._replicas[7] = [Replica(1, 0, 100, 2), Replica(2, 0, 200, 2), Replica(3, 0, 900, 1)]
    assert count._data(7) == size
