"""The drives of a cluster. Their descriptions are in etcd, so those of dead nodes are known too."""

from __future__ import annotations

from sheepfs.admin.base.client import with_session
from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes.drive_states import OK, Drive, drives_of
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.node_status import Statuses
from sheepfs.core.records import NodeWish

__all__ = ["Drive", "drives_for_health", "drives_with", "list_drives"]


@with_session
async def list_drives(session: Session) -> list[Drive]:
    """Return the drive of each node, ordered by host and node."""
    cluster_map = await session.cluster_map()
    drives = await drives_with(session, cluster_map, await session.reports(cluster_map))
    return sorted(drives.values(), key=lambda drive: (drive.host, drive.node))


@with_session
async def drives_with(
    session: Session, cluster_map: ClusterMap, statuses: Statuses
) -> dict[int, Drive]:
    """Return the drives by node, from a map and statuses that were already fetched."""
    records = session.catalog.records
    wishes = await records.read_all(session.keys.wishes, lambda kv: NodeWish.decode(kv.value))
    return drives_of(cluster_map, statuses, await session.catalog.places.all(), wishes)


@with_session
async def drives_for_health(
    session: Session, cluster_map: ClusterMap, statuses: Statuses
) -> dict[int, Drive]:
    """Like `drives_with`, but read nothing while all drives are well: no message names one then."""
    unnamed = drives_of(cluster_map, statuses, (), ())
    if all(drive.state == OK for drive in unnamed.values()):
        return unnamed
    return await drives_with(session, cluster_map, statuses)
