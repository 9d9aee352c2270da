"""Tags: the attributes that users keep with VDIs and snapshots."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from ebs.api_errors import ApiError, invalid, missing
from ebs.resources import Call, Service, no_snapshot, no_volume, tags_of, volume_tags
from sheepfs.admin.disks.attributes import edit_attributes
from sheepfs.admin.platforms.ebs.records import tags_among
from sheepfs.core.ebs_ids import VOLUME, kind_of
from sheepfs.core.errors import VdiNotFoundError
from sheepfs.core.names import INTERNAL

MOST_TAGS = 50
MOST_RESOURCES = 100
"""In one request: they change in one transaction."""
COPIES = "sheepfs:copies"
"""A pseudo-tag in a new volume's TagSpecifications that sets its number of replicas."""
RESERVED = ("aws:", "sheepfs:", INTERNAL)
FILTERS = {
    "key": "Key",
    "resource-id": "ResourceId",
    "resource-type": "ResourceType",
    "tag:": "Tags",
    "value": "Value",
}


def check_tags(pairs: Iterable[Mapping[str, str]], also: Collection[str] = ()) -> dict[str, str]:
    """Return tags by key.

    Args:
        also: reserved keys to accept anyway.

    Raises:
        ApiError: a tag is invalid.
    """
    tags: dict[str, str] = {}
    for pair in pairs:
        key, value = pair.get("Key", ""), pair.get("Value", "")
        if not 1 <= len(key) <= 128 or not key.isprintable():
            raise invalid(f"Tag key '{key[:200]}': use 1 to 128 printable characters")
        if len(value) > 256:
            raise invalid(f"Tag value exceeds the maximum length of 256 characters: {value[:50]}…")
        if key.lower().startswith(RESERVED) and key not in also:
            raise invalid(f"Tag key '{key}' is reserved: so are all with {', '.join(RESERVED)}")
        if key in tags:
            raise invalid(f"Duplicate tag key '{key}' specified.")
        tags[key] = value
    return tags


def specified(call: Call, kind: str) -> dict[str, str]:
    """Return the tags that a new `volume` or `snapshot` is to have. Raises ApiError."""
    pairs = []
    for each in call.get("TagSpecifications", ()):
        if each.get("ResourceType") != kind:
            found = each.get("ResourceType")
            raise invalid(f"'{found}' is not a valid taggable resource type for this operation.")
        if not each.get("Tags"):
            raise invalid("Tag specification must have at least one tag")
        pairs += each["Tags"]
    return limited(check_tags(pairs, [COPIES] if call.action == "CreateVolume" else ()))


def limited(tags: dict[str, str]) -> dict[str, str]:
    """Return the tags. Raises ApiError if there are too many."""
    if len(tags) > MOST_TAGS:
        raise ApiError("TagLimitExceeded", f"A resource has at most {MOST_TAGS} tags")
    return tags


async def _resources(service: Service, call: Call) -> Collection[int]:
    """Return the numbers of the resources that a request names. Raises ApiError."""
    idents = call.get("Resources")
    if not idents:
        raise missing("resourceIdSet")
    if len(idents) > MOST_RESOURCES:
        raise invalid(f"{len(idents)} resources: tag up to {MOST_RESOURCES} at a time")
    volumes = {volume.record.id for volume in await service.volumes()}
    snapshots = {snapshot.record.id for snapshot in await service.snapshots()}
    items = []
    for ident in idents:
        kind = kind_of(ident)
        if not kind:
            raise ApiError("InvalidID", f"The ID '{ident[:200]}' is not valid")
        item = service.ids.parse(ident, kind)
        if item not in (volumes if kind == VOLUME else snapshots):
            raise no_volume(ident) if kind == VOLUME else no_snapshot(ident)
        items.append(item)
    return items


async def create_tags(service: Service, call: Call) -> dict[str, Any]:
    """Set tags on volumes and snapshots, atomically."""
    if call.get("Resources") and not call.get("Tags"):
        raise missing("tagSet")
    tags, items = check_tags(call.get("Tags", ())), await _resources(service, call)

    def edit(old: dict[str, str]) -> dict[str, str]:
        limited(tags_among({**old, **tags}))
        return {**old, **tags}

    call.checked()
    await _edit(service, items, edit)
    return {}


async def delete_tags(service: Service, call: Call) -> dict[str, Any]:
    """Remove the named tags (default: all). If a value is given, it must match."""
    items, pairs = await _resources(service, call), call.get("Tags")

    def edit(old: dict[str, str]) -> dict[str, str]:
        gone = set(tags_among(old).items())
        if pairs:
            wanted = {(pair.get("Key"), pair.get("Value")) for pair in pairs}
            gone = {(k, v) for k, v in gone if {(k, v), (k, None)} & wanted}
        return {key: value for key, value in old.items() if (key, value) not in gone}

    call.checked()
    await _edit(service, items, edit)
    return {}


async def _edit(service: Service, items: Collection[int], edit: Any) -> None:
    try:
        await edit_attributes(service.client, items, edit)
    except VdiNotFoundError as error:
        raise ApiError("InvalidID", f"A resource was deleted meanwhile: {error}") from error


async def describe_tags(service: Service, call: Call) -> dict[str, Any]:
    """List the tags of all volumes and snapshots."""
    found = [
        (service.ids.volume(volume.record.id), "volume", volume_tags(volume))
        for volume in await service.volumes()
    ]
    found += [
        (service.ids.snapshot(each.record.id), "snapshot", tags_of(each.record.attributes))
        for each in await service.snapshots()
    ]
    rows = [
        {**tag, "ResourceId": ident, "ResourceType": kind, "Tags": [tag]}
        for ident, kind, tags in found
        for tag in tags
    ]
    shown, token = call.filtered_page(rows, FILTERS, "ResourceId", "Key")
    fields = ("Key", "ResourceId", "ResourceType", "Value")
    return {"Tags": [{field: row[field] for field in fields} for row in shown], "NextToken": token}
