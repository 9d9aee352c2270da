"""The actions that describe regions, zones and the caller."""

from __future__ import annotations

from typing import Any

from ebs.api_errors import invalid
from ebs.filters import select
from ebs.resources import Call, Service, choose

REGION_FILTERS = {
    "endpoint": "Endpoint",
    "opt-in-status": "OptInStatus",
    "region-name": "RegionName",
}
ZONE_FILTERS = {
    "group-long-name": "GroupLongName",
    "group-name": "GroupName",
    "message": "Messages.Message",
    "opt-in-status": "OptInStatus",
    "parent-zone-id": "ParentZoneId",
    "parent-zone-name": "ParentZoneName",
    "region-name": "RegionName",
    "state": "State",
    "zone-id": "ZoneId",
    "zone-name": "ZoneName",
    "zone-type": "ZoneType",
}


async def describe_regions(service: Service, call: Call) -> dict[str, Any]:
    """List the one region that a cluster is."""
    region = {"RegionName": service.settings.region, "OptInStatus": "opt-in-not-required"}
    found, lacking = choose([region], "RegionName", call.get("RegionNames"))
    if lacking is not None:
        raise invalid(f"Invalid region provided: [{lacking[:200]}]")
    return {"Regions": select(found, call.get("Filters", ()), REGION_FILTERS)}


async def describe_availability_zones(service: Service, call: Call) -> dict[str, Any]:
    """List the zones; they are labels."""
    zones = [
        {
            "ZoneName": name,
            "ZoneId": ident,
            "RegionName": service.settings.region,
            "GroupName": service.settings.region,
            "NetworkBorderGroup": service.settings.region,
            "ZoneType": "availability-zone",
            "OptInStatus": "opt-in-not-required",
            "State": "available",
            "Messages": [],
        }
        for name, ident in service.zones.items()
    ]
    found: Any = zones
    for key, wanted in (("ZoneName", "ZoneNames"), ("ZoneId", "ZoneIds")):
        found, lacking = choose(found, key, call.get(wanted))
        if lacking is not None:
            raise invalid(f"Invalid availability zone: [{lacking[:200]}]")
    return {"AvailabilityZones": select(found, call.get("Filters", ()), ZONE_FILTERS)}


async def get_caller_identity(service: Service, call: Call) -> dict[str, Any]:
    """Return the identity behind the access key."""
    account = service.ids.account
    return {
        "UserId": call.key,
        "Account": account,
        "Arn": f"arn:aws:iam::{account}:user/{call.key}",
    }
