"""The commands of `sheepctl snapshot`."""

from __future__ import annotations

from argparse import Namespace
from typing import Any

from sheepctl.commands.addressing import (
    check_snapshots,
    find_owner,
    find_snapshot,
    wanted_attributes,
)
from sheepctl.commands.snapshot_facts import protection, show_snapshot, snapshot_facts
from sheepctl.commands.vdi import deletion, in_use_fact, vdi_rollback, vdi_snapshot
from sheepctl.output import answer, print_json, print_list, report_done_on_error, size_or_dash
from sheepfs.admin.base.client import Client, open_client
from sheepfs.admin.base.names import tag_in
from sheepfs.admin.base.text import moment, printable
from sheepfs.admin.disks import snapshots
from sheepfs.admin.disks.ancestry import draw
from sheepfs.core.errors import SnapshotNotFoundError, UsageError
from sheepfs.core.names import check_tag, full_name, split_name
from sheepfs.metadata.trash_records import TRASH_KEEP_S
from sheepfs.runtime.units import format_size, parse_until

NONE_YET = "No snapshots yet. Take one: sheepctl vdi snapshot vm1 --tag daily"


async def snapshot_create(arguments: Namespace) -> int:
    return await vdi_snapshot(arguments)


async def snapshot_rollback(arguments: Namespace) -> int:
    return await vdi_rollback(arguments)


async def snapshot_list(arguments: Namespace) -> int:
    wanted = wanted_attributes(arguments)
    space = getattr(arguments, "space", False)
    async with open_client(arguments) as client:
        vdi = await find_owner(client, arguments, arguments.vdi)
        found = await snapshots.list_all(client, vdi, wanted, space=space)
    return print_list(
        arguments,
        [snapshot_facts(one) | ({"exclusive": one.exclusive} if space else {}) for one in found],
        "name" if arguments.names else None,
        "No snapshot has these attributes" if wanted else NONE_YET,
        (
            *("NAME", ">SIZE", ">ALLOCATED"),
            *([">EXCLUSIVE"] if space else []),
            *(">COPIES", "CREATED", "PROTECTED", ""),
        ),
        lambda one: (
            *(one["name"], format_size(one["size"]), format_size(one["allocated"])),
            *([size_or_dash(one["exclusive"])] if space else []),
            *(one["copies"], moment(one["created"])),
            protection(one["protected"], one["locked_until"]),
            "disk deleted" if one["vdi_deleted"] else "",
        ),
    )


async def snapshot_tree(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        trees = await snapshots.tree(client, await find_owner(client, arguments, arguments.vdi))
    if arguments.json:
        print_json([tree.as_json() for tree in trees])
        return 0
    lines = [(indent + printable(branch.name), branch) for indent, branch in draw(trees)]
    width = max((len(line) for line, _ in lines), default=0)
    for line, branch in lines:
        when = moment(branch.created) if branch.is_snapshot else "disk"
        print(f"{line:<{width}}  {when}".rstrip())
    if not lines:
        print(NONE_YET)
    return 0


async def snapshot_info(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        snapshot = await find_snapshot(client, arguments, arguments.name)
        return await show_snapshot(client, snapshot, arguments.json)


async def snapshot_delete(arguments: Namespace) -> int:
    """Delete snapshots. Nothing is deleted when one of them is not there."""
    keep_s, missing_ok = 0 if arguments.now else TRASH_KEEP_S, arguments.missing_ok
    deleted: list[dict[str, Any]] = []
    lines: list[str] = []
    check_snapshots(arguments, arguments.name)
    async with open_client(arguments) as client:
        found = [await _to_delete(client, arguments, text) for text in arguments.name]
        for text, number in zip(arguments.name, found, strict=True):
            with report_done_on_error(lines):
                done = number and await snapshots.delete(
                    client, number, keep_s=keep_s, missing_ok=missing_ok
                )
            if done:
                deleted.append({"name": done.name, "id": done.id, **in_use_fact(done)})
                lines.append(deletion(done.name, done.id, keep_s, in_use=done.in_use))
            else:
                lines.append(f"There is no {text}: nothing to do")
    return answer(arguments, {"deleted": deleted, "kept_s": keep_s}, *lines)


async def _to_delete(client: Client, arguments: Namespace, text: str) -> int | None:
    try:
        return (await find_snapshot(client, arguments, text)).id
    except SnapshotNotFoundError:
        if arguments.missing_ok:
            return None
        raise


async def snapshot_rename(arguments: Namespace) -> int:
    check_snapshots(arguments, [arguments.name])
    if "@" in arguments.name or "@" not in arguments.new:
        check_tag(tag_in(arguments.new, full_name(split_name(arguments.name)[0])))
    async with open_client(arguments) as client:
        old = await find_snapshot(client, arguments, arguments.name)
        new = await snapshots.rename(client, old.name, tag_in(arguments.new, old.vdi_name))
        await snapshots.note_similar_tag(client, new)
    facts = {"name": new.name, "old_name": old.name}
    return answer(arguments, facts, f"{old.name} is {new.name} now")


async def snapshot_protect(arguments: Namespace) -> int:
    if arguments.lasts is None and arguments.final:
        raise UsageError("--final: say for how long, too, with --for")
    until = None if arguments.lasts is None else parse_until(arguments.lasts, "--for")
    check_snapshots(arguments, arguments.name)
    async with open_client(arguments) as client:
        files = [(await find_snapshot(client, arguments, text)).name for text in arguments.name]
        for file in files:
            await snapshots.protect(client, file, until=until, final=arguments.final)
    facts = {"protected": files, **({} if until is None else {"until": until})}
    state = "now" if until is None else f"until {moment(until)}"
    return answer(arguments, facts, *(f"{file} is protected {state}" for file in files))


async def snapshot_unprotect(arguments: Namespace) -> int:
    check_snapshots(arguments, arguments.name)
    async with open_client(arguments) as client:
        files = [(await find_snapshot(client, arguments, text)).name for text in arguments.name]
        for file in files:
            await snapshots.unprotect(client, file)
    lines = (f"{file} is not protected any more" for file in files)
    return answer(arguments, {"unprotected": files}, *lines)
