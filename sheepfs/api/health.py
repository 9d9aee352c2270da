"""The health of a cluster, as `sheepctl cluster status` shows it."""

from __future__ import annotations

from dataclasses import dataclass

from sheepfs.api.analysis.health import Health, PoolHealth, assess
from sheepfs.api.nodes import NodeStatus, node_statuses
from sheepfs.api.session import Session

__all__ = ["ClusterStatus", "Health", "PoolHealth", "get_health", "get_status"]


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """A cluster's health and nodes, from one poll.

    Attributes:
        epoch: of the cluster map.
        vdis: how many there are.
    """

    uuid: str
    epoch: int
    health: Health
    vdis: int
    nodes: tuple[NodeStatus, ...]


async def get_health(session: Session) -> Health:
    """Ask all nodes and etcd's members; return the verdict and its reasons."""
    cluster_map = await session.cluster_map()
    return assess(cluster_map, await session.statuses(cluster_map), await session.store.members())


async def get_status(session: Session) -> ClusterStatus:
    """Like `get_health`, with the nodes and the number of VDIs."""
    cluster_map = await session.cluster_map()
    statuses = await session.statuses(cluster_map)
    return ClusterStatus(
        session.config.cluster,
        cluster_map.epoch,
        assess(cluster_map, statuses, await session.store.members()),
        len(await session.catalog.vdis.all()),
        tuple(node_statuses(cluster_map, statuses)),
    )
