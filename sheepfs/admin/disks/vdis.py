"""Find, create, change and delete disks.

A disk is addressed by its exact name or by its id. Every operation raises UnreachableError when
etcd does not answer, and VdiNotFoundError when its disk is not there.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, TypeAlias

import trio

from sheepfs.admin.base import audit
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import find_vdi, vdi_only
from sheepfs.admin.base.records import (
    Deleted,
    SpaceUsed,
    Unlocked,
    VdiCold,
    VdiColdPolicy,
    VdiDetails,
    VdiInfo,
)
from sheepfs.admin.base.text import excerpt, note_lookalike, printable
from sheepfs.admin.disks import image_disks
from sheepfs.admin.disks import steps as disks
from sheepfs.admin.disks.exist_ok import check_same, make_or_find
from sheepfs.admin.nodes import disk_classes
from sheepfs.admin.nodes.moves import cancel_command, describe_move
from sheepfs.cluster.birth import AS_USUAL, Birth
from sheepfs.cluster.holder_requests import OnProgress, RefusedByHolderError, delete_vdi
from sheepfs.core.errors import (
    ErrorCode,
    NoSpaceError,
    SheepError,
    SnapshotNotFoundError,
    StillHeldError,
    UsageError,
    VdiNotFoundError,
)
from sheepfs.core.geometry import OBJECT_SIZE, pool_of_layer
from sheepfs.core.image_header import ImageHeader
from sheepfs.core.names import DELETED, check_copies, check_vdi_name, check_vdi_size
from sheepfs.core.pools import changed_pool, copies_in, make_pool
from sheepfs.core.records import LockRecord, VdiRecord
from sheepfs.metadata import audit_events
from sheepfs.metadata.activity import with_activity
from sheepfs.metadata.catalog import with_texts
from sheepfs.metadata.relatives import roots_for_report
from sheepfs.metadata.snapshot_records import check_clocks, check_deletable
from sheepfs.metadata.store import NO_ANSWER
from sheepfs.metadata.trash_records import TRASH_KEEP_S
from sheepfs.runtime.feedback import note, steps

if TYPE_CHECKING:
    from sheepfs.admin.disks.replica_check import Report
    from sheepfs.cluster.cluster import Cluster

Ref: TypeAlias = str | int
"""An exact name, or an id."""
_LAST_LOOK_S = 2.0
_HEADER_S = 5.0


async def get(client: Client, vdi: Ref) -> VdiInfo:
    """Return a disk."""
    return await _with_holder(client, *await get_record(client, vdi))


async def get_record(client: Client, vdi: Ref) -> tuple[str, VdiRecord]:
    """Return a disk's name and stored record, for half of the requests that `get` takes."""
    check_ref(vdi)
    if isinstance(vdi, str):
        check_vdi_name(vdi_only(vdi))
    name, record, _ = await client.catalog.vdis.find(vdi)
    if name.startswith(DELETED):
        raise VdiNotFoundError(f"disk {record.id} is deleted, and in the trash")
    return name, record


def check_ref(ref: Ref) -> None:
    """Refuse what is neither a name nor an id: `missing_ok` would take it for gone (UsageError)."""
    if not isinstance(ref, str) and type(ref) is not int:
        raise UsageError(f"give a name or an id, not a {type(ref).__name__}")


def check_text(**texts: str) -> None:
    """Refuse a name that is no string, such as a Path (UsageError)."""
    for name, text in texts.items():
        if not isinstance(text, str):
            raise UsageError(f"{name}: give a string, not a {type(text).__name__}")


def check_whole(**numbers: int | None) -> None:
    """Refuse a float such as `1e9`: stored, it would make its record unreadable (UsageError)."""
    for name, number in numbers.items():
        if number is not None and type(number) is not int:
            raise UsageError(f"{name} {excerpt(number)}: give a whole number")


def check_texts(attributes: Mapping[str, str | None]) -> None:
    """Refuse attributes that are not text (UsageError)."""
    if not isinstance(attributes, Mapping):
        raise UsageError(f"attributes: give a dict, not a {type(attributes).__name__}")
    for key, text in attributes.items():
        if not (isinstance(key, str) and isinstance(text, str | None)):
            raise UsageError(f"attribute {excerpt(key)}: names and values are strings")


async def resolve(client: Client, text: str) -> VdiInfo:
    """Return a disk by a name as people type it: `vm1`, `vm1.raw` or `vol-0…`."""
    return await _with_holder(client, *await find_vdi(client.catalog, text))


async def _with_holder(client: Client, name: str, record: VdiRecord) -> VdiInfo:
    catalog = client.catalog
    locks = await catalog.store.get(catalog.keys.lock(record.id))
    lock = locks and catalog.records.parsed(locks, lambda kv: LockRecord.decode(kv.value))
    record = with_activity(record, await catalog.activity.about([record]))
    return VdiInfo.of(name, record, lock.owner if lock else "")


async def list_all(
    client: Client, folder: str = "", attributes: Mapping[str, str | None] | None = None
) -> list[VdiInfo]:
    """Return the disks in a folder and below it, by name.

    Args:
        attributes: only disks that have all of these; None stands for any value.

    Raises:
        VdiNotFoundError: there is no such folder.
    """
    check_text(folder=folder)
    check_texts(attributes or {})
    catalog, folder = client.catalog, folder.strip("/")
    prefix = f"{folder}/" if folder else ""
    holders = {vdi: lock.owner for vdi, lock in (await catalog.vdis.locks()).items()}
    found = [
        VdiInfo.of(name, record, holders.get(record.id, ""))
        for name, record in await disks.current_vdis(catalog)
        if name.startswith(prefix)
    ]
    if folder and not found and await catalog.entries.get(folder) is None:
        raise VdiNotFoundError(f"there is no folder {printable(folder)!r}")
    return [vdi for vdi in found if has_attributes(vdi.attributes, attributes)]


def has_attributes(found: Mapping[str, str], wanted: Mapping[str, str | None] | None) -> bool:
    """Return whether all wanted attributes are there; None stands for any value."""
    return all(key in found and text in (None, found[key]) for key, text in (wanted or {}).items())


async def details(client: Client, vdi: Ref) -> VdiDetails:
    """Return a disk with its snapshots, its users and the space that it takes."""
    found, catalog = await get(client, vdi), client.catalog
    space, cold = await _space_and_cold(client, found.record)
    return VdiDetails(
        found,
        tuple(snapshot.tag for snapshot in await catalog.snapshots.of(found.id)),
        tuple(await catalog.claims.openers(found.id)),
        await catalog.claims.holder(found.record),
        space,
        cold,
        await _image_header(client, found) if space else None,
    )


async def _image_header(client: Client, vdi: VdiInfo) -> ImageHeader | None:
    """Return None also if the storage daemons do not answer: the other details need only etcd."""
    with trio.move_on_after(_HEADER_S), suppress(SheepError):
        image = await image_disks.inspect(client, vdi)
        return image.header if image else None
    return None


async def _space_and_cold(
    client: Client, record: VdiRecord
) -> tuple[SpaceUsed | None, VdiCold | None]:
    if not (await client.session.cluster_map()).cold:
        return await _space(client, record), None
    from sheepfs.admin.cold import policies
    from sheepfs.admin.cold import space as cold_space

    policy = await policies.get_policy(client, record.id)
    try:
        async with client.connected() as connected:
            space = await _space(connected, record)
            cold, packed = await cold_space.measure(connected, record)
    except SheepError:
        return None, VdiCold(policy, None)
    if space is not None:
        # Checksums miss what was written again with the same bytes; packs of its own show it.
        exclusive = min(space.allocated, max(space.exclusive, packed))
        space = SpaceUsed(space.allocated, exclusive, space.allocated - exclusive)
    return space, VdiCold(policy, cold)


async def _space(client: Client, record: VdiRecord) -> SpaceUsed | None:
    # Imported late: shell completion lists disks, so this module must load fast.
    from sheepfs.cluster.space_used import space_of

    try:
        async with client.connect() as cluster:
            roots = await roots_for_report(cluster.catalog, record.family, record.id)
            space = await space_of(cluster.router, roots, record.map)
    except SheepError:
        return None
    return None if space is None else SpaceUsed(space.allocated, space.exclusive, space.shared)


async def create(
    client: Client,
    name: str,
    size: int,
    *,
    copies: int | None = None,
    mode: int | None = None,
    attributes: Mapping[str, str] | None = None,
    exist_ok: bool = False,
    cold: str | None = None,
    device_class: str | None = None,
    birth: Birth = AS_USUAL,
) -> VdiInfo:
    """Create an empty disk, with its mode and attributes, in one transaction.

    Missing folders are made first.

    Args:
        copies: None: the cluster's default.
        mode: None: 0600.
        exist_ok: return a disk of that name that is as requested.
        cold: as the pool of `set_cold`.
        device_class: `ssd`, `hdd` or `any`; None: the default of its folder.
        birth: for a service: a reserved id, and attributes that may be internal.

    Raises:
        VdiExistsError: the name is taken; ConflictError if despite `exist_ok`.
        UsageError: a bad argument, or etcd was restored from older data.
    """
    check_text(name=name)
    check_vdi_name(name)
    check_whole(size=size, copies=copies)
    check_vdi_size(size)
    copies = await _copies_or_default(client, copies)
    # Only a warning: a program may go on to fill the disk with an image's bytes.
    if birth == AS_USUAL and (why := await image_disks.why_not_empty(client, name, size)):
        note(f"warning: {why}")
    birth = born_with(birth, mode, attributes)
    policy, chosen = None, await disk_classes.class_for(client, name, device_class)
    if cold is not None:
        from sheepfs.admin.cold import policies

        policy = await policies.first_policy(client, cold, copies)

    async def make() -> VdiInfo:
        await disk_classes.prepare(client, make_pool(copies, chosen), size)
        record = await disks.create_vdi(
            client.session, name, size, copies, birth, checks_etcd=client.checks_etcd, cold=policy,
            device_class=chosen,
        )  # fmt: skip
        client.on_change()
        return VdiInfo.of(name, record)

    async def find() -> VdiInfo:
        found = await get(client, name)
        wanted = {"size": size, "copies": copies, "mode": mode}
        check_same(found, attributes, origin=0, device_class=device_class, **wanted)
        if cold is not None:
            await policies.check_same(client, found, cold)
        return found

    return await make_or_find(make, find, exist_ok)


async def _copies_or_default(client: Client, copies: int | None) -> int:
    if copies is None:
        copies = await client.session.catalog.vdis.default_copies()
    check_copies(copies)
    return copies


def born_with(birth: Birth, mode: int | None, attributes: Mapping[str, str] | None) -> Birth:
    """Check a user's mode and attributes, and add them to `birth` (UsageError)."""
    check_whole(mode=mode)
    check_texts({} if attributes is None else attributes)
    if mode is not None:
        if not 0 <= mode <= 0o777:
            raise UsageError(f"mode {mode:#o}: use 0 to 0o777")
        birth = birth._replace(mode=mode)
    if attributes is not None:
        birth = birth._replace(attributes=with_texts(birth.attributes or {}, attributes))
    return birth


async def note_missing_nodes(client: Client, vdi: VdiInfo) -> None:
    """Tell the user if the cluster is too small for a disk's copies."""
    nodes = len((await client.session.cluster_map()).nodes)
    if nodes < vdi.copies:
        note(
            f"the cluster has {nodes} nodes; {vdi.name} will have fewer than {vdi.copies} copies"
            " until there are more"
        )


async def note_similar_name(client: Client, name: str) -> None:
    """Warn the user if a new name is easily taken for that of another disk."""
    note_lookalike(name, (other for other, _, _ in await client.catalog.vdis.all()))


async def resize(
    client: Client,
    vdi: Ref,
    size: int,
    *,
    shrink: bool = False,
    otherwise: str = "pass shrink=True if you mean that",
    is_relative: bool = False,
) -> VdiInfo:
    """Grow a disk, also one in use; with `shrink`, cut off what lies beyond `size`.

    Args:
        otherwise: ends the message that refuses a smaller size (UsageError).
        is_relative: the user gave a change such as `+10G`, from which `size` was computed.

    Raises:
        UsageError: it holds a qcow2 or another image; the message has the command for that.
    """
    check_whole(size=size)
    check_vdi_size(size)
    found = await get(client, vdi)
    await image_disks.check_resize(client, found, size, shrink=shrink, is_relative=is_relative)
    if not shrink:
        disks.check_grows(found.name, found.record, size, otherwise)
    async with client.connect() as cluster:
        # Another program may have grown it further meanwhile.
        await (cluster.resize if shrink else cluster.grow)(found.id, size)
    await audit.record_resize(client, found.name, found.id, found.size, size)
    return await get(client, found.id)


async def grow(client: Client, vdi: int, size: int) -> VdiInfo:
    """Make a disk at least `size` bytes large.

    Unlike `resize`, it accepts a disk that is larger: another request may have overtaken it.
    """
    found = await get(client, vdi)
    await image_disks.check_resize(client, found, size, shrink=False, is_relative=False)
    async with client.connect() as cluster:
        await cluster.grow(vdi, size)
    await audit.record_resize(client, found.name, vdi, found.size, max(size, found.size))
    return await get(client, vdi)


async def limit(
    client: Client, vdi: Ref, *, iops: int | None = None, bandwidth: int | None = None
) -> VdiInfo:
    """Limit a disk's requests and bytes per second. 0: unlimited. None: unchanged."""
    check_whole(iops=iops, bandwidth=bandwidth)
    if iops:
        disks.read_iops(str(iops))
    if bandwidth:
        disks.read_bandwidth(f"{bandwidth} B/s")
    found = await get(client, vdi)
    if iops is None and bandwidth is None:
        return found
    async with client.connect() as cluster:
        await cluster.limit(found.id, iops, bandwidth)
    return await get(client, found.id)


async def rename(client: Client, vdi: Ref, new: str, *, checks_image: bool = False) -> VdiInfo:
    """Rename a disk, also one in use; missing folders are made. Raises VdiExistsError.

    Args:
        checks_image: refuse a name that would break a qcow2 or another image (UsageError).
    """
    check_text(name=new)
    found = await get(client, vdi)
    if checks_image:
        check_vdi_name(new)
        await image_disks.check_rename(client, found, new)
    await disks.rename_vdi(client.catalog, found.name, new, found.id)
    client.on_change()
    return await get(client, found.id)


async def rename_folder(client: Client, old: str, new: str) -> None:
    """Rename a folder with its contents; missing folders are made. Raises VdiExistsError."""
    check_vdi_name(new)
    with suppress(VdiNotFoundError):  # The rename itself says that better.
        await image_disks.check_folder_rename(client, await list_all(client, old), old, new)
    await client.catalog.entries.make_way(new, os.getuid(), os.getgid())
    await client.catalog.entries.rename(old, new)
    client.on_change()


async def set_attributes(client: Client, vdi: Ref, changes: Mapping[str, str | None]) -> VdiInfo:
    """Set user attributes, all or none of them; None removes one. Raises UsageError."""
    check_texts(changes)
    found = await get(client, vdi)
    await client.catalog.set_attributes(found.id, changes)
    client.on_change()
    return await get(client, found.id)


async def delete(
    client: Client,
    vdi: Ref,
    *,
    keep_s: float = TRASH_KEEP_S,
    with_snapshots: bool = False,
    missing_ok: bool = False,
) -> Deleted | None:
    """Put a disk into the trash. Returns None if there was nothing to delete.

    Args:
        keep_s: how long it can be restored; 0: not at all, unless a program reads it.
        with_snapshots: they go too, which frees the name; also those of a disk that is deleted
            already. What does not fit into the disk's transaction follows it, and a repeated call
            finishes that.

    Raises:
        HeldElsewhereError: it is in use; nothing was deleted.
        SnapshotProtectedError: one of the snapshots is protected; nothing was deleted.
    """
    try:
        return await _delete(client, vdi, keep_s, with_snapshots)
    except VdiNotFoundError:
        # Only if it is gone: it may have been renamed since it was found.
        if not missing_ok:
            raise
        with suppress(VdiNotFoundError):
            return await _delete(client, vdi, keep_s, with_snapshots)
        return None
    finally:
        client.on_change()


async def _delete(client: Client, vdi: Ref, keep_s: float, with_snapshots: bool) -> Deleted:
    catalog = client.catalog
    try:
        found = await get(client, vdi)
    except VdiNotFoundError:
        number = vdi if isinstance(vdi, int) else await catalog.names.id_of(vdi)
        before = await catalog.snapshots.of(number) if with_snapshots and number else []
        if not before:
            raise
        name, number = before[0].vdi_name, before[0].record.vdi
        for snapshot in before:
            check_deletable(snapshot.file, snapshot.record)
            await check_clocks(catalog.records, snapshot.file, snapshot.record.lock)
    else:
        name, number = found.name, found.id
        before = await catalog.snapshots.of(number) if with_snapshots else []
        await delete_vdi(catalog, name, keep_s, vdi=number, with_snapshots=with_snapshots)
    in_use = await disks.stays_in_trash(catalog, number, keep_s)
    for_good = keep_s <= 0 and not in_use
    change = audit_events.deleted(name, number, for_good=for_good, snapshots=len(before))
    await audit.record(catalog, change)
    left = await catalog.snapshots.of(number)
    if not with_snapshots:
        return Deleted(
            name, number, kept_snapshots=tuple(each.file for each in left), in_use=in_use
        )
    for each in left:
        with suppress(SnapshotNotFoundError):
            await catalog.snapshots.delete(name, each.tag, keep_s, item=each.record.id)
    for each in before:
        if await disks.stays_in_trash(catalog, each.record.id, keep_s):
            note(f"{each.file} is in use, so it stays in the trash")
    deleted = tuple(each.file for each in before)
    return Deleted(name, number, deleted_snapshots=deleted, in_use=in_use)


async def unlock(
    client: Client,
    vdi: Ref,
    *,
    force: bool = False,
    holder: str | None = None,
    if_silent: bool = False,
) -> Unlocked:
    """Take a disk from its holder at once: fence it at every node, then remove its lock.

    Args:
        force: take it from whoever has it.
        holder: take it only from this host, or this `host:pid:mountpoint`. Any other holder is
            spared, so a late retry does no harm.
        if_silent: take it only from a holder whose lock has expired, and which no node hears.

    Raises:
        UsageError: it has a holder, and none of these is given.
        HeldElsewhereError: it changed hands just now.
    """
    check_text(holder="" if holder is None else holder)
    found, catalog = await get(client, vdi), client.catalog
    # Read before the holder: if the disk changes hands in between, the lock does not match.
    lock = await catalog.store.get(catalog.keys.lock(found.id))
    owner = await catalog.claims.holder(found.record)
    if not owner or holder not in (None, owner, owner.partition(":")[0]):
        return Unlocked(found.name, None, owner or None)
    if if_silent:
        if lock is None:
            async with client.connect() as cluster:
                if await cluster.attachments.take_from_silent(found.id, owner):
                    return Unlocked(found.name, owner)
        return Unlocked(found.name, None, owner)
    if holder is None and not force:
        raise StillHeldError(
            f"{found.name} is in use by {owner}, whose writes would fail: add --force if it is"
            " dead or should lose the disk",
            owner,
        )
    seen = None if holder is None else lock.create_revision if lock else 0
    async with client.connect() as cluster:
        return Unlocked(found.name, await cluster.attachments.take_from_holder(found.id, seen))


async def check(client: Client, vdi: Ref, *, deep: bool = False) -> Report:
    """Compare all replicas of a disk; with `deep`, read every byte of each."""
    from sheepfs.admin.disks.replica_check import Checker

    return await Checker(client.session, (await get(client, vdi)).record, deep).run()


@asynccontextmanager
async def _watching_move(
    client: Client, disk: VdiInfo, title: str
) -> AsyncIterator[tuple[Cluster, OnProgress]]:
    """Connect, and show a move's progress. Its lack of room is a NoSpaceError on whichever host."""
    try:
        async with client.connect() as cluster:
            with steps(title, OBJECT_SIZE) as shown:
                yield cluster, shown
    except BaseException as error:
        await _note_unfinished(client, disk)
        if isinstance(error, RefusedByHolderError) and error.code is ErrorCode.NO_SPACE:
            raise NoSpaceError(str(error)) from error
        raise


async def _note_unfinished(client: Client, disk: VdiInfo) -> None:
    """Tell a user who no longer watches that the move goes on, if it does."""
    state = f"if the move of {disk.name} has begun, it goes on"
    with trio.move_on_after(_LAST_LOOK_S, shield=True), suppress(*NO_ANSWER):
        try:
            name, record = await get_record(client, disk.id)
        except VdiNotFoundError:
            return
        if not record.has_move:
            return
        if not (record.is_moving or record.is_flattening):  # Older holders set no mark.
            note(f"{name} lacks copies, and its move waits for an upgraded mount to hold it")
            return
        state = f"{name} is {describe_move(record)}. The move goes on"
    note(f"{state} in the mounts. To cancel it: {cancel_command(disk.name)}")


async def flatten(client: Client, vdi: Ref, on_progress: OnProgress | None = None) -> VdiInfo:
    """Make a clone independent of its origin. Progress goes to `feedback` by default.

    If the call is interrupted, the mounts finish the work; `cancel_move` stops it.
    """
    found = await get(client, vdi)
    async with _watching_move(client, found, f"flattening {found.name}") as (cluster, shown):
        await cluster.flatten(found.id, on_progress or shown)
    return await get(client, found.id)


async def cancel_move(client: Client, vdi: Ref, on_progress: OnProgress | None = None) -> VdiInfo:
    """Stop flattening a disk, and take back an unfinished change of its copies or class.

    Going back is a move too, and raises as `set_class` does. A disk without a move stays as it is.
    """
    from sheepfs.admin.cold import policies

    found = await get(client, vdi)
    if not found.record.has_move:
        return found
    former = pool_of_layer(found.record.map)
    if found.is_moving and former != found.record.pool:
        await policies.check_new_copies(client, found, copies_in(former))
        disk_classes.check_takes_writes(await client.session.cluster_map(), former)
    async with _watching_move(client, found, f"moving {found.name} back") as (cluster, shown):
        await cluster.cancel_move(found.id, on_progress or shown)
    return await get(client, found.id)


async def set_copies(
    client: Client, vdi: Ref, copies: int, on_progress: OnProgress | None = None
) -> VdiInfo:
    """Change a disk's number of replicas, which copies all its data once; see `flatten`."""
    from sheepfs.admin.cold import policies

    check_whole(copies=copies)
    check_copies(copies)
    found = await get(client, vdi)
    await policies.check_new_copies(client, found, copies)
    pool = changed_pool(found.record.target_pool, copies)
    await disk_classes.prepare(client, pool, found.size)
    await disk_classes.check_room(client, found.record, pool)
    title = f"copying {found.name}"
    async with _watching_move(client, found, title) as (cluster, shown):
        await cluster.change_copies(found.id, copies, on_progress or shown)
    return await get(client, found.id)


async def set_class(
    client: Client, vdi: Ref, device_class: str, on_progress: OnProgress | None = None
) -> VdiInfo:
    """Move a disk to `ssd` or `hdd` drives, or to `any`, also while it is in use.

    Its snapshots and clones stay where they are. For progress and interruptions, see `flatten`.

    Raises:
        UsageError: the class has too few hosts for the disk's copies.
        NoSpaceError: the class has too little room, at the start or later. The disk is whole.
        TerminalError: programs of an older version run.
    """
    chosen, found = disk_classes.parse_class(device_class), await get(client, vdi)
    if found.device_class == device_class and not found.is_moving:
        return found
    await disk_classes.prepare_move(client, found.record, chosen)
    title = f"moving {found.name} to {device_class}"
    async with _watching_move(client, found, title) as (cluster, shown):
        await cluster.change_class(found.id, chosen, on_progress or shown)
    snapshots = await client.catalog.snapshots.of(found.id)
    if left := sum(each.record.device_class != chosen for each in snapshots):
        note(f"snapshots do not move: {found.name} has {left}, whose space stays in use")
    return await get(client, found.id)


async def set_cold(
    client: Client,
    vdi: Ref,
    pool: str | None,
    *,
    after_s: float | None = None,
    now: bool = False,
    wait: bool = True,
) -> VdiColdPolicy:
    """Set what becomes of the data that a disk has written, that of its snapshots included.

    Args:
        pool: a cold pool's name. None or `none`: unpack it. `default`: follow the cluster's.
        after_s: how long data must be unchanged; None: as before, at first a day.
        now: also pack all that is written until now.
        wait: with `now` or None, until that is done. If cancelled, the daemons go on.

    Raises:
        UsageError: there is no such pool, or the disk has too few copies for it.
        NoSpaceError: there is clearly no room to unpack it.
    """
    from sheepfs.admin.cold import policies

    found = await get(client, vdi)
    return await policies.set_policy(client, found, pool, after_s=after_s, now=now, wait=wait)
