"""The commands of `sheepctl snapshot`."""

from __future__ import annotations

import time
from argparse import Namespace
from typing import Any

from sheepctl.commands.vdi import deletion
from sheepctl.output import answer, print_facts, print_json, print_list, report_done_on_error
from sheepfs.api.analysis.ancestry import draw, forest, of_vdi, with_snapshots
from sheepfs.api.names import check_snapshot_names, find_id, find_snapshot
from sheepfs.api.session import open_session
from sheepfs.api.text import moment, printable
from sheepfs.api.units import format_size, parse_duration
from sheepfs.core.errors import UsageError
from sheepfs.core.names import check_tag, snapshot_file, user_attributes
from sheepfs.core.snapshot_lock import UNLOCKED, SnapshotLock
from sheepfs.metadata.snapshot_records import Snapshot
from sheepfs.metadata.trash_records import TRASH_KEEP_S

NONE_YET = "No snapshots yet. Take one: sheepctl vdi snapshot vm1 --tag daily"


def _facts(snapshot: Snapshot, living: set[int] | None = None) -> dict[str, Any]:
    facts = snapshot.record.content()
    del facts["maps"]
    vdi = facts.pop("vdi")
    names = {"name": snapshot.file, "vdi": snapshot.vdi_name, "tag": snapshot.tag, "vdi_id": vdi}
    return {**names, **facts, **({} if living is None else {"vdi_deleted": vdi not in living})}


def _protection(protected: bool, until: float) -> str:
    """Describe how long a snapshot is protected; empty if it is not."""
    if protected:
        return "yes"
    return f"until {moment(until)}" if until > time.time() else ""


async def snapshot_list(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        catalog = session.catalog
        if arguments.vdi is None:
            snapshots = await catalog.snapshots.all()
        else:
            snapshots = await catalog.snapshots.of(await find_id(catalog, arguments.vdi))
        living = {record.id for _, record, _ in await catalog.vdis.all()}
    return print_list(
        arguments,
        [_facts(snapshot, living) for snapshot in snapshots],
        "name" if arguments.names else None,
        NONE_YET,
        ("NAME", ">SIZE", ">ALLOCATED", ">COPIES", "CREATED", "PROTECTED", ""),
        lambda one: (
            *(one["name"], format_size(one["size"]), format_size(one["allocated"])),
            *(one["copies"], moment(one["created"])),
            _protection(one["protected"], one["locked_until"]),
            "VDI deleted" if one["vdi_deleted"] else "",
        ),
    )


async def snapshot_tree(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        catalog = session.catalog
        vdi = None if arguments.vdi is None else await find_id(catalog, arguments.vdi)
        trees = forest(await catalog.vdis.all(), await catalog.snapshots.all())
    trees = with_snapshots(trees) if vdi is None else of_vdi(trees, vdi)
    if arguments.json:
        print_json([tree.as_json() for tree in trees])
        return 0
    lines = [(indent + printable(branch.name), branch) for indent, branch in draw(trees)]
    width = max((len(line) for line, _ in lines), default=0)
    for line, branch in lines:
        when = moment(branch.created) if branch.is_snapshot else "VDI"
        print(f"{line:<{width}}  {when}".rstrip())
    if not lines:
        print(NONE_YET)
    return 0


async def snapshot_info(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        catalog = session.catalog
        snapshot = await find_snapshot(catalog, arguments.name)
        living = {record.id: name for name, record, _ in await catalog.vdis.all()}
        others = await catalog.snapshots.all()
    record = snapshot.record
    if arguments.json:
        print_json(_facts(snapshot, set(living)))
        return 0
    parents = [other.file for other in others if other.record.id == record.parent]
    attributes = user_attributes(record.attributes)
    print_facts(
        (
            ("name", snapshot.file),
            ("id", f"{record.id}, {session.ids.snapshot(record.id)}"),
            ("of VDI", snapshot.vdi_name + ("" if record.vdi in living else " (deleted)")),
            ("size", f"{format_size(record.size)} ({record.size} bytes)"),
            ("allocated", f"{format_size(record.allocated)} in each copy, shared parts included"),
            ("copies", record.copies),
            ("map", f"{record.map:#x} of family {record.family:#x}"),
            ("made after", parents[0] if parents else "-"),
            ("created", moment(record.created)),
            ("protected", _protection(record.protected, record.lock.until) or "no"),
            ("mode", f"{record.mode:o} uid {record.uid} gid {record.gid}"),
            *((f"user.{key}", value) for key, value in sorted(attributes.items())),
        )
    )
    return 0


async def snapshot_delete(arguments: Namespace) -> int:
    """Delete snapshots. Nothing is deleted when one of them is not there."""
    keep_s = 0 if arguments.now else TRASH_KEEP_S
    deleted: list[dict[str, Any]] = []
    lines: list[str] = []
    check_snapshot_names(arguments.name)
    async with open_session(arguments) as session:
        found = [await find_snapshot(session.catalog, name) for name in arguments.name]
        for snapshot in found:
            with report_done_on_error(lines):
                record = await session.catalog.snapshots.delete(
                    snapshot.vdi_name, snapshot.tag, keep_s
                )
            deleted.append({"name": snapshot.file, "id": record.id})
            lines.append(deletion(snapshot.file, record.id, keep_s))
    return answer(arguments, {"deleted": deleted, "kept_s": keep_s}, *lines)


async def snapshot_rename(arguments: Namespace) -> int:
    check_snapshot_names([arguments.name])
    check_tag(arguments.new)
    async with open_session(arguments) as session:
        old = await find_snapshot(session.catalog, arguments.name)
        await session.catalog.snapshots.rename(old.vdi_name, old.tag, arguments.new)
    new = snapshot_file(old.vdi_name, arguments.new)
    return answer(arguments, {"name": new, "old_name": old.file}, f"{old.file} is {new} now")


async def snapshot_protect(arguments: Namespace) -> int:
    if arguments.lasts is None:
        if arguments.final:
            raise UsageError("--final: say for how long, too, with --for")
        return await _protect(arguments, True)
    now, lasts_s = time.time(), parse_duration(arguments.lasts, "--for")
    lock = SnapshotLock(now, now + lasts_s, now if arguments.final else 0.0)
    check_snapshot_names(arguments.name)
    async with open_session(arguments) as session:
        found = [await find_snapshot(session.catalog, name) for name in arguments.name]
        for snapshot in found:
            await session.catalog.snapshots.lock(snapshot.vdi_name, snapshot.tag, lock)
    files = [snapshot.file for snapshot in found]
    lines = (f"{file} is protected until {moment(lock.until)}" for file in files)
    return answer(arguments, {"protected": files, "until": lock.until}, *lines)


async def snapshot_unprotect(arguments: Namespace) -> int:
    return await _protect(arguments, False)


async def _protect(arguments: Namespace, protected: bool) -> int:
    check_snapshot_names(arguments.name)
    async with open_session(arguments) as session:
        found = [await find_snapshot(session.catalog, name) for name in arguments.name]
        for vdi_name, tag, record, _ in found:
            if not protected and record.lock != UNLOCKED:
                await session.catalog.snapshots.lock(vdi_name, tag, UNLOCKED)
            await session.catalog.snapshots.protect(vdi_name, tag, protected)
    state = "protected now" if protected else "not protected any more"
    files = [snapshot.file for snapshot in found]
    key = "protected" if protected else "unprotected"
    return answer(arguments, {key: files}, *(f"{file} is {state}" for file in files))
