"""The commands of `sheepctl trash`."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.output import answer, print_list, size_or_dash
from sheepfs.api.disks import restore, trash_facts, trash_items, trashed_file
from sheepfs.api.names import mount_name
from sheepfs.api.session import open_session
from sheepfs.api.text import moment, printable
from sheepfs.core.errors import UsageError, VdiNotFoundError
from sheepfs.core.records import TrashRecord
from sheepfs.metadata.catalog import Catalog


async def _find(catalog: Catalog, text: str) -> tuple[TrashRecord, bool]:
    """Find a deleted item by id, or by name if that is unique; see `trash_items`."""
    items = await trash_items(catalog)
    found = [each for each in items if str(each[0].id) == text]
    found = found or [each for each in items if trashed_file(each[0]) in (text, mount_name(text))]
    if not found:
        raise VdiNotFoundError(
            f"there is no {printable(text)!r} in the trash: sheepctl trash list shows all"
        )
    if len(found) > 1:
        ids = ", ".join(str(item.id) for item, _ in found)
        raise UsageError(
            f"{printable(text)} is in the trash {len(found)} times: give its id ({ids})"
        )
    return found[0]


async def trash_list(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        facts = [trash_facts(*each) for each in await trash_items(session.catalog)]
    return print_list(
        arguments,
        facts,
        "id" if arguments.ids else None,
        "The trash is empty",
        (">ID", "NAME", ">SIZE", ">ALLOCATED", "DELETED", "GONE AFTER"),
        lambda item: (
            *(item["id"], item["name"], size_or_dash(item["size"])),
            *(size_or_dash(item["allocated"]), moment(item["deleted"])),
            "in use" if item["in_use"] else moment(item["until"]),
        ),
    )


async def trash_restore(arguments: Namespace) -> int:
    name = None if arguments.name is None else mount_name(arguments.name)
    async with open_session(arguments) as session:
        item, in_use = await _find(session.catalog, arguments.id)
        restored = await restore(session.catalog, item, in_use, name)
    return answer(arguments, {"id": item.id, "name": restored}, f"{restored} is back")


async def trash_purge(arguments: Namespace) -> int:
    if bool(arguments.id) == arguments.all:
        raise UsageError("give the ids to delete for good (sheepctl trash list), or --all")
    async with open_session(arguments) as session:
        catalog = session.catalog
        if arguments.all:
            purged = await catalog.trash.purge_all()
        else:
            found = [await _find(catalog, text) for text in arguments.id]
            if used := [trashed_file(item) for item, in_use in found if in_use]:
                raise UsageError(f"{', '.join(used)}: in use; it moves to the trash once closed")
            purged = [await catalog.trash.purge(item.id) for item, _ in found]
    gone = [{"id": item.id, "name": trashed_file(item)} for item in purged]
    lines = [f"{item['name']} ({item['id']}) is gone; its space is being freed" for item in gone]
    return answer(arguments, {"purged": gone}, *(lines or ["The trash is empty"]))
