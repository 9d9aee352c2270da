"""The status of VDIs: whether they accept writes, and whether their I/O is stalled."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import trio

from sheepfs.admin.base.client import with_cluster
from sheepfs.admin.base.session import NODE_TIMEOUT_S
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import OBJECT_SIZE, data_object, pool_of_layer
from sheepfs.core.node_status import NodeReport
from sheepfs.core.records import VdiRecord
from sheepfs.core.wire import Op
from sheepfs.metadata.stall_records import read_stalls
from sheepfs.net.link import Link
from sheepfs.runtime.tasks import gather

OBJECTS = 4096
"""Objects checked per VDI; further ones fall into the same groups."""


@dataclass(frozen=True, slots=True)
class VdiStatus:
    """How the I/O of a VDI fares."""

    is_writable: bool
    """All of its placement groups accept writes."""
    is_stalled: bool
    """Its mount reports that its requests wait."""


@with_cluster
async def statuses(cluster: Cluster, vdis: Mapping[str, VdiRecord]) -> dict[str, VdiStatus]:
    """Return the status of VDIs by name. Nodes that do not answer are passed over."""
    cluster_map, stalled = cluster.router.map, await _stalled(cluster)
    stopped = stopped_groups(cluster_map)
    return {
        name: VdiStatus(is_writable(cluster_map, stopped, record), name in stalled)
        for name, record in vdis.items()
    }


def stopped_groups(cluster_map: ClusterMap) -> set[tuple[int, int]]:
    """Return the placement groups that take no writes, as (pool, number)."""
    up = {n.id for n in cluster_map.nodes.values() if n.state is not NodeState.DOWN}
    return {
        (copies, number)
        for copies, groups in cluster_map.pools.items()
        for number, group in enumerate(groups)
        if len(up & set(group.sync)) < cluster_map.needed(copies)
    }


def is_writable(cluster_map: ClusterMap, stopped: set[tuple[int, int]], vdi: VdiRecord) -> bool:
    """Return whether all of a VDI's placement groups accept writes."""
    layer, size = vdi.next or vdi.layer, vdi.size
    if all(pool != pool_of_layer(layer) for pool, _ in stopped):
        return True
    objects = range(min(-(-size // OBJECT_SIZE), OBJECTS))
    return all(cluster_map.place(data_object(layer, index)) not in stopped for index in objects)


async def _stalled(cluster: Cluster) -> set[str]:
    """Return the names of the VDIs that mounts report as stalled, to nodes or in etcd."""

    async def ask(link: Link) -> list[str]:
        try:
            with trio.fail_after(NODE_TIMEOUT_S):
                report = NodeReport.decode(await link.call_json(Op.STATUS))
        except (SheepError, trio.TooSlowError):
            return []
        return [each.subject for each in report.troubles if each.code == "disk-stalled"]

    answers = await gather(ask, cluster.router.all_links())
    in_etcd = {name for each in await read_stalls(cluster.catalog.records) for name in each.disks}
    return in_etcd | {name for _, names in answers for name in names}
