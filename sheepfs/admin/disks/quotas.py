"""Setting and listing the quotas of folders. `sheepfs.metadata.quotas` enforces them."""

from __future__ import annotations

import os
from typing import NamedTuple
from weakref import WeakKeyDictionary

import trio

from sheepfs.admin.base.client import Client, with_catalog
from sheepfs.admin.disks.quota_usage import Quota as Quota
from sheepfs.admin.nodes.disk_classes import folder_name
from sheepfs.core.errors import UsageError
from sheepfs.core.features import CLAIMS
from sheepfs.core.quoting import excerpt
from sheepfs.core.records import UNLIMITED, EntryRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.folder_usage import FolderUsage, count_snapshots
from sheepfs.metadata.older_programs import name_some, programs_without
from sheepfs.runtime.feedback import note
from sheepfs.runtime.units import MAX_INTEGER, is_unlimited, parse_count, parse_size


class _Measured(NamedTuple):
    folders: list[Quota]
    until: float


_SLOW_S = 0.25
_REUSE_S = 30.0
_REUSED: WeakKeyDictionary[Catalog, _Measured] = WeakKeyDictionary()


@with_catalog
async def list_quotas(catalog: Catalog) -> list[Quota]:
    """Return the folders that have a quota, by name."""
    if not await catalog.quotas.exist():
        return []
    entries = await catalog.entries.all()
    return [await _measure(catalog, name, record) for name, record in entries if record.has_quota]


async def set_quota(
    client: Client,
    folder: str,
    *,
    size: int | str | None = None,
    snapshots: int | str | None = None,
) -> Quota:
    """Set a folder's limits, even below its usage. A missing folder is made.

    Args:
        size, snapshots: None keeps that limit, and `unlimited` removes it.

    Raises:
        UsageError: a bad name or limit, or no limit at all.
        SheepError: `denied`, if this program's certificate is a mount's or a monitor's.
    """
    if folder == "":  # An unset variable in a script must not limit everybody.
        raise UsageError("name a folder, or / for all disks")
    folder, catalog = folder_name(folder), client.catalog
    limits = _parse_limit(size, "size"), _parse_limit(snapshots, "snapshots")
    if limits == (None, None):
        raise UsageError("give a limit for the size, for the snapshots, or for both")
    is_limiting = any(limit not in (None, UNLIMITED) for limit in limits)
    if is_limiting and folder and await catalog.entries.get(folder) is None:
        await catalog.entries.create_missing(folder, os.getuid(), os.getgid())
        note(f"the folder {folder!r} did not exist, and was created")
    record = await catalog.quotas.set(folder, *limits)
    client.on_change()
    if record.has_quota:
        await _note_older_programs(catalog)
    return await _measure(catalog, folder, record)


async def remove_quota(client: Client, folder: str) -> Quota:
    """Remove both limits of a folder. Raises VdiNotFoundError: there is no such folder."""
    return await set_quota(client, folder, size="unlimited", snapshots="unlimited")


@with_catalog
async def exceeded(catalog: Catalog) -> list[Quota]:
    """Return the folders that are over a limit.

    Health asks every few seconds, so a result that took long to measure is reused for a while.
    """
    began = trio.current_time()
    if catalog in _REUSED and began < _REUSED[catalog].until:
        return _REUSED[catalog].folders
    folders = [each for each in await list_quotas(catalog) if each.state == "over"]
    took_s = trio.current_time() - began
    if took_s > _SLOW_S:
        _REUSED[catalog] = _Measured(folders, began + took_s + _REUSE_S)
    return folders


def _parse_limit(limit: int | str | None, what: str) -> int | None:
    if isinstance(limit, str):
        parse = parse_size if what == "size" else parse_count
        return UNLIMITED if is_unlimited(limit) else parse(limit, what)
    if limit is not None and (type(limit) is not int or not 0 <= limit <= MAX_INTEGER):
        raise UsageError(f"{what} {excerpt(limit)}: give a whole number from 0 on, or 'unlimited'")
    return limit


async def _measure(catalog: Catalog, folder: str, record: EntryRecord) -> Quota:
    usage = await FolderUsage.read(catalog.records, folder)
    return Quota(
        folder or "/",
        usage.size_bytes,
        None if record.max_size == UNLIMITED else record.max_size,
        await count_snapshots(catalog.records, usage.ids),
        None if record.max_snapshots == UNLIMITED else record.max_snapshots,
    )


async def _note_older_programs(catalog: Catalog) -> None:
    # Quotas came with the same release as this word. A node also leaves the word out while an older
    # program uses it, which reveals mounts that hold no disk.
    if older := await programs_without(catalog.store, catalog.keys, CLAIMS):
        note(
            "programs older than release 0.5 ignore quotas, so upgrade all hosts. These are older,"
            f" or have lately served an older program: {name_some(sorted(older))}"
        )
