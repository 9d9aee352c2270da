"""The actions on instances: virtual machines that run, and their disks."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from ebs.api_errors import ApiError, invalid
from ebs.instance_filters import INSTANCES, STATUSES, TYPES
from ebs.local_machines import no_instance
from ebs.qemu_machine import check_device
from ebs.resources import Call, EbsVolume, Service, VolumeAttachment, choose
from ebs.volume_actions import attachment, check_free, in_use
from sheepfs.admin.disks.attachments import force_detach, lock_revision
from sheepfs.admin.platforms.ebs.records import InstanceRecord
from sheepfs.core.ebs_ids import VOLUME
from sheepfs.core.errors import RetryableError
from sheepfs.core.quoting import command

log = logging.getLogger(__name__)

STATES = {"pending": 0, "running": 16, "stopped": 80}
"""State of an instance -> its number."""
TYPE = "qemu"


async def attach_volume(service: Service, call: Call) -> dict[str, Any]:
    """Plug a volume into a virtual machine."""
    ident, where, device = call.get("VolumeId"), call.get("InstanceId"), call.get("Device")
    volume = await service.volume(ident)
    instance = (await service.hosts.instances()).get(where)
    if instance is None:
        raise no_instance(where)
    check_device(device)
    if instance.disks.get(str(volume.record.id)) == device:
        # A client that retries after a lost response must not think another volume has the device.
        raise in_use(ident, where)
    if device in instance.disks.values():
        raise invalid(
            f"Invalid value '{device}' for unixDevice. Attachment point {device} is already in use"
        )
    await check_free(service, ident, volume)
    call.checked()
    await service.hosts.do("attach", where, volume.record.id, device=device)
    volume = await service.volume(ident)
    if not volume.attachments:
        raise ApiError("IncorrectState", f"{ident} was detached just when it was attached")
    return attachment(service, volume, volume.attachments[0])


async def detach_volume(service: Service, call: Call) -> dict[str, Any]:
    """Unplug a volume, and wait until another virtual machine can attach it.

    `Force` takes it from a host that does not answer, and fences that host's writes.
    """
    vdi = service.ids.parse(call.get("VolumeId"), VOLUME)
    lock = await lock_revision(service.cluster, vdi)
    volume = await service.volume(call.get("VolumeId"))
    found = _wanted(call, volume)
    call.checked()
    try:
        await service.hosts.do("detach", found.instance, vdi)
    except RetryableError as error:
        if not call.get("Force"):
            raise
        log.warning("%s is taken from %s: %s", call.get("VolumeId"), found.instance, error)
        # If the machine is switched off, any holder of its disk is someone else.
        if not await service.hosts.is_off(found.instance):
            await force_detach(service.cluster, vdi, lock)
        await service.hosts.forget(found.instance, vdi)
    is_free = await service.is_let_go(vdi)
    return attachment(service, volume, found, "detached" if is_free else "busy")


def _wanted(call: Call, volume: EbsVolume) -> VolumeAttachment:
    """Return the attachment that a request means. Raises ApiError: there is none, or several."""
    ident, where, device = call.get("VolumeId"), call.get("InstanceId"), call.get("Device")
    matching = [
        found
        for found in volume.attachments
        if where in (None, found.instance) and device in (None, found.device)
    ]
    if len(matching) > 1:
        instances = ", ".join(found.instance for found in matching)
        raise ApiError(
            "MissingParameter",
            f"Volume '{ident}' is attached to {instances}: say which one by InstanceId",
        )
    if matching:
        return matching[0]
    if volume.attachments:
        raise ApiError(
            "InvalidAttachment.NotFound",
            f"Volume '{ident}' is not attached to {where or 'an instance'} as {device or 'a disk'}",
        )
    if not volume.holder:
        raise ApiError("IncorrectState", f"Volume '{ident}' is in the 'available' state.")
    raise ApiError(
        "IncorrectState",
        f"Volume '{ident}' is in use by {volume.holder}, and not by an instance."
        f" If that is dead: {command('sheepctl vdi unlock --force', volume.name)}",
    )


def _placement(service: Service) -> dict[str, str]:
    """Return the zone reported for instances: zones are labels, and volumes work in all."""
    zone, ident = next(iter(service.zones.items()))
    return {"AvailabilityZone": zone, "AvailabilityZoneId": ident}


def _state(instance: InstanceRecord) -> dict[str, Any]:
    return {"Code": STATES[instance.state], "Name": instance.state}


def _described(service: Service, ident: str, instance: InstanceRecord) -> dict[str, Any]:
    """Return an instance in response form."""
    disks = [
        {
            "DeviceName": device,
            "Ebs": {
                "VolumeId": service.ids.volume(int(vdi)),
                "Status": "attached",
                "AttachTime": float(instance.since[vdi]),
                "DeleteOnTermination": False,
            },
        }
        for vdi, device in instance.disks.items()
    ]
    return {
        "InstanceId": ident,
        "InstanceType": TYPE,
        "State": _state(instance),
        "Placement": {**_placement(service), "HostId": instance.host},
        "BlockDeviceMappings": disks,
        "Tags": [{"Key": "Name", "Value": instance.name}] if instance.name else None,
    }


async def _chosen(service: Service, call: Call) -> Mapping[str, InstanceRecord]:
    """Return the instances that a request names, or all. Raises ApiError: one is not there."""
    instances, wanted = await service.hosts.instances(), call.get("InstanceIds")
    for ident in wanted or ():
        if ident not in instances:
            raise no_instance(ident)
    return {ident: instances[ident] for ident in wanted or instances}


async def describe_instances(service: Service, call: Call) -> dict[str, Any]:
    """List virtual machines, each in a reservation of its own."""
    found = [
        {
            **_described(service, ident, instance),
            "ReservationId": f"r-{ident.removeprefix('i-')}",
            "OwnerId": service.ids.account,
        }
        for ident, instance in (await _chosen(service, call)).items()
    ]
    shown, token = call.filtered_page(found, INSTANCES, "InstanceId")
    of_reservation = ("ReservationId", "OwnerId")
    reservations = [
        {
            **{name: each[name] for name in of_reservation},
            "Instances": [{k: v for k, v in each.items() if k not in of_reservation}],
        }
        for each in shown
    ]
    return {"Reservations": reservations, "NextToken": token}


async def describe_instance_status(service: Service, call: Call) -> dict[str, Any]:
    """List virtual machines that run, or all, and whether QEMU answers."""
    found = []
    for ident, instance in (await _chosen(service, call)).items():
        if instance.state != "running" and not call.get("IncludeAllInstances"):
            continue
        reachability = {"Name": "reachability", "Status": "passed"}
        silent = {"Name": "reachability", "Status": "failed"}
        found.append(
            {
                "InstanceId": ident,
                **_placement(service),
                "InstanceState": _state(instance),
                "InstanceStatus": {
                    "Status": "impaired" if instance.is_silent else "ok",
                    "Details": [silent if instance.is_silent else reachability],
                },
                "SystemStatus": {"Status": "ok", "Details": [reachability]},
                "Events": [],
            }
        )
    shown, token = call.filtered_page(found, STATUSES, "InstanceId")
    return {"InstanceStatuses": shown, "NextToken": token}


async def describe_instance_types(service: Service, call: Call) -> dict[str, Any]:
    """Describe the only instance type; a machine's hardware is QEMU's business."""
    kind = {
        "InstanceType": TYPE,
        "CurrentGeneration": True,
        "BareMetal": False,
        "InstanceStorageSupported": False,
        "HibernationSupported": False,
        "BurstablePerformanceSupported": False,
    }
    found, lacking = choose([kind], "InstanceType", call.get("InstanceTypes"))
    if lacking is not None:
        raise ApiError(
            "InvalidInstanceType",
            f"The following supplied instance types do not exist: [{lacking[:200]}]",
        )
    shown, token = call.filtered_page(found, TYPES, "InstanceType")
    return {"InstanceTypes": shown, "NextToken": token}
