"""Open one disk on a static cluster, fill it, and look at its copies."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from fakes.static_cluster import StaticCluster, static_cluster
from fakes.static_mount import StaticMount, StaticRecord

BLOCK = 4096
A, B = b"a" * BLOCK, b"b" * BLOCK


@asynccontextmanager
async def mounted(
    path: Path, size: int = 0
) -> AsyncIterator[tuple[StaticCluster, StaticMount, StaticMount]]:
    """A cluster, and two mounts of its one VDI."""
    async with static_cluster(path) as (cluster, _):
        etcd = StaticRecord(size)
        here, there = StaticMount(cluster, etcd), StaticMount(cluster, etcd)
        await here.start()
        await there.start()
        yield cluster, here, there


def copies(cluster: StaticCluster, oid: int) -> list[bytes | None]:
    """The first block of an object as each node has it."""
    return [n.probe.read(oid) if n.store.has(oid) else None for n in cluster.nodes.values()]


def fill(mount: StaticMount, node: int) -> None:
    """Leave only the reserve on a node's disk. The mount knows, so it caches no write."""
    mount.cluster.nodes[node].probe.fill()
    mount.router.links[node].has_room = False
