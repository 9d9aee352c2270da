"""Take, find, protect and delete snapshots; clone and roll back.

A snapshot is addressed by its exact name (`vm1@daily.raw`, `vm1.raw@daily`) or by its id. Every
operation raises SnapshotNotFoundError when its snapshot is not there; see also vdis.py.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from sheepfs.admin.base import audit
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import find_snapshot, snapshot_name, tag_in
from sheepfs.admin.base.records import Deleted, RolledBack, SnapshotInfo, VdiInfo
from sheepfs.admin.base.text import note_lookalike
from sheepfs.admin.disks import image_disks, steps, vdis
from sheepfs.admin.disks.ancestry import Branch, forest, of_vdi, with_snapshots
from sheepfs.admin.disks.exist_ok import check_same, make_or_find
from sheepfs.admin.disks.vdis import Ref
from sheepfs.admin.nodes import disk_classes
from sheepfs.cluster.birth import AS_USUAL, Birth
from sheepfs.core.ebs_ids import SNAPSHOT, is_id
from sheepfs.core.errors import (
    ConflictError,
    SheepError,
    SnapshotNotFoundError,
    UsageError,
    VdiNotFoundError,
)
from sheepfs.core.names import check_tag, check_vdi_name, check_vdi_size, snapshot_file
from sheepfs.core.pools import copies_in
from sheepfs.core.quoting import command
from sheepfs.core.snapshot_lock import UNLOCKED, SnapshotLock
from sheepfs.metadata import audit_events
from sheepfs.metadata.relatives import roots_for_report
from sheepfs.metadata.snapshot_records import Snapshot
from sheepfs.metadata.trash_records import TRASH_KEEP_S
from sheepfs.runtime.feedback import note
from sheepfs.runtime.tasks import gather
from sheepfs.runtime.units import MAX_DURATION_S

if TYPE_CHECKING:
    from sheepfs.admin.hypervisor.guest_agent import Frozen
    from sheepfs.cluster.group_snapshots import Wanted

_LATE_S = 3600
"""A short protection may end before its request arrives. An earlier end is a mistaken duration."""


async def get(client: Client, snapshot: Ref) -> SnapshotInfo:
    """Return a snapshot."""
    vdis.check_ref(snapshot)
    if isinstance(snapshot, str):
        return await _described(client, await client.catalog.snapshots.get(*_parts(snapshot)))
    if found := await client.catalog.snapshots.find(snapshot):
        return await _described(client, found)
    raise SnapshotNotFoundError(f"there is no snapshot with id {snapshot}")


def _parts(text: str) -> tuple[str, str]:
    name, tag = snapshot_name(text)
    check_vdi_name(name)
    check_tag(tag)
    return name, tag


async def resolve(client: Client, text: str) -> SnapshotInfo:
    """Return a snapshot by a name as people type it: `vm1@daily` or `snap-0…`."""
    return await _described(client, await find_snapshot(client.catalog, text))


async def resolve_either(client: Client, text: str) -> VdiInfo | SnapshotInfo:
    """Return a disk or a snapshot by a name as people type it; a disk's name beats an id."""
    if "@" not in text:
        try:
            return await vdis.resolve(client, text)
        except VdiNotFoundError:
            if not is_id(text, SNAPSHOT):
                raise
    return await resolve(client, text)


async def resolve_of(client: Client, vdi_name: str, text: str) -> SnapshotInfo:
    """Return a snapshot of a given disk by its tag, or by any of its names."""
    tag = tag_in(text, vdi_name).removesuffix(".raw")
    try:
        return await _described(client, await client.catalog.snapshots.get(vdi_name, tag))
    except SnapshotNotFoundError:
        if is_id(text, SNAPSHOT) and (found := await resolve(client, text)).vdi_name == vdi_name:
            return found
        raise


async def _described(client: Client, found: Snapshot) -> SnapshotInfo:
    try:
        await vdis.get_record(client, found.record.vdi)
    except VdiNotFoundError:
        return SnapshotInfo.of(found, vdi_deleted=True)
    return SnapshotInfo.of(found)


async def parent_name(client: Client, snapshot: SnapshotInfo) -> str:
    """Return the name of the snapshot that another was made after; empty if there is none."""
    records, parent = client.catalog.snapshots, snapshot.record.parent
    await records.of(snapshot.vdi_id)  # Mostly it is among these, which spares the search.
    found = await records.find(parent) if parent else None
    return found.file if found else ""


async def get_either(client: Client, item: Ref) -> VdiInfo | SnapshotInfo:
    """Return a disk or a snapshot; their ids come from one counter (VdiNotFoundError)."""
    if isinstance(item, str):
        return await (get(client, item) if "@" in item else vdis.get(client, item))
    try:
        return await vdis.get(client, item)
    except VdiNotFoundError:
        with suppress(SnapshotNotFoundError):
            return await get(client, item)
        raise


async def list_all(
    client: Client,
    vdi: Ref | None = None,
    attributes: Mapping[str, str | None] | None = None,
    *,
    space: bool = False,
) -> list[SnapshotInfo]:
    """Return all snapshots, or those of one disk, which may be deleted; by name.

    Args:
        attributes: see `vdis.list_all`.
        space: measure `exclusive`. It stays None where the storage daemons cannot tell.
    """
    vdis.check_texts(attributes or {})
    catalog = client.catalog
    if vdi is None:
        found = await catalog.snapshots.all()
        living = {record.id for _, record, _ in await catalog.vdis.all()}
        listed = [SnapshotInfo.of(each, each.record.vdi not in living) for each in found]
    else:
        found = await catalog.snapshots.of(await _id_of(client, vdi))
        is_deleted = bool(found) and (await _described(client, found[0])).vdi_deleted
        listed = [SnapshotInfo.of(each, is_deleted) for each in found]
    listed = [each for each in listed if vdis.has_attributes(each.attributes, attributes)]
    return await _measured(client, listed) if space and listed else listed


async def _measured(client: Client, listed: list[SnapshotInfo]) -> list[SnapshotInfo]:
    # Imported late: shell completion lists snapshots, so this module must load fast.
    from sheepfs.cluster.space_used import spaces_of

    families: dict[int, list[SnapshotInfo]] = defaultdict(list)
    for each in listed:
        families[each.record.family].append(each)
    exclusive: dict[int, int] = {}
    is_one_disk = len({each.vdi_id for each in listed}) == 1
    async with client.connect() as cluster:
        for family, members in families.items():
            try:
                if is_one_disk:
                    roots = await roots_for_report(cluster.catalog, family, members[0].vdi_id)
                else:
                    roots = await cluster.catalog.roots.of(family)
                found = await spaces_of(cluster.router, roots, [m.record.map for m in members])
            except SheepError as error:
                note(f"the snapshots of {members[0].vdi_name} cannot be measured: {error}")
            else:
                exclusive |= {layer: space.exclusive for layer, space in found.items()}
    return [replace(each, exclusive=exclusive.get(each.record.map)) for each in listed]


async def _id_of(client: Client, vdi: Ref) -> int:
    vdis.check_ref(vdi)
    number = vdi if isinstance(vdi, int) else await client.catalog.names.id_of(vdi)
    if number is None:
        raise VdiNotFoundError(f"there is no disk {vdi!r}, and no snapshot of one")
    return number


async def tree(client: Client, vdi: Ref | None = None) -> list[Branch]:
    """Return which snapshot, disk or clone was made from which."""
    trees = forest(await client.catalog.vdis.all(), await client.catalog.snapshots.all())
    return with_snapshots(trees) if vdi is None else of_vdi(trees, await _id_of(client, vdi))


def default_tag() -> str:
    """Return the tag of a snapshot that was given none: the local date and time."""
    return time.strftime("%Y-%m-%d-%H%M%S")


async def create(
    client: Client,
    vdi: Ref,
    tag: str | None = None,
    *,
    attributes: Mapping[str, str] | None = None,
    exist_ok: bool = False,
    birth: Birth = AS_USUAL,
) -> SnapshotInfo:
    """Take a snapshot of a disk, also of one that is being written to; see `create_group`.

    Args:
        birth: see `vdis.create`.
    """
    from sheepfs.cluster.group_snapshots import Wanted

    tag = default_tag() if tag is None else tag
    wanted = Wanted(tag, vdis.born_with(birth, None, attributes))
    return (await take(client, {vdi: wanted}, exist_ok=exist_ok))[0]


async def create_group(
    client: Client,
    group: Sequence[Ref],
    tag: str | None = None,
    *,
    attributes: Mapping[str, str] | None = None,
    exist_ok: bool = False,
    freeze: str | None = None,
) -> list[SnapshotInfo]:
    """Take a snapshot of each of several disks as of one instant, or of none.

    Args:
        attributes: instead of those of the disk.
        exist_ok: return the snapshots if all disks have one with that tag and these attributes.
        freeze: the socket of a QEMU guest agent, which freezes the guest's file systems meanwhile.

    Raises:
        SnapshotExistsError: the tag is taken; ConflictError if despite `exist_ok`.
        UsageError: a bad tag, or the disks are in use on different hosts.
    """
    from sheepfs.cluster.group_snapshots import Wanted

    if isinstance(group, str | bytes):
        raise UsageError("give a list of disks, not one name")
    tag = default_tag() if tag is None else tag
    wanted = Wanted(tag, vdis.born_with(AS_USUAL, None, attributes))
    return await take(client, dict.fromkeys(group, wanted), exist_ok=exist_ok, freeze=freeze)


async def take(
    client: Client,
    group: Mapping[Ref, Wanted],
    *,
    exist_ok: bool = False,
    freeze: str | None = None,
) -> list[SnapshotInfo]:
    """Do `create_group` with a tag, an id and unchecked attributes for each disk."""
    if not group:
        raise UsageError("give at least one disk")
    for one in group.values():
        vdis.check_text(tag=one.tag)
        check_tag(one.tag)
    # Concurrent reads share their calls to etcd.
    records = await gather(lambda vdi: vdis.get_record(client, vdi), list(group))
    wanted = {record.id: group[vdi] for vdi, (_, record) in records}

    async def existing() -> list[SnapshotInfo]:
        answers = await gather(lambda vdi: _with_tag(client, vdi, wanted[vdi].tag), list(wanted))
        found = [snapshot for _, snapshot in answers if snapshot]
        if not found:
            raise SnapshotNotFoundError("the snapshot was deleted just when it was made")
        return found

    async def find() -> list[SnapshotInfo]:
        found = await existing()
        if len(found) < len(wanted):
            raise ConflictError(f"{found[0].name!r} exists, but not all of these disks have one")
        for each in found:
            check_same(each, wanted[each.vdi_id].birth.attributes, origin=None)
        return found

    async def make() -> list[SnapshotInfo]:
        await _capture(client, wanted, freeze)
        return await existing()

    return await make_or_find(make, find, exist_ok)


async def _with_tag(client: Client, vdi: int, tag: str) -> SnapshotInfo | None:
    """Return one snapshot of a disk, if it exists, without listing the others."""
    if name := await client.catalog.names.name_of(vdi):
        with suppress(SnapshotNotFoundError):
            return SnapshotInfo.of(await client.catalog.snapshots.get(name.shown, tag, vdi))
    return None


async def _capture(client: Client, group: Mapping[int, Wanted], freeze: str | None) -> None:
    freezing: AbstractAsyncContextManager[Frozen | None] = nullcontext()
    if freeze:
        from sheepfs.admin.hypervisor.guest_agent import frozen

        freezing = frozen(freeze)
    async with client.connect() as cluster, freezing as guest:
        if len(group) == 1:
            ((vdi, one),) = group.items()
            await cluster.snapshot(vdi, one.tag, one.birth)
        else:
            await cluster.snapshot_group(group)
    if guest is not None and guest.thawed_early:
        note("the guest thawed too early: the snapshot is like a disk after a power failure")


async def note_similar_tag(client: Client, snapshot: SnapshotInfo) -> None:
    """Warn the user if a new tag is easily taken for another one of that disk."""
    others = await client.catalog.snapshots.of(snapshot.vdi_id)
    note_lookalike(snapshot.tag, (other.tag for other in others))


async def clone(
    client: Client,
    source: Ref,
    name: str,
    *,
    size: int | None = None,
    mode: int | None = None,
    attributes: Mapping[str, str] | None = None,
    exist_ok: bool = False,
    device_class: str | None = None,
    birth: Birth = AS_USUAL,
    checks_image: bool = True,
) -> VdiInfo:
    """Clone a disk or a snapshot. One transaction makes it, with size, mode and attributes.

    Args:
        size: at least that of the source; None: that of the source.
        mode: None: that of the source, writable for its owner; 0600 if that is a template (0444).
        attributes: instead of those of the source.
        exist_ok: return a disk of that name that is a clone of this source, and as requested.
        device_class: None: that of the source. For another, `vdis.set_class` copies all data.
        birth: see `vdis.create`.
        checks_image: False for a temporary clone, which no VM opens.

    Raises:
        VdiExistsError: the name is taken; ConflictError if despite `exist_ok`.
        UsageError: a bad argument, or the clone of a qcow2 or another image would not work.
    """
    vdis.check_text(name=name)
    check_vdi_name(name)
    vdis.check_whole(size=size)
    check_vdi_size(size or 0)
    birth = vdis.born_with(birth, mode, attributes)
    origin = await get_either(client, source)
    chosen = None if device_class is None else disk_classes.parse_class(device_class)

    async def make() -> VdiInfo:
        if checks_image:
            await image_disks.check_clone(client, origin, name, size)
        if size is not None and size < origin.size:
            raise UsageError(f"a clone of {origin.name} has at least its {origin.size} bytes")
        if chosen is not None:
            await disk_classes.prepare_move(client, origin.record, chosen)
        larger = size if size is not None and size > origin.size else 0
        async with client.connect() as cluster:
            cluster.names_changed()  # The source may be too new for its cached listing.
            cluster.catalog.snapshots.remember(origin.record)
            wanted = birth._replace(size=larger, origin=origin.id)
            made = await steps.clone(cluster, origin.id, name, wanted)
        return await vdis.get(client, made.id)

    async def find() -> VdiInfo:
        found = await vdis.get(client, name)
        check_same(found, attributes, origin.id, size=size, mode=mode)
        return found

    result = await make_or_find(make, find, exist_ok)
    return await vdis.set_class(client, result.id, device_class) if device_class else result


async def rollback(
    client: Client, vdi: Ref, snapshot: Ref, *, keep_s: float = TRASH_KEEP_S
) -> VdiInfo:
    """Roll a disk back to one of its snapshots, given by its tag, name or id.

    Args:
        keep_s: how long `trash.restore` can undo it; 0: not at all.

    Raises:
        HeldElsewhereError: the disk is in use.
    """
    return (await rollback_with_undo(client, vdi, snapshot, keep_s)).vdi


async def rollback_with_undo(client: Client, vdi: Ref, snapshot: Ref, keep_s: float) -> RolledBack:
    """Do `rollback`, and also return which item of the trash undoes it."""
    vdis.check_ref(snapshot)
    found = await vdis.get(client, vdi)
    if isinstance(snapshot, str):
        snapshot = tag_in(snapshot, found.name)
    for each in await client.catalog.snapshots.of(found.id):
        if snapshot in (each.tag, each.record.id):
            async with client.connect() as cluster:
                kept = await cluster.rollback(found.id, each.record, keep_s=keep_s)
            to = each.file if kept else f"{each.file} for good"
            change = audit_events.rolled_back(found.name, found.id, to)
            await audit.record(client, change)
            after = await vdis.get(client, found.id)
            _note_fewer_copies(found, after)
            await image_disks.note_partial_rollback(client, after)
            return RolledBack(after, kept or None)
    if isinstance(snapshot, str):
        raise SnapshotNotFoundError(f"there is no snapshot {snapshot_file(found.name, snapshot)!r}")
    raise SnapshotNotFoundError(f"{found.name} has no snapshot with id {snapshot}")


def _note_fewer_copies(before: VdiInfo, after: VdiInfo) -> None:
    had, has = copies_in(before.record.target_pool), copies_in(after.record.target_pool)
    if has < had:
        change = command("sheepctl vdi copies", after.name, had)
        note(f"{after.name} now has the snapshot's number of copies, {has}. For {had}: {change}")


async def delete(
    client: Client, snapshot: Ref, *, keep_s: float = TRASH_KEEP_S, missing_ok: bool = False
) -> Deleted | None:
    """Put a snapshot into the trash; see `vdis.delete`. Raises SnapshotProtectedError."""
    try:
        found = await get(client, snapshot)
        await client.catalog.snapshots.delete(found.vdi_name, found.tag, keep_s, item=found.id)
    except SnapshotNotFoundError:
        if not missing_ok:
            raise
        # Only if it is gone: it may have been renamed since it was found.
        with suppress(SnapshotNotFoundError):
            return await delete(client, snapshot, keep_s=keep_s)
        return None
    client.on_change()
    in_use = await steps.stays_in_trash(client.catalog, found.id, keep_s)
    change = audit_events.deleted(found.name, found.id, for_good=keep_s <= 0 and not in_use)
    await audit.record(client, change)
    return Deleted(found.name, found.id, in_use=in_use)


async def rename(client: Client, snapshot: Ref, tag: str) -> SnapshotInfo:
    """Give a snapshot another tag. Raises SnapshotExistsError."""
    vdis.check_text(tag=tag)
    check_tag(tag)
    found = await get(client, snapshot)
    await client.catalog.snapshots.rename(found.vdi_name, found.tag, tag)
    client.on_change()
    return await get(client, snapshot_file(found.vdi_name, tag))


async def set_attributes(
    client: Client, snapshot: Ref, changes: Mapping[str, str | None]
) -> SnapshotInfo:
    """Set user attributes, all or none of them; None removes one. Raises UsageError."""
    vdis.check_texts(changes)
    found = await get(client, snapshot)
    await client.catalog.set_attributes(found.name, changes)
    client.on_change()
    return await get(client, found.name)


async def protect(
    client: Client, snapshot: Ref, *, until: float | None = None, final: bool = False
) -> SnapshotInfo:
    """Protect a snapshot from deletion, until `unprotect` or until a time.

    Args:
        final: the protection can only be extended; needs `until`.

    Raises:
        SnapshotProtectedError: a final protection ends later.
    """
    if final and until is None:
        raise UsageError("a final protection needs an end date")
    found, now = await get(client, snapshot), time.time()
    if until is not None and not now - _LATE_S < until <= now + MAX_DURATION_S:
        raise UsageError(
            f"until={until!r}: give seconds since 1970, neither past nor too far ahead"
        )
    if until is None:
        await client.catalog.snapshots.protect(found.vdi_name, found.tag, True)
    else:
        lock = SnapshotLock(now, float(until), now if final else 0.0)
        await client.catalog.snapshots.lock(found.vdi_name, found.tag, lock)
    return await get(client, found.name)


async def unprotect(client: Client, snapshot: Ref) -> SnapshotInfo:
    """End a snapshot's protection. Raises SnapshotProtectedError: it is final."""
    found = await get(client, snapshot)
    if found.record.lock != UNLOCKED:
        await client.catalog.snapshots.lock(found.vdi_name, found.tag, UNLOCKED)
    await client.catalog.snapshots.protect(found.vdi_name, found.tag, False)
    return await get(client, found.name)
