"""List, restore and purge deleted disks and snapshots. An item keeps the id that it had."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from sheepfs.admin.base import audit
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import mount_name
from sheepfs.admin.base.records import Deleted, RolledBack, TrashItem, VdiInfo
from sheepfs.admin.base.text import printable
from sheepfs.admin.disks import steps, vdis
from sheepfs.admin.disks.vdis import check_ref, check_text
from sheepfs.cluster.holder_requests import ahead_of_move
from sheepfs.core.errors import StillHeldError, UsageError, VdiNotFoundError
from sheepfs.core.records import Purpose
from sheepfs.metadata import audit_events
from sheepfs.metadata.trash_records import TRASH_KEEP_S, replaced_by_rollback
from sheepfs.runtime.feedback import note


async def list_all(client: Client) -> list[TrashItem]:
    """Return all that can be restored: first the disks that were deleted in use, then by time."""
    return [
        TrashItem(**steps.trash_facts(item, in_use), record=item)
        for item, in_use in await steps.trash_items(client.catalog)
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
    names = (text, mount_name(text))
    found = found or [each for each in items if each.name in names]
    ids = client.session.ids
    found = found or [
        each for each in items if text == (ids.snapshot if each.record.tag else ids.volume)(each.id)
    ]
    if not found and (rollbacks := await _rollbacks_of(client, items, names)):
        # Not taken for it: repeating the restore of a deleted disk must not change its contents.
        raise VdiNotFoundError(
            f"there is no {printable(text)!r} in the trash, but what it held before its last"
            f" rollback is: give the id {rollbacks[-1].id}"
        )
    return _only(found, text)


async def _rollbacks_of(
    client: Client, items: Sequence[TrashItem], names: Sequence[str]
) -> list[TrashItem]:
    found = []
    for each in items:
        if each.rollback_of:
            name = each.record.name
            if not each.record.tag:  # Crashed contents have a name of their own.
                with suppress(VdiNotFoundError):
                    name, _, _ = await client.catalog.vdis.find(each.rollback_of)
            if name in names:
                found.append(each)
    return found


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

    What a rollback has replaced goes back into its disk (`undo_rollback`). With a name, or if the
    disk is deleted, it becomes a snapshot or a disk, as its `kind` says.

    Raises:
        VdiExistsError: the name is taken.
        HeldElsewhereError: the disk that was rolled back is in use.
    """
    check_text(name="" if name is None else name)
    found = await get(client, item)
    if name is None and (undone := await undo_rollback(client, found)):
        return undone.vdi.name
    restored = await steps.restore(client.catalog, found.record, found.in_use, name)
    client.on_change()
    return restored


async def undo_rollback(client: Client, item: TrashItem) -> RolledBack | None:
    """Swap a disk's contents for those before a rollback, so this can be undone too.

    Returns:
        None if the item is not from a rollback, or its disk is deleted.

    Raises:
        HeldElsewhereError: the disk is in use.
    """
    if item.rollback_of is None:
        return None
    try:
        vdi = await vdis.get(client, item.rollback_of)
    except VdiNotFoundError:
        return None
    if record := replaced_by_rollback(item.record):
        async with client.connect() as cluster:
            kept = await cluster.rollback(vdi.id, record, keep_s=TRASH_KEEP_S, is_undo=True)
    else:
        kept = await _undo_with_resync(client, item, vdi)
    await audit.record(client, audit_events.rolled_back(vdi.name, vdi.id, item.name))
    return RolledBack(await vdis.get(client, vdi.id), kept)


async def _undo_with_resync(client: Client, item: TrashItem, vdi: VdiInfo) -> int:
    """Restore crashed contents as a disk, so that they cannot expire, and roll to its snapshot."""
    catalog = client.catalog

    async def check_free() -> None:
        lock = await catalog.store.get(catalog.keys.lock(vdi.id))
        await catalog.claims.check(vdi.name, vdi.record, lock, Purpose.WORK)

    async with client.connect() as cluster:
        # The rollback would refuse it too, but only after all the work.
        await ahead_of_move(catalog, vdi.id, check_free)
        await catalog.claims.check_not_open(vdi.name, vdi.id)
        name = await catalog.trash.restore(item.id)
        cluster.names_changed()
        note(
            f"resyncing after a crash; if this is interrupted, the contents are in the disk {name}"
        )
        await cluster.snapshot(item.id, "resynced")
        record = await catalog.snapshots.delete(name, "resynced")
        kept = await cluster.rollback(vdi.id, record, keep_s=TRASH_KEEP_S, is_undo=True)
    with audit.unrecorded():
        await vdis.delete(client, item.id, keep_s=0)
    return kept


async def purge(client: Client, items: Sequence[int | str]) -> list[Deleted]:
    """Delete items for good; none if one is missing or still in use (UsageError)."""
    found = {each.id: each for each in [await get(client, item) for item in items]}
    if used := [item.name for item in found.values() if steps.lives_on(item.record)]:
        raise StillHeldError(f"{', '.join(used)}: in use; it moves to the trash once closed")
    for each in found.values():
        await client.catalog.trash.check_closed(each.record)
    for each in found.values():
        await client.catalog.trash.purge(each.id)
        await audit.record(client, audit_events.purged(each.name, each.id))
    return [Deleted(item.name, item.id) for item in found.values()]


async def purge_all(client: Client) -> list[Deleted]:
    """Delete for good all that is not in use."""
    purged = await client.catalog.trash.purge_all()
    gone = [Deleted(steps.trashed_file(item), item.id) for item in purged]
    await audit.record(client, *(audit_events.purged(each.name, each.id) for each in gone))
    for each in await list_all(client):
        if each.in_use:
            note(f"{printable(each.name)} ({each.id}) is in use, and stays until it is closed")
    return gone
