"""The action DescribeVolumeStatus."""

from __future__ import annotations

from typing import Any

from ebs.resources import Call, EbsVolume, Service
from ebs.volume_actions import describe, listed
from sheepfs.admin.platforms.ebs.vdi_status import is_writable, statuses
from sheepfs.core.clustermap import ClusterMap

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


def takes_writes(cluster_map: ClusterMap, stopped: set[tuple[int, int]], volume: EbsVolume) -> bool:
    """Not used; kept for existing callers. See `is_writable`."""
    return is_writable(cluster_map, stopped, volume.record)


async def describe_volume_status(service: Service, call: Call) -> dict[str, Any]:
    """List volumes with their status."""
    volumes = await service.volumes()
    known = await statuses(service.cluster, {each.name: each.record for each in volumes})
    found = []
    for volume in volumes:
        is_good, moves = known[volume.name].is_writable, not known[volume.name].is_stalled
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
    chosen, token = listed(call, found, FILTERS)
    return {"VolumeStatuses": chosen, "NextToken": token}
