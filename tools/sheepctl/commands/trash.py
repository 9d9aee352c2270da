"""The commands of `sheepctl trash`."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.output import answer, print_list, size_or_dash
from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.names import mount_name
from sheepfs.admin.base.text import moment
from sheepfs.admin.disks import trash, vdis
from sheepfs.admin.disks.image_disks import name_like
from sheepfs.admin.disks.steps import trash_facts
from sheepfs.core.errors import UsageError


async def trash_list(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        facts = [trash_facts(item.record, item.in_use) for item in await trash.list_all(client)]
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
    name = arguments.name
    async with open_client(arguments) as client:
        item = await trash.resolve(client, arguments.id)
        if name is not None and not arguments.exact:
            name = mount_name(name) if "@" in name else name_like(item.name, name)
        if name is None and (undone := await trash.undo_rollback(client, item)):
            return answer(
                arguments,
                {"id": item.id, "name": undone.vdi.name, "trash_id": undone.trash_id},
                f"{undone.vdi.name} is as before its rollback:"
                f" sheepctl trash restore {undone.trash_id} undoes this",
            )
        restored = await trash.restore(client, item.id, name)
        if name is not None and item.kind == "vdi":
            await vdis.note_similar_name(client, restored)
    return answer(arguments, {"id": item.id, "name": restored}, f"{restored} is back")


async def trash_purge(arguments: Namespace) -> int:
    if bool(arguments.id) == arguments.all:
        raise UsageError("give the ids to delete for good (sheepctl trash list), or --all")
    async with open_client(arguments) as client:
        if arguments.all:
            purged = await trash.purge_all(client)
        else:
            found = [await trash.resolve(client, text) for text in arguments.id]
            purged = await trash.purge(client, [item.id for item in found])
        nothing = "Nothing was purged" if await trash.list_all(client) else "The trash is empty"
    gone = [{"id": item.id, "name": item.name} for item in purged]
    lines = [f"{item['name']} ({item['id']}) is gone; its space is being freed" for item in gone]
    return answer(arguments, {"purged": gone}, *(lines or [nothing]))
