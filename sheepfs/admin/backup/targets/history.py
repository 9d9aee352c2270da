"""Each disk's last backup, noted in etcd so that nobody has to ask a target, or hold its key."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from weakref import WeakKeyDictionary

import trio

from sheepfs.admin.backup.state.listing import followed as followed
from sheepfs.admin.backup.state.records import LastBackup as LastBackup
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.base.client import Client
from sheepfs.core.errors import SheepError
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Draft

SWEEP_EVERY_S = 60.0
"""A sweep lists all disks, and the first run to a target adds a record for each of them."""
_SWEPT_AT: WeakKeyDictionary[Catalog, dict[str, float]] = WeakKeyDictionary()
"""When a new record last caused a sweep, by target."""


async def all_last(client: Client) -> list[LastBackup]:
    """Return the last backups of all disks to all targets."""
    return await followed(client, client.catalog.keys.backups, LastBackup)


async def last_point(client: Client, target: str, vdi: int) -> str:
    """Return the id of a disk's last good backup; empty if none is recorded."""
    last = await client.catalog.records.get(_key(client, target, vdi), LastBackup)
    return last.point if last else ""


async def note_success(client: Client, target: str, point: Point) -> None:
    """Record a good backup, unless one of a later snapshot is known."""

    def edit(last: LastBackup) -> LastBackup:
        if point.snapshot < last.snapshot:
            return last
        return replace(
            last, point=point.id, tag=point.tag, snapshot=point.snapshot, created=point.created,
            error="", failed_at=0.0, code="",
        )  # fmt: skip

    await _update(client, target, point.vdi, edit)


async def note_loss(client: Client, lost: LastBackup, earlier: Point | None) -> None:
    """Replace the record of a point that cannot be restored, unless a backup has done so."""

    def edit(last: LastBackup) -> LastBackup:
        if last.point != lost.point:
            return last
        if earlier is None:
            return replace(last, point="", tag="", snapshot=0, created=0.0)
        return replace(
            last, point=earlier.id, tag=earlier.tag, snapshot=earlier.snapshot,
            created=earlier.created,
        )  # fmt: skip

    await _update(client, lost.target, lost.vdi, edit)


async def note_failure(client: Client, target: str, vdi: int, error: str, code: str = "") -> None:
    """Record a failed backup."""
    now = client.catalog.records.clock()
    await _update(
        client, target, vdi, lambda last: replace(last, error=error[:500], failed_at=now, code=code)
    )


async def forget_failure(client: Client, target: str, vdi: int) -> None:
    """Keep only the last good backup, if there is one."""

    def edit(last: LastBackup) -> LastBackup | None:
        return replace(last, error="", failed_at=0.0, code="") if last.point else None

    await _update(client, target, vdi, edit)


async def forget_target(client: Client, target: str) -> None:
    """Remove all records of a target."""
    for last in await all_last(client):
        if last.target == target:
            await _update(client, target, last.vdi, lambda _: None)


async def _update(
    client: Client, target: str, vdi: int, edit: Callable[[LastBackup], LastBackup | None]
) -> None:
    key = _key(client, target, vdi)

    async def decide(draft: Draft) -> bool:
        old = await draft.get(key, LastBackup)
        if changed := edit(old or LastBackup(target, vdi)):
            draft.put(key, changed)
        else:
            draft.delete(key)
        return old is None

    is_new = await client.catalog.records.commit(decide)
    swept_at, now = _SWEPT_AT.setdefault(client.catalog, {}), trio.current_time()
    if is_new and now >= swept_at.get(target, -inf) + SWEEP_EVERY_S:
        swept_at[target] = now
        with suppress(SheepError):  # The backup is good; a later new record tries again.
            await _forget_purged(client)


async def _forget_purged(client: Client) -> None:
    """Sweep away the records of disks that are gone for good.

    Whoever adds a record does this, since a mount that deletes a disk may not write these keys.
    """
    catalog, keys = client.catalog, client.catalog.keys

    async def decide(last: LastBackup, draft: Draft) -> None:
        named, trashed = keys.vdi_name(last.vdi), keys.trashed(last.vdi)
        if not (await draft.read(named) or await draft.read(trashed)):
            draft.delete(_key(client, last.target, last.vdi))

    names = await catalog.names.all()
    for last in await all_last(client):
        if last.vdi not in names:
            await catalog.records.commit(partial(decide, last))


def _key(client: Client, target: str, vdi: int) -> str:
    return f"{client.catalog.keys.backups}{target}/{vdi}"
