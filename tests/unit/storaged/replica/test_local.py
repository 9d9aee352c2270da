"""Listing the objects of one node in pieces."""

from __future__ import annotations

from pathlib import Path
from typing import cast

import pytest

from fakes.store_probe import Probe
from fakes.stores import open_store
from sheepfs.core.clustermap import ClusterMap, PlacementGroup
from sheepfs.core.geometry import data_object, make_layer
from sheepfs.net.router import Router
from storaged.replica.local import Local

OIDS = [data_object(make_layer(1, 1, 3), index) for index in range(7)]


@pytest.mark.usefixtures("short_pieces")
async def test_a_part_of_a_group_is_listed(tmp_path: Path) -> None:
    store = open_store(tmp_path, "c", 1)
    for oid in reversed(OIDS):
        Probe(store).write(oid, 0, b"x", 1, create=True)
    local = Local(store._directory, store, 1, 1, cast(Router, None), print)
    local.set_map(ClusterMap(1, "", {}, {3: (PlacementGroup(1, (1,)),)}))
    for least, end in ((0, None), (OIDS[1], OIDS[4]), (OIDS[1], OIDS[5]), (OIDS[6] + 1, None)):
        found = await local.list_group(3, 0, least, end)
        assert [o.oid for o in found] == [
            oid for oid in OIDS if oid >= least and (end is None or oid < end)
        ]
    store.close()
