"""Changes of volumes: their size, type and limits."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ebs import performance
from ebs.api_errors import ApiError
from ebs.resources import Call, Service, gib, no_volume
from ebs.volume_actions import listed, wanted_facts, wanted_size
from sheepfs.admin.disks import vdis
from sheepfs.admin.disks.attributes import edit_attributes
from sheepfs.admin.platforms.ebs.records import VolumeFacts, facts_of, with_facts

FILTERS = {
    "modification-state": "ModificationState",
    "original-iops": "OriginalIops",
    "original-size": "OriginalSize",
    "original-volume-type": "OriginalVolumeType",
    "originalMultiAttachEnabled": "OriginalMultiAttachEnabled",
    "start-time": "StartTime",
    "target-iops": "TargetIops",
    "target-size": "TargetSize",
    "target-volume-type": "TargetVolumeType",
    "targetMultiAttachEnabled": "TargetMultiAttachEnabled",
    "volume-id": "VolumeId",
}


async def modify_volume(service: Service, call: Call) -> dict[str, Any]:
    """Grow a volume, also one in use; change its type and limits."""
    ident = call.get("VolumeId")
    volume = await service.volume(ident)
    old, record = volume.facts, volume.record
    new, before = wanted_facts(call, old), gib(record.size)
    size = record.size
    if "Size" in call.parameters:
        size = wanted_size(call, record.size)
    call.checked()
    started = time.time()
    if size != record.size:
        size = (await vdis.grow(service.client, record.id, size)).size
    modification = {
        **_limits("Original", old, before),
        **_limits("Target", new, gib(size)),
        "StartTime": repr(started),
        "EndTime": repr(time.time()),
    }

    def edit(attributes: dict[str, str]) -> dict[str, str]:
        facts = facts_of(attributes, VolumeFacts) or VolumeFacts()
        changed = replace(
            facts, type=new.type, iops=new.iops, throughput=new.throughput,
            modification=modification,
        )  # fmt: skip
        return with_facts(attributes, changed)

    await edit_attributes(service.client, [record.id], edit)
    for each in volume.attachments:
        await service.hosts.do("change", each.instance, record.id, size=str(size))
    return {"VolumeModification": _modification(ident, modification)}


def _limits(when: str, facts: VolumeFacts, size_gib: int) -> dict[str, str]:
    limits = performance.shown(facts, size_gib)
    found = {
        "Size": size_gib, "VolumeType": facts.type, "Iops": limits.iops,
        "Throughput": limits.throughput,
    }  # fmt: skip
    return {when + name: str(value) for name, value in found.items() if value is not None}


def _modification(ident: str, kept: Mapping[str, str]) -> dict[str, Any]:
    return {
        "VolumeId": ident,
        "ModificationState": "completed",
        "Progress": 100,
        "OriginalMultiAttachEnabled": False,
        "TargetMultiAttachEnabled": False,
        **kept,
        "StartTime": float(kept["StartTime"]),
        "EndTime": float(kept["EndTime"]),
    }


async def describe_volumes_modifications(service: Service, call: Call) -> dict[str, Any]:
    """List the last modification of each volume that ever had one."""
    volumes = {service.ids.volume(volume.record.id): volume for volume in await service.volumes()}
    wanted = call.get("VolumeIds") or ()
    found = []
    for ident in wanted or volumes:
        if ident not in volumes:
            raise no_volume(ident)
        facts = volumes[ident].facts
        if facts.modification:
            found.append(_modification(ident, facts.modification))
        elif wanted:
            raise ApiError(
                "InvalidVolumeModification.NotFound",
                f"Modification for volume '{ident}' does not exist.",
            )
    shown, token = listed(call, found, FILTERS)
    return {"VolumesModifications": shown, "NextToken": token}
