"""The status of volumes: whether they accept writes, and whether their I/O is stalled."""

from __future__ import annotations

from typing import Any

import trio

from ebs.resources import Call, EbsVolume, Service
from ebs.volume_actions import describe, listed
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import OBJECT_SIZE, copies_of, data_object
from sheepfs.core.wire import Op
from sheepfs.net.link import Link
from sheepfs.tasks import gather

NODE_TIMEOUT_S = 3.0
OBJECTS = 4096
"""Objects checked per volume; further ones fall into the same groups."""
FILTERS = {
    "action.code": "Actions.Code",
    "action.description": "Actions.Description",
    "action.event-id": "Actions.EventId",
    "attachment-status.instance-id": "AttachmentStatuses.InstanceId",
    "attachment-status.io-performance": "AttachmentStatuses.IoPerformance",
    "availability-zone": "AvailabilityZone",
    "event.description": "Events.Description",
    "event.event-id": "Events.EventId",
    "event.event-type": "Events.EventType",
    "event.not-after": "Events.NotAfter",
    "event.not-before": "Events.NotBefore",
    "volume-status.details-name": "VolumeStatus.Details.Name",
    "volume-status.details-status": "VolumeStatus.Details.Status",
    "volume-status.status": "VolumeStatus.Status",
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


def takes_writes(cluster_map: ClusterMap, stopped: set[tuple[int, int]], volume: EbsVolume) -> bool:
    """Return whether all of a volume's placement groups accept writes."""
    layer, size = volume.record.layer, volume.record.size
    if all(pool != copies_of(layer) for pool, _ in stopped):
        return True
    objects = range(min(-(-size // OBJECT_SIZE), OBJECTS))
    return all(cluster_map.place(data_object(layer, index)) not in stopped for index in objects)


async def _stalled(service: Service) -> set[str]:
    """Return the names of the VDIs that storage daemons report as stalled."""

    async def ask(link: Link) -> list[str]:
        try:
            with trio.fail_after(NODE_TIMEOUT_S):
                return list((await link.call_json(Op.STATUS)).get("stalled") or ())
        except (SheepError, trio.TooSlowError):
            return []

    answers = await gather(ask, list(service.cluster.router.links.values()))
    return {str(text).partition(": ")[0] for _, texts in answers for text in texts}


async def describe_volume_status(service: Service, call: Call) -> dict[str, Any]:
    """List volumes with their status."""
    cluster_map, stalled = service.cluster.router.map, await _stalled(service)
    stopped = stopped_groups(cluster_map)
    found = []
    for volume in await service.volumes():
        is_good = takes_writes(cluster_map, stopped, volume)
        moves = volume.name not in stalled
        shown = describe(service, volume)
        found.append(
            {
                "VolumeId": shown["VolumeId"],
                "AvailabilityZone": shown["AvailabilityZone"],
                "AvailabilityZoneId": shown["AvailabilityZoneId"],
                "VolumeStatus": {
                    "Status": "ok" if is_good and moves else "impaired",
                    "Details": [
                        {"Name": "io-enabled", "Status": "passed" if is_good else "failed"},
                        {"Name": "io-performance", "Status": "normal" if moves else "stalled"},
                    ],
                },
                "Actions": [],
                "Events": [],
                "AttachmentStatuses": [
                    {"InstanceId": each.instance, "IoPerformance": "normal" if moves else "stalled"}
                    for each in volume.attachments
                ],
            }
        )
    statuses, token = listed(call, found, FILTERS)
    return {"VolumeStatuses": statuses, "NextToken": token}
