"""The commands of `sheepctl vdi`; those that move data are in vdi_transfer.py.

Rarely needed modules are imported late: shell completion runs `vdi list`, so it must be fast.
"""

from __future__ import annotations

import os
import sys
import time
from argparse import Namespace
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import asdict
from typing import TYPE_CHECKING

from sheepctl.output import answer, print_facts, print_json, print_list, report_done_on_error, say
from sheepfs.api.analysis.replica_check import Checker
from sheepfs.api.disks import (
    all_vdis,
    check_grows,
    clone,
    create_vdi,
    delete,
    read_bandwidth,
    read_iops,
    rename_vdi,
    say_limits,
    vdi_facts,
    vdi_size,
)
from sheepfs.api.feedback import steps
from sheepfs.api.names import find_either, find_vdi, vdi_only
from sheepfs.api.session import open_cluster, open_session
from sheepfs.api.text import moment, printable
from sheepfs.api.units import format_size
from sheepfs.cluster.group_snapshots import Wanted
from sheepfs.core.errors import SheepError, UsageError, VdiNotFoundError
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.names import (
    check_copies,
    check_tag,
    check_vdi_name,
    full_name,
    snapshot_file,
    user_attributes,
)
from sheepfs.core.records import VdiRecord
from sheepfs.metadata.trash_records import TRASH_KEEP_S

if TYPE_CHECKING:
    from sheepfs.api.guest_agent import Frozen
    from sheepfs.cluster.space_used import Space


async def vdi_create(arguments: Namespace) -> int:
    name, size = full_name(arguments.name), vdi_size(arguments.size)
    check_vdi_name(name)
    check_copies(arguments.copies)
    async with open_session(arguments) as session:
        record = await create_vdi(session, name, size, arguments.copies)
        nodes = len((await session.cluster_map()).nodes)
    if nodes < record.copies:
        say(
            f"the cluster has {nodes} nodes; {name} will have fewer than {record.copies} copies"
            " until there are more"
        )
    created = f"Created {name}: {format_size(size)}, {record.copies} copies"
    return answer(arguments, vdi_facts(name, record), created)


async def vdi_list(arguments: Namespace) -> int:
    folder = arguments.folder.strip("/")
    prefix = f"{folder}/" if folder else ""
    async with open_session(arguments) as session:
        found = await all_vdis(session.catalog)
        facts = [vdi for vdi in found if vdi["name"].startswith(prefix)]
        if folder and not facts and await session.catalog.entries.get(folder) is None:
            raise VdiNotFoundError(f"there is no folder {printable(folder)!r}")
    return print_list(
        arguments,
        facts,
        "name" if arguments.names else None,
        f"No VDIs yet. Create one: sheepctl vdi create {prefix}vm1 20G",
        ("NAME", ">SIZE", ">ALLOCATED", ">COPIES", "MODIFIED", "HELD BY"),
        lambda vdi: (
            *(vdi["name"], format_size(vdi["size"]), format_size(vdi["allocated"])),
            *(vdi["copies"], moment(vdi["modified"]), vdi["held_by"] or ""),
        ),
    )


async def vdi_info(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        name, record = await find_vdi(session.catalog, arguments.name)
        lock = (await session.catalog.vdis.locks()).get(record.id)
        last_holder = await session.catalog.claims.holder(record)
        openers = await session.catalog.claims.openers(record.id)
        tags = [snapshot.tag for snapshot in await session.catalog.snapshots.of(record.id)]
    space = await _space(arguments, record)
    if arguments.json:
        print_json(
            {
                **vdi_facts(name, record, lock.owner if lock else ""),
                "snapshots": tags,
                "open_on": [opener.content() for opener in openers],
                "allocated": space.allocated if space else record.allocated,
                "exclusive": space.exclusive if space else None,
                "shared": space.shared if space else None,
            }
        )
        return 0
    attributes = user_attributes(record.attributes)
    print_facts(
        (
            ("name", name),
            ("id", f"{record.id}, {session.ids.volume(record.id)}"),
            ("size", f"{format_size(record.size)} ({record.size} bytes)"),
            *_space_facts(record, space),
            ("copies", record.copies),
            ("limits", say_limits(record) or "none"),
            ("layer", f"{record.layer:#x} of family {record.family:#x}, map {record.map:#x}"),
            ("snapshots", ", ".join(tags) or "none"),
            ("held by", lock.owner if lock else "nobody"),
            *(("open for writing on", one.owner) for one in openers if one.writable),
            *(("locked against writers on", one.owner) for one in openers if one.denies_writers),
            ("last detach", _last_detach(record, bool(lock), last_holder)),
            ("created", moment(record.created)),
            ("modified", moment(record.modified)),
            ("mode", f"{record.mode:o} uid {record.uid} gid {record.gid}"),
            *((f"user.{key}", value) for key, value in sorted(attributes.items())),
        )
    )
    return 0


async def _space(arguments: Namespace, record: VdiRecord) -> Space | None:
    """Measure the space that a VDI uses; None if the nodes cannot report it."""
    from sheepfs.cluster.space_used import space_of

    try:
        async with open_cluster(arguments) as cluster:
            roots = await cluster.catalog.roots.of(record.family)
            return await space_of(cluster.router, roots, record.map)
    except SheepError:
        return None


def _last_detach(record: VdiRecord, is_locked: bool, last_holder: str) -> str:
    if is_locked or (record.clean and not last_holder):
        return "clean"
    if last_holder:
        return f"none: {last_holder} has died, or does not reach etcd"
    return "unclean: recovered when opened"


def _space_facts(record: VdiRecord, space: Space | None) -> list[tuple[str, str]]:
    if space is None:
        return [("allocated", f"{format_size(record.allocated)} in each copy, when last counted")]
    return [
        ("allocated", f"{format_size(space.allocated)} of data in each copy"),
        ("exclusive", f"{format_size(space.exclusive)}: what its deletion would give back"),
        ("shared", f"{format_size(space.shared)} with snapshots and clones"),
    ]


async def vdi_resize(arguments: Namespace) -> int:
    size = vdi_size(arguments.size)
    async with open_session(arguments) as session:
        name, record = await find_vdi(session.catalog, arguments.name)
    if not arguments.shrink:
        check_grows(name, record, size, "add --shrink if you mean that")
    async with open_cluster(arguments) as cluster:
        # Another program may have grown it further meanwhile.
        await (cluster.resize if arguments.shrink else cluster.grow)(record.id, size)
    return answer(arguments, {"name": name, "size": size}, f"{name} has {format_size(size)} now")


async def vdi_limit(arguments: Namespace) -> int:
    iops = None if arguments.iops is None else read_iops(arguments.iops)
    bandwidth = None if arguments.bandwidth is None else read_bandwidth(arguments.bandwidth)
    async with open_session(arguments) as session:
        name, record = await find_vdi(session.catalog, arguments.name)
    if iops is not None or bandwidth is not None:
        async with open_cluster(arguments) as cluster:
            await cluster.limit(record.id, iops, bandwidth)
        async with open_session(arguments) as session:
            name, record = await find_vdi(session.catalog, arguments.name)
    return answer(
        arguments,
        {"name": name, "iops": record.iops, "bandwidth": record.bandwidth},
        f"{name} has {say_limits(record) or 'no limits'}",
    )


async def vdi_rename(arguments: Namespace) -> int:
    """Rename a VDI, or a folder (`images/`); an existing one is never replaced."""
    is_folder = arguments.name.endswith("/")
    new = arguments.new.rstrip("/") if is_folder else full_name(arguments.new)
    async with open_session(arguments) as session:
        catalog = session.catalog
        if is_folder:
            old = arguments.name.strip("/")
            check_vdi_name(new)
            await catalog.entries.make_way(new, os.getuid(), os.getgid())
            await catalog.entries.rename(old, new)
        else:
            old, _ = await find_vdi(catalog, arguments.name)
            new += old.rpartition("/")[2] if new.endswith("/") else ""
            await rename_vdi(catalog, old, new)
    return answer(arguments, {"name": new, "old_name": old}, f"{old} is {new} now")


async def vdi_delete(arguments: Namespace) -> int:
    """Delete VDIs; one in use is refused. Nothing is deleted when one of them is not there."""
    keep_s = 0 if arguments.now else TRASH_KEEP_S
    deleted = []
    lines: list[str] = []
    async with open_session(arguments) as session:
        catalog = session.catalog
        found = [await find_vdi(catalog, wanted) for wanted in arguments.name]
        for name, record in found:
            with report_done_on_error(lines):
                kept = await delete(catalog, name, record, keep_s)
            deleted.append({"name": name, "id": record.id, "snapshots": [s.file for s in kept]})
            lines.append(deletion(name, record.id, keep_s))
            if kept:
                lines.append(
                    f"  {len(kept)} snapshot{'s' * (len(kept) > 1)} of it stay, and keep its name:"
                    f" sheepctl snapshot list {name}"
                )
    return answer(arguments, {"deleted": deleted, "kept_s": keep_s}, *lines)


def deletion(name: str, number: int, keep_s: float) -> str:
    """Return the message for a deleted VDI or snapshot, with how to restore it."""
    if keep_s:
        return f"Deleted {name}: sheepctl trash restore {number} brings it back"
    return f"Deleted {name}; its space is being freed"


def _pair(text: str) -> tuple[str, str | None]:
    name, equals, value = text.partition("=")
    if not equals:
        raise UsageError(f"{text!r}: write KEY=VALUE to set, KEY= to remove")
    return name, value or None


async def vdi_set(arguments: Namespace) -> int:
    """Set user attributes of a VDI or a snapshot; all or none of them."""
    changes = dict(_pair(text) for text in arguments.pair)
    async with open_session(arguments) as session:
        name, _ = await find_either(session.catalog, arguments.name)
        record = await session.catalog.set_attributes(name, changes)
    return answer(arguments, {"name": name, "attributes": user_attributes(record.attributes)})


async def vdi_get(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        name, record = await find_either(session.catalog, arguments.name)
    attributes = user_attributes(record.attributes)
    if arguments.key is None:
        return answer(arguments, attributes, *(f"{k}={v}" for k, v in sorted(attributes.items())))
    if arguments.key not in attributes:
        print(f"sheepctl: {printable(name)} has no {arguments.key!r}", file=sys.stderr)
        return 1
    return answer(arguments, attributes[arguments.key], attributes[arguments.key])


async def vdi_unlock(arguments: Namespace) -> int:
    """Take a VDI from its holder at once: fence it at every node, then remove its lock."""
    async with open_session(arguments) as session:
        name, record = await find_vdi(session.catalog, arguments.name)
        holder = await session.catalog.claims.holder(record)
        if holder and not arguments.force:
            raise UsageError(
                f"{name} is in use by {holder}, whose writes would fail: add --force if it is dead"
                " or should lose the VDI"
            )
    owner = None
    if holder:
        async with open_cluster(arguments) as cluster:
            owner = await cluster.attachments.take_from_holder(record.id)
    text = f"{name} is not locked: nothing to do"
    if owner:
        text = f"{name} was taken from {owner}; any mount can open it for writing now"
    return answer(arguments, {"name": name, "taken_from": owner}, text)


async def vdi_check(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        name, record = await find_vdi(session.catalog, arguments.name)
        report = await Checker(session, record, arguments.deep).run()
    lines = []
    for thing, answers in report.differences.items():
        lines.append(f"{thing} differs:")
        lines += [f"  node {node}: {found}" for node, found in answers.items()]
    for node, problem in report.unanswered.items():
        lines.append(f"node {node} did not answer: {problem}")
    if report.joining_groups:
        lines.append(f"{report.joining_groups} groups have members that resync: not compared")
    verdict = "all agree" if report.agree else "NOT PROVEN EQUAL"
    lines.append(
        f"{name}: {report.objects} objects, {report.replicas} replicas compared: {verdict}"
    )
    answer(arguments, {"name": name, "agree": report.agree, **asdict(report)}, *lines)
    return 0 if report.agree else 1


# -- VDIs from VDIs -------------------------------------------------------------------------


async def vdi_snapshot(arguments: Namespace) -> int:
    tag = arguments.tag or time.strftime("%Y-%m-%d-%H%M%S")
    check_tag(tag)
    for name in arguments.name:
        vdi_only(name)
    async with open_cluster(arguments) as cluster:
        found = [await find_vdi(cluster.catalog, name) for name in arguments.name]
        vdis = {record.id: name for name, record in found}
        freezing: AbstractAsyncContextManager[Frozen | None] = nullcontext()
        if arguments.freeze:
            from sheepfs.api.guest_agent import frozen

            freezing = frozen(arguments.freeze)
        async with freezing as guest:
            start = time.monotonic()
            if len(vdis) == 1:
                made = [await cluster.snapshot(next(iter(vdis)), tag)]
            else:
                made = list(await cluster.snapshot_group(dict.fromkeys(vdis, Wanted(tag))))
            took_s = time.monotonic() - start
    if guest is not None and guest.thawed_early:
        say("the guest thawed too early: the snapshot is like a disk after a power failure")
    snapshots = [
        {"vdi": name, "tag": tag, "name": one.name, "id": one.id}
        for name, one in zip(vdis.values(), made, strict=True)
    ]
    # A single snapshot keeps its original JSON format.
    facts = snapshots[0] if len(made) == 1 else {"snapshots": snapshots}
    lines = [
        f"{one['name']} is {one['vdi']} as of now ({1000 * took_s:.0f} ms)" for one in snapshots
    ]
    return answer(arguments, {**facts, "seconds": took_s}, *lines)


async def vdi_clone(arguments: Namespace) -> int:
    new = full_name(arguments.new)
    check_vdi_name(new)
    async with open_cluster(arguments) as cluster:
        name, source = await find_either(cluster.catalog, arguments.source)
        start = time.monotonic()
        made = await clone(cluster, source.id, new)
        took_s = time.monotonic() - start
    facts = {"name": new, "id": made.id, "source": name, "seconds": took_s}
    return answer(arguments, facts, f"{new} is a clone of {name} ({1000 * took_s:.0f} ms)")


async def vdi_rollback(arguments: Namespace) -> int:
    tag = arguments.tag.removesuffix(".raw")
    async with open_cluster(arguments) as cluster:
        name, record = await find_vdi(cluster.catalog, arguments.name)
        found = await cluster.catalog.snapshots.get(name, tag)
        await cluster.rollback(record.id, found.record)
    facts = {"name": name, "tag": tag, "size": found.record.size}
    return answer(arguments, facts, f"{name} is as {snapshot_file(name, tag)} again")


async def vdi_flatten(arguments: Namespace) -> int:
    async with open_cluster(arguments) as cluster:
        name, record = await find_vdi(cluster.catalog, arguments.name)
        with steps(f"flattening {name}", OBJECT_SIZE) as on_progress:
            await cluster.flatten(record.id, on_progress)
    return answer(arguments, {"name": name}, f"{name} depends on no other VDI now")


async def vdi_copies(arguments: Namespace) -> int:
    copies = arguments.copies
    check_copies(copies)
    async with open_cluster(arguments) as cluster:
        name, record = await find_vdi(cluster.catalog, arguments.name)
        with steps(f"copying {name}", OBJECT_SIZE) as on_progress:
            await cluster.change_copies(record.id, copies, on_progress)
    return answer(arguments, {"name": name, "copies": copies}, f"{name} has {copies} copies now")
