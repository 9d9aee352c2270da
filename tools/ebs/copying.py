"""The CopySnapshot action, within this cluster or from another region."""

from __future__ import annotations

from typing import Any

from ebs.api_errors import invalid
from ebs.resources import Call, Service, description, tags_of
from ebs.snapshot_actions import begin_once
from ebs.tags import specified
from ebs.volume_actions import check_encryption
from sheepfs.admin.platforms.ebs import provisioning
from sheepfs.admin.platforms.ebs.records import SnapshotFacts, with_facts
from sheepfs.admin.platforms.ebs.regions import find_region
from sheepfs.admin.platforms.ebs.snapshot_pull import last_copy


async def copy_snapshot(service: Service, call: Call) -> dict[str, Any]:
    """Make a snapshot that has the data of another one, and outlives it."""
    check_encryption(service, call)
    if call.get("SourceRegion") != service.settings.region:
        return await _copy_from_elsewhere(service, call)
    source = await service.snapshot(call.get("SourceSnapshotId"))
    facts = SnapshotFacts(call.get("Description", description(source)))
    attributes = with_facts(specified(call, "snapshot"), facts)
    call.checked()
    made = await provisioning.copy_snapshot(service.client, source.record.id, attributes)
    await service.changed(made.name)
    ident = service.ids.snapshot(made.record.id)
    return {"SnapshotId": ident, "Tags": tags_of(made.record.attributes)}


async def _copy_from_elsewhere(service: Service, call: Call) -> dict[str, Any]:
    """Start copying a snapshot from another region; its blocks are fetched in the background."""
    name, ident = call.get("SourceRegion"), call.get("SourceSnapshotId")
    region = await find_region(service.catalog, name)
    if region is None:
        raise invalid(f"There is no region {name[:200]}: sheepctl ebs region add")
    source = await service.pulls.reach(name, region).find(ident)
    tags = specified(call, "snapshot")
    facts = SnapshotFacts(
        call.get("Description", source.description),
        source={"region": name, "snapshot": ident, "volume": source.volume},
    )
    parent = last_copy(await service.snapshots(), name, source)
    call.checked()

    async def make(item: int) -> None:
        await service.pulls.start(item, source, with_facts(tags, facts), parent)

    shown = await begin_once(service, call, make)
    service.pulls.look()
    return {"SnapshotId": shown["SnapshotId"], "Tags": shown["Tags"]}
