"""The commands of `sheepctl vdi`; those that move data are in vdi_transfer.py."""

from __future__ import annotations

import time
from argparse import Namespace
from contextlib import suppress
from dataclasses import asdict
from typing import Any, Literal

from sheepctl.commandline.vdi_transfer import given_copies
from sheepctl.commands import addressing
from sheepctl.commands.snapshot_facts import show_snapshot
from sheepctl.output import answer, print_facts, print_json, print_list, report_done_on_error, say
from sheepfs.admin.base.client import Client, open_client
from sheepfs.admin.base.names import snapshot_name, tag_in
from sheepfs.admin.base.records import Deleted, SnapshotInfo, SpaceUsed, VdiCold, VdiInfo
from sheepfs.admin.base.text import command, moment, printable
from sheepfs.admin.disks import image_disks, snapshots, vdis
from sheepfs.admin.disks.steps import (
    read_bandwidth,
    read_iops,
    say_cold_policy,
    say_limits,
    vdi_facts,
    vdi_size,
)
from sheepfs.admin.disks.vdis import Ref
from sheepfs.admin.nodes import disk_classes
from sheepfs.admin.nodes.moves import describe_move
from sheepfs.core.doubt import ADOPT
from sheepfs.core.errors import UsageError, VdiNotFoundError
from sheepfs.core.geometry import pool_of_layer
from sheepfs.core.names import check_copies, check_tag, check_vdi_name, full_name
from sheepfs.core.pools import ANY, class_of_pool, describe_pool
from sheepfs.core.records import VdiRecord
from sheepfs.metadata.trash_records import TRASH_KEEP_S
from sheepfs.runtime.units import format_size, is_relative, parse_new_size


def _facts(vdi: VdiInfo) -> dict[str, Any]:
    return vdi_facts(vdi.name, vdi.record, vdi.held_by or "")


async def vdi_create(arguments: Namespace) -> int:
    name, size = addressing.new_name(arguments, arguments.name), vdi_size(arguments.size)
    check_vdi_name(name)
    check_copies(arguments.copies)
    attributes = addressing.given_attributes(arguments)
    async with open_client(arguments) as client:
        if why := await image_disks.why_not_empty(client, name, size):
            raise UsageError(why)
        made = await vdis.create(
            client, name, size, copies=given_copies(arguments.copies), mode=arguments.mode,
            attributes=attributes, exist_ok=arguments.exist_ok, cold=arguments.cold,
            device_class=getattr(arguments, "device_class", None),
        )  # fmt: skip
        await vdis.note_missing_nodes(client, made)
        await vdis.note_similar_name(client, name)
    created = f"Created {name}: {format_size(size)}, {describe_pool(made.record.pool)}"
    created += f", cold pool {arguments.cold}" if arguments.cold else ""
    return answer(arguments, _facts(made), created)


async def vdi_list(arguments: Namespace) -> int:
    folder, wanted = arguments.folder.strip("/"), addressing.wanted_attributes(arguments)
    async with open_client(arguments) as client:
        found = await vdis.list_all(client, folder, wanted)
    has_class = any(vdi.device_class != ANY for vdi in found)
    has_state = any(vdi.record.doubt or vdi.record.has_move for vdi in found)
    first = command("sheepctl vdi create", f"{folder}/vm1" if folder else "vm1", "20G")
    return print_list(
        arguments,
        [_facts(vdi) for vdi in found],
        "name" if arguments.names else None,
        "No disk has these attributes" if wanted else f"No disks yet. Create one: {first}",
        (
            *("NAME", ">SIZE", ">ALLOCATED", ">COPIES", *["CLASS"] * has_class),
            *("MODIFIED", "HELD BY", *["STATE"] * has_state),
        ),
        lambda vdi: (
            *(vdi["name"], format_size(vdi["size"]), format_size(vdi["allocated"])),
            *(vdi["copies"], *[_say_class(vdi)] * has_class),
            *(moment(vdi["modified"]), vdi["held_by"] or ""),
            *["doubtful" if vdi.get("doubt") else vdi["move"]] * has_state,
        ),
    )


async def vdi_info(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        if (ref := addressing.literal(arguments, arguments.name)) is None:
            item = await snapshots.resolve_either(client, arguments.name)
        else:
            item = await snapshots.get_either(client, ref)
        if isinstance(item, SnapshotInfo):
            return await show_snapshot(client, item, arguments.json)
        found = await vdis.details(client, item.id)
    vdi, record, space, openers = found.vdi, found.vdi.record, found.space, found.openers
    if arguments.json:
        print_json(
            {
                **_facts(vdi),
                "snapshots": found.snapshots,
                "open_on": [opener.content() for opener in openers],
                "allocated": space.allocated if space else vdi.allocated,
                "exclusive": space.exclusive if space else None,
                "shared": space.shared if space else None,
                **({"cold": asdict(found.cold)} if found.cold else {}),
                **({"image": asdict(found.image)} if found.image else {}),
            }
        )
        return 0
    print_facts(
        (
            ("name", vdi.name),
            ("id", f"{vdi.id}, {client.session.ids.volume(vdi.id)}"),
            ("size", f"{format_size(vdi.size)} ({vdi.size} bytes)"),
            *([("image", image_disks.describe(found.image))] if found.image else []),
            *_space_facts(record, space, found.cold),
            ("copies", vdi.copies),
            ("class", _say_class(_facts(vdi))),
            *([("state", describe_move(record))] if record.has_move else []),
            *(_cold_facts(found.cold) if found.cold else ()),
            ("limits", say_limits(record) or "none"),
            ("layer", f"{record.layer:#x} of family {record.family:#x}, map {record.map:#x}"),
            ("snapshots", ", ".join(found.snapshots) or "none"),
            *([("doubtful", f"{record.doubt}. To decide: {ADOPT}")] if record.doubt else []),
            ("held by", vdi.held_by or "nobody"),
            *(("open for writing on", one.owner) for one in openers if one.writable),
            *(("locked against writers on", one.owner) for one in openers if one.denies_writers),
            ("last detach", _last_detach(record, bool(vdi.held_by), found.last_holder)),
            ("created", moment(vdi.created)),
            ("modified", moment(vdi.modified)),
            ("mode", f"{vdi.mode:o} uid {vdi.uid} gid {vdi.gid}"),
            *((f"user.{key}", value) for key, value in sorted(vdi.attributes.items())),
        )
    )
    return 0


def _last_detach(record: VdiRecord, is_locked: bool, last_holder: str) -> str:
    if is_locked or (record.clean and not last_holder):
        return "clean"
    if last_holder:
        return f"none: {last_holder} has died, or does not reach etcd"
    return "unclean: recovered when opened"


def _space_facts(
    record: VdiRecord, space: SpaceUsed | None, cold: VdiCold | None
) -> list[tuple[str, str]]:
    if space is None:
        return [("allocated", f"{format_size(record.allocated)} in each copy, when last counted")]
    where = ", hot and cold" if cold and cold.space and cold.space.cold else " in each copy"
    return [
        ("allocated", f"{format_size(space.allocated)} of data{where}"),
        ("exclusive", f"{format_size(space.exclusive)}: what its deletion would give back"),
        ("shared", f"{format_size(space.shared)} with snapshots and clones"),
    ]


def _cold_facts(cold: VdiCold) -> list[tuple[str, str]]:
    policy, space = ("cold policy", say_cold_policy(cold.policy)), cold.space
    if space is None:
        return [policy, ("cold", "unknown: too few storage daemons answer")]
    packed = f"{format_size(space.cold)} packed"
    if space.inherited:
        packed += f"; {format_size(space.inherited)} of it follows the policy of its origin"
    stored = f"{format_size(space.stored)} on all nodes"
    if space.cold and (replicated := space.stored + space.saved):
        change = f"{abs(space.saved) / replicated:.0%} {'less' if space.saved >= 0 else 'more'}"
        stored += f", {change} than the {format_size(replicated)} of full copies"
    facts = [policy, ("hot", f"{format_size(space.hot)} replicated"), ("cold", packed)]
    return [*facts, ("stored", stored), ("survives", str(space.survives or "-"))]


async def vdi_resize(arguments: Namespace) -> int:
    size = None if is_relative(arguments.size) else vdi_size(arguments.size)
    async with open_client(arguments) as client:
        vdi = await addressing.find_vdi(client, arguments, arguments.name)
        size = parse_new_size(arguments.size, vdi.size) if size is None else size
        otherwise = "add --shrink if you mean that"
        await vdis.resize(
            client, vdi.id, size, shrink=arguments.shrink, otherwise=otherwise,
            is_relative=is_relative(arguments.size),
        )  # fmt: skip
    facts = {"name": vdi.name, "size": size}
    return answer(arguments, facts, f"{vdi.name} has {format_size(size)} now")


async def vdi_limit(arguments: Namespace) -> int:
    iops = None if arguments.iops is None else read_iops(arguments.iops)
    bandwidth = None if arguments.bandwidth is None else read_bandwidth(arguments.bandwidth)
    async with open_client(arguments) as client:
        vdi = await addressing.find_vdi(client, arguments, arguments.name)
        vdi = await vdis.limit(client, vdi.id, iops=iops, bandwidth=bandwidth)
    text = f"{vdi.name} has {say_limits(vdi.record) or 'no limits'}"
    return answer(arguments, {"name": vdi.name, "iops": vdi.iops, "bandwidth": vdi.bandwidth}, text)


async def vdi_rename(arguments: Namespace) -> int:
    """Rename a VDI, or a folder (`images/`); an existing one is never replaced."""
    async with open_client(arguments) as client:
        if arguments.name.endswith("/"):
            old, new = arguments.name.strip("/"), arguments.new.rstrip("/")
            await vdis.rename_folder(client, old, new)
        else:
            vdi = await addressing.find_vdi(client, arguments, arguments.name)
            old, new = vdi.name, await addressing.name_for(client, arguments, vdi, arguments.new)
            new += old.rpartition("/")[2] if new.endswith("/") else ""
            await vdis.rename(client, vdi.id, new, checks_image=True)
            await vdis.note_similar_name(client, new)
    return answer(arguments, {"name": new, "old_name": old}, f"{old} is {new} now")


async def vdi_delete(arguments: Namespace) -> int:
    """Delete VDIs; one in use is refused. Nothing is deleted when one of them is not there."""
    keep_s = 0 if arguments.now else TRASH_KEEP_S
    deleted: list[dict[str, Any]] = []
    lines: list[str] = []
    async with open_client(arguments) as client:
        found = [await _to_delete(client, arguments, text) for text in arguments.name]
        for text, vdi in zip(arguments.name, found, strict=True):
            with report_done_on_error(lines):
                done = vdi and await vdis.delete(
                    client, vdi, keep_s=keep_s, with_snapshots=arguments.with_snapshots,
                    missing_ok=arguments.missing_ok,
                )  # fmt: skip
            if not done:
                lines.append(f"There is no {text}: nothing to do")
                continue
            names = {"snapshots": done.kept_snapshots, "deleted_snapshots": done.deleted_snapshots}
            deleted.append({"name": done.name, "id": done.id, **names, **in_use_fact(done)})
            lines += _deletion_lines(done, keep_s)
    return answer(arguments, {"deleted": deleted, "kept_s": keep_s}, *lines)


async def _to_delete(client: Client, arguments: Namespace, text: str) -> Ref | None:
    try:
        return (await addressing.find_vdi(client, arguments, text)).id
    except VdiNotFoundError:
        if arguments.with_snapshots:
            # Those of a VDI that is deleted already.
            with suppress(VdiNotFoundError):
                owner = await addressing.find_owner(client, arguments, text)
                if left := await snapshots.list_all(client, owner):
                    return left[0].vdi_id
        if arguments.missing_ok:
            return None
        raise


def in_use_fact(done: Deleted) -> dict[str, bool]:
    """Return the JSON key that says that `--now` has not freed an item."""
    return {"in_use": True} if done.in_use else {}


def _deletion_lines(done: Deleted, keep_s: float) -> list[str]:
    lines = [deletion(done.name, done.id, keep_s, in_use=done.in_use)]
    if kept := len(done.kept_snapshots):
        lines.append(
            f"  {kept} snapshot{'s' * (kept > 1)} of it stay{'s' * (kept == 1)}:"
            f" {command('sheepctl snapshot list', done.name)}"
        )
    if gone := len(done.deleted_snapshots):
        lines.append(f"  and {gone} snapshot{'s' * (gone > 1)} of it")
    return lines


def deletion(name: str, number: int, keep_s: float, *, in_use: bool = False) -> str:
    """Return the message for a deleted VDI or snapshot, with how to restore it."""
    if in_use:
        return f"Deleted {name}; it is in use, so it stays in the trash with the id {number}"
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
    async with open_client(arguments) as client:
        found = await addressing.find_any(client, arguments, arguments.name)
        change = vdis.set_attributes if isinstance(found, VdiInfo) else snapshots.set_attributes
        found = await change(client, found.id, changes)
    return answer(arguments, {"name": found.name, "attributes": found.attributes})


async def vdi_get(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        found = await addressing.find_any(client, arguments, arguments.name)
    attributes = found.attributes
    if arguments.key is None:
        return answer(arguments, attributes, *(f"{k}={v}" for k, v in sorted(attributes.items())))
    if arguments.key not in attributes:
        raise VdiNotFoundError(f"{printable(found.name)} has no {arguments.key!r}")
    return answer(arguments, attributes[arguments.key], attributes[arguments.key])


async def vdi_unlock(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        vdi = await addressing.find_vdi(client, arguments, arguments.name)
        how = {"force": arguments.force, "if_silent": arguments.if_silent}
        done = await vdis.unlock(client, vdi.id, holder=arguments.holder, **how)
    text = f"{vdi.name} is not locked: nothing to do"
    if done.taken_from:
        text = f"{vdi.name} was taken from {done.taken_from}; any mount can open it for writing now"
    elif done.held_by and arguments.if_silent:
        text = f"{vdi.name} stays with {done.held_by}, which may be alive"
    elif done.held_by:
        text = f"{vdi.name} is held by {done.held_by}, not by {arguments.holder}: nothing to do"
    return answer(arguments, asdict(done), text)


async def vdi_check(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        vdi = await addressing.find_vdi(client, arguments, arguments.name)
        name, report = vdi.name, await vdis.check(client, vdi.id, deep=arguments.deep)
        if not arguments.deep and (await client.session.cluster_map()).cold:
            say("of packed data only checksums and shard headers are checked; --deep reads it")
    lines = []
    for thing, answers in report.differences.items():
        lines.append(f"{thing} differs:")
        lines += [f"  node {node}: {found}" for node, found in answers.items()]
    for node, problem in report.unanswered.items():
        lines.append(f"node {node} did not answer: {problem}")
    lines += [f"pack {pack}: {'; '.join(problems)}" for pack, problems in report.shards.items()]
    if report.joining_groups:
        lines.append(f"{report.joining_groups} groups have members that resync: not compared")
    verdict = "all agree" if report.agree else "NOT PROVEN EQUAL"
    if report.lacking_copies:
        lines.append(
            f"{report.lacking_copies} objects have fewer than {vdi.copies} copies:"
            " see sheepctl cluster status"
        )
        verdict = "COPIES ARE MISSING"
    lines.append(f"{name}: {report.objects} objects, {report.replicas} copies compared: {verdict}")
    answer(arguments, {"name": name, "agree": report.agree, **asdict(report)}, *lines)
    return 0 if report.agree else 1


# -- VDIs from VDIs -------------------------------------------------------------------------


def _names_and_tag(arguments: Namespace) -> tuple[list[str], str]:
    """Return the VDIs to snapshot, and their tag, from `VDI@TAG` and `--tag` (UsageError)."""
    parts = [snapshot_name(text) if "@" in text else (text, "") for text in arguments.name]
    tags = {tag for _, tag in parts if tag}
    if arguments.tag:
        tags.add(tag_in(arguments.tag, full_name(parts[0][0])))
    if len(tags) > 1:
        given = printable(" and ".join(sorted(tags)))
        raise UsageError(f"snapshots that are taken together have one tag, not {given}")
    check_tag(tag := tags.pop() if tags else snapshots.default_tag())
    return [name for name, _ in parts], tag


async def _agent_socket(arguments: Namespace, disks: list[VdiInfo]) -> str | None:
    """Return the socket that --freeze names; without a value, that of the disks' guest."""
    given: str | Literal[True] | None = arguments.freeze
    if given is not True:
        return given
    from sheepfs.admin.hypervisor.guests import Hypervisor  # Late: completion lists disks.

    return await Hypervisor().socket_for(disks)


async def vdi_snapshot(arguments: Namespace) -> int:
    (names, tag), attributes = _names_and_tag(arguments), addressing.given_attributes(arguments)
    async with open_client(arguments) as opened, opened.connected() as client:
        disks = [await addressing.find_vdi(client, arguments, name) for name in names]
        freeze = await _agent_socket(arguments, disks)
        start = time.monotonic()
        made = await snapshots.create_group(
            client, [disk.id for disk in disks], tag, attributes=attributes,
            exist_ok=arguments.exist_ok, freeze=freeze,
        )  # fmt: skip
        took_s = time.monotonic() - start
        for one in made:
            await snapshots.note_similar_tag(client, one)
    each = [{"vdi": one.vdi_name, "tag": tag, "name": one.name, "id": one.id} for one in made]
    # A single snapshot keeps its original JSON format.
    facts = each[0] if len(made) == 1 else {"snapshots": each}
    lines = [
        f"{one.name} is {one.vdi_name} as of"
        f" {moment(one.created) if arguments.exist_ok else 'now'} ({1000 * took_s:.0f} ms)"
        for one in made
    ]
    return answer(arguments, {**facts, "seconds": took_s}, *lines)


async def vdi_clone(arguments: Namespace) -> int:
    new = addressing.new_name(arguments, arguments.new)
    attributes = addressing.given_attributes(arguments)
    check_vdi_name(new)
    chosen = getattr(arguments, "device_class", None)
    size = None if arguments.size is None else vdi_size(arguments.size)
    async with open_client(arguments) as opened, opened.connected() as client:
        source = await addressing.find_any(client, arguments, arguments.source)
        new = await addressing.name_for(client, arguments, source, arguments.new)
        start = time.monotonic()
        made = await snapshots.clone(
            client, source.id, new, size=size, mode=arguments.mode, attributes=attributes,
            exist_ok=arguments.exist_ok, device_class=chosen,
        )  # fmt: skip
        took_s = time.monotonic() - start
        if chosen is None:
            await disk_classes.note_other_default(client, made)
        await vdis.note_similar_name(client, new)
        from sheepfs.admin.cold.policies import note_clone  # Late: completion lists disks.

        origin = source.id if isinstance(source, VdiInfo) else source.vdi_id
        await note_clone(client, origin, made)
    facts = {"name": new, "id": made.id, "source": source.name, "seconds": took_s}
    return answer(arguments, facts, f"{new} is a clone of {source.name} ({1000 * took_s:.0f} ms)")


async def vdi_rollback(arguments: Namespace) -> int:
    keep_s = 0 if getattr(arguments, "now", False) else TRASH_KEEP_S
    if arguments.tag is None:
        addressing.check_snapshots(arguments, [arguments.name])
    async with open_client(arguments) as client:
        if arguments.tag is None:
            to = await addressing.find_snapshot(client, arguments, arguments.name)
        else:
            vdi = await addressing.find_vdi(client, arguments, arguments.name)
            to = await snapshots.resolve_of(client, vdi.name, arguments.tag)
        if to.vdi_deleted:
            raise VdiNotFoundError(f"{to.vdi_name} is deleted: restore it, or clone {to.name}")
        done = await snapshots.rollback_with_undo(client, to.vdi_id, to.id, keep_s)
    facts = {"name": to.vdi_name, "tag": to.tag, "size": done.vdi.size, "trash_id": done.trash_id}
    undo = f": sheepctl trash restore {done.trash_id} undoes this" if done.trash_id else ""
    return answer(arguments, facts, f"{to.vdi_name} is as {to.name} again{undo}")


async def vdi_flatten(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        found = await addressing.find_vdi(client, arguments, arguments.name)
        vdi = await vdis.flatten(client, found.id)
    return answer(arguments, {"name": vdi.name}, f"{vdi.name} depends on no other disk now")


async def vdi_copies(arguments: Namespace) -> int:
    copies = arguments.copies
    check_copies(copies)
    async with open_client(arguments) as client:
        vdi = await addressing.find_vdi(client, arguments, arguments.name)
        await vdis.set_copies(client, vdi.id, copies)
    facts = {"name": vdi.name, "copies": copies}
    return answer(arguments, facts, f"{vdi.name} has {copies} copies now")


async def vdi_cancel_move(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        before = await addressing.find_vdi(client, arguments, arguments.name)
        vdi = await vdis.cancel_move(client, before.id)
    had_move = before.record.has_move
    facts = {
        "name": vdi.name,
        "cancelled": had_move,
        "copies": vdi.copies,
        "device_class": vdi.device_class,
    }
    state = "is no longer moving" if had_move else "has no move to cancel"
    return answer(arguments, facts, f"{vdi.name} {state}, and has {describe_pool(vdi.record.pool)}")


def _say_class(facts: dict[str, Any]) -> str:
    former = class_of_pool(pool_of_layer(facts["map"])) or ANY
    is_changing = facts["is_moving"] and former != facts["device_class"]
    return f"{'moving to ' * is_changing}{facts['device_class']}"


async def vdi_class(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        vdi = await addressing.find_vdi(client, arguments, arguments.name)
        if arguments.device_class is not None:
            vdi = await vdis.set_class(client, vdi.id, arguments.device_class)
    facts = {"name": vdi.name, "device_class": vdi.device_class, "is_moving": vdi.is_moving}
    if vdi.is_moving:
        return answer(arguments, facts, disk_classes.say_move(vdi.name, vdi.record))
    return answer(arguments, facts, f"{vdi.name} has the class {vdi.device_class}")


async def vdi_default_class(arguments: Namespace) -> int:
    folder = arguments.folder.strip("/")
    async with open_client(arguments) as client:
        if arguments.device_class is None:
            found = await disk_classes.get_default_class(client, folder)
        else:
            found = await disk_classes.set_default_class(client, folder, arguments.device_class)
    facts = {"folder": folder, "device_class": found}
    return answer(arguments, facts, f"New disks in {folder}/ get the class {found}")
