"""Change, read and repair one object on single replicas."""

from __future__ import annotations

import trio

from fakes.static_cluster import StaticCluster
from fakes.waiting import DEADLINE_S
from sheepfs.core.geometry import data_object, make_layer, pg_of
from sheepfs.core.wire import FLAG_CREATE, Op
from sheepfs.net.router import Router

BLOCK = 4096
OID, OTHER = (data_object(make_layer(1, 2, 3), i) for i in range(2))
V = 1 << 40


async def change(
    cluster: StaticCluster, router: Router, oid: int, data: bytes, prev: int, version: int
) -> None:
    """Write at the start of an object, as its holder does: at every member."""
    group = cluster.map.pools[3][pg_of(oid, len(cluster.map.pools[3]))]
    for node in group.members:
        link = router.link(node)
        assert link is not None
        fields = {"oid": oid, "pool": 3, "pg": pg_of(oid, len(cluster.map.pools[3]))}
        fields |= {"vdi": 2, "token": 1, "epoch": router.map.epoch}
        with trio.fail_after(DEADLINE_S):
            await link.call(
                Op.WRITE, data, span=len(data), prev=prev, version=version,
                flags=0 if prev else FLAG_CREATE, **fields,
            )  # fmt: skip
            await link.call(Op.FLUSH, b"", **fields)


def read(cluster: StaticCluster, node: int, oid: int, block: int) -> bytes:
    return cluster.nodes[node].probe.read(oid, block * BLOCK)


async def repair(cluster: StaticCluster, node: int) -> None:
    """What a read of a bad block, or scrubbing, leads to."""
    await cluster.nodes[node].replica.trust.repair(OID)


def joined(cluster: StaticCluster, node: int) -> bool:
    return all(node in group.sync for group in cluster.map.pools[3])
