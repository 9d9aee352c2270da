"""The CopySnapshot action, within this cluster or from another region."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

from ebs.api_errors import invalid
from ebs.once import make_once
from ebs.other_region import Source
from ebs.resources import GIB, Call, Service, description, tags_of
from ebs.snapshot_actions import begin_once
from ebs.tags import specified
from ebs.volume_actions import check_encryption
from sheepfs.api.ebs_records import PendingFacts, SnapshotFacts, facts_of, with_facts
from sheepfs.api.regions import find_region
from sheepfs.cluster.birth import Birth
from sheepfs.metadata.snapshot_records import Snapshot


async def copy_snapshot(service: Service, call: Call) -> dict[str, Any]:
    """Make a snapshot that has the data of another one, and outlives it."""
    check_encryption(service, call)
    if call.get("SourceRegion") != service.settings.region:
        return await _copy_from_elsewhere(service, call)
    source = await service.snapshot(call.get("SourceSnapshotId"))
    facts = SnapshotFacts(call.get("Description", description(source)))
    attributes = with_facts(specified(call, "snapshot"), facts)
    call.checked()

    async def make(item: int) -> None:
        tag = service.ids.snapshot(item)
        await service.cluster.copy_snapshot(source.record.id, tag, Birth(item, attributes))

    made = await make_once(service, call, service.find_snapshot, make)
    await service.changed(made.file)
    ident = service.ids.snapshot(made.record.id)
    return {"SnapshotId": ident, "Tags": tags_of(made.record.attributes)}


async def _copy_from_elsewhere(service: Service, call: Call) -> dict[str, Any]:
    """Start copying a snapshot from another region; `ebs.pulls` fetches the blocks."""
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
    parent = _last_copy(await service.snapshots(), name, source)
    call.checked()

    async def make(item: int) -> None:
        pending = PendingFacts(item, source.size_gib * GIB, 0, state="copying", since=time.time())
        if parent is not None:
            builds_on, base = service.ids.snapshot(parent.record.id), _source(parent)["snapshot"]
            pending = replace(pending, parent=builds_on, base=base)
        record = parent.record if parent else None
        await service.pending.start(pending, with_facts(tags, facts), record)

    shown = await begin_once(service, call, make)
    service.pulls.look()
    return {"SnapshotId": shown["SnapshotId"], "Tags": shown["Tags"]}


def _source(copy: Snapshot) -> dict[str, str]:
    """Return a snapshot's origin; empty unless it was copied from another region."""
    facts = facts_of(copy.record.attributes, SnapshotFacts)
    return facts.source if facts else {}


def _last_copy(snapshots: list[Snapshot], region: str, wanted: Source) -> Snapshot | None:
    """Return the latest copy of the same volume whose remote original still exists."""

    def is_good(each: Snapshot) -> bool:
        source = _source(each)
        return (
            source.get("region") == region
            and source["volume"] == wanted.volume
            and source["snapshot"] in wanted.siblings
            and each.record.size <= wanted.size_gib * GIB
        )

    return max(filter(is_good, snapshots), key=lambda each: each.record.created, default=None)
