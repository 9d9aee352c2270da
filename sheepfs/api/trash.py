"""List, restore and purge deleted disks and snapshots. An item keeps the id that it had."""

from __future__ import annotations

from collections.abc import Sequence

from sheepfs.api import disks
from sheepfs.api.client import Client
from sheepfs.api.names import mount_name
from sheepfs.api.records import Deleted, TrashItem
from sheepfs.api.text import printable
from sheepfs.api.vdis import check_ref, check_text
from sheepfs.core.errors import StillHeldError, UsageError, VdiNotFoundError


async def list_all(client: Client) -> list[TrashItem]:
    """Return all that can be restored: first what is still in use, then by time."""
    return [
        TrashItem(**disks.trash_facts(item, in_use), record=item)
        for item, in_use in await disks.trash_items(client.catalog)
    ]


async def get(client: Client, item: int | str) -> TrashItem:
    """Return an item by its id, or by its exact name.

    Raises:
        VdiNotFoundError: there is none.
        UsageError: several have that name.
    """
    check_ref(item)
    return _only([each for each in await list_all(client) if item in (each.id, each.name)], item)


async def resolve(client: Client, text: str) -> TrashItem:
    """Return an item by its id or its name as people type them. Raises: see `get`."""
    items = await list_all(client)
    found = [each for each in items if str(each.id) == text]
    return _only(found or [each for each in items if each.name in (text, mount_name(text))], text)


def _only(found: Sequence[TrashItem], wanted: int | str) -> TrashItem:
    text = printable(str(wanted))
    if not found:
        raise VdiNotFoundError(f"there is no {text!r} in the trash: sheepctl trash list shows all")
    if len(found) > 1:
        ids = ", ".join(str(item.id) for item in found)
        raise UsageError(f"{text} is in the trash {len(found)} times: give its id ({ids})")
    return found[0]


async def restore(client: Client, item: int | str, name: str | None = None) -> str:
    """Bring an item back, under another name if one is given. Returns its name.

    Raises:
        VdiExistsError: the name is taken.
    """
    check_text(name="" if name is None else name)
    found = await get(client, item)
    restored = await disks.restore(client.catalog, found.record, found.in_use, name)
    client.on_change()
    return restored


async def purge(client: Client, items: Sequence[int | str]) -> list[Deleted]:
    """Delete items for good; none if one is missing or still in use (UsageError)."""
    found = {each.id: each for each in [await get(client, item) for item in items]}
    if used := [item.name for item in found.values() if item.in_use]:
        raise StillHeldError(f"{', '.join(used)}: in use; it moves to the trash once closed")
    for number in found:
        await client.catalog.trash.purge(number)
    return [Deleted(item.name, item.id) for item in found.values()]


async def purge_all(client: Client) -> list[Deleted]:
    """Delete for good all that is not in use."""
    purged = await client.catalog.trash.purge_all()
    return [Deleted(disks.trashed_file(item), item.id) for item in purged]
