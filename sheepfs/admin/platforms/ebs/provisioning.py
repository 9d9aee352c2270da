"""Disks and snapshots for services that address them by id, and name them after it.

Each gets its id and all its attributes, internal ones too, in the transaction that creates it.
With a `ClientToken` a retry finds it, or finishes it; see `client_tokens.create_once` for errors.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TypeVar

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.disks import snapshots, steps, vdis
from sheepfs.admin.disks.vdis import grow
from sheepfs.admin.platforms.ebs.client_tokens import ClientToken, create_once, reserve_id
from sheepfs.cluster.birth import Birth
from sheepfs.cluster.group_snapshots import Wanted
from sheepfs.core.errors import VdiNotFoundError
from sheepfs.core.snapshot_lock import SnapshotLock

_T = TypeVar("_T")


async def create_vdi(
    client: Client,
    size: int,
    attributes: Mapping[str, str],
    *,
    source: int = 0,
    copies: int | None = None,
    token: ClientToken | None = None,
) -> VdiInfo:
    """Create the disk `vol-….raw`, of at least `size` bytes.

    Args:
        source: the id of a disk or snapshot to clone; 0: it is empty.
        copies: of an empty one; None: the cluster's default.
    """

    async def make(item: int) -> None:
        name, birth = f"{client.session.ids.volume(item)}.raw", Birth(item, attributes)
        if source:
            async with client.connect() as cluster:
                await steps.clone(cluster, source, name, birth)
        else:
            await vdis.create(client, name, size, copies=copies, birth=birth)

    made = await create_once(client, token, _finder(client, vdis.get), make)
    # A step of its own, because an older mount that holds the source cannot clone with a size.
    return await grow(client, made.id, size) if made.size < size else made


async def create_snapshot(
    client: Client, vdi: int, attributes: Mapping[str, str], token: ClientToken | None = None
) -> SnapshotInfo:
    """Take a snapshot with the tag `snap-…`, also of a disk that is being written to."""

    async def make(item: int) -> None:
        await snapshots.take(client, {vdi: _wanted(client, item, attributes)})

    return await create_once(client, token, _finder(client, snapshots.get), make)


async def create_snapshot_group(
    client: Client, group: Mapping[int, Mapping[str, str]]
) -> list[SnapshotInfo]:
    """Take snapshots of several disks as of one instant, or none.

    Args:
        group: id of a disk -> the attributes of its snapshot.
    """
    wanted: dict[vdis.Ref, Wanted] = {
        vdi: _wanted(client, await reserve_id(client.catalog), attributes)
        for vdi, attributes in group.items()
    }
    return await snapshots.take(client, wanted)


async def copy_snapshot(
    client: Client, source: int, attributes: Mapping[str, str], token: ClientToken | None = None
) -> SnapshotInfo:
    """Make a snapshot that shares the data of another one, and outlives it."""

    async def make(item: int) -> None:
        async with client.connect() as cluster:
            await cluster.copy_snapshot(source, *_wanted(client, item, attributes))

    return await create_once(client, token, _finder(client, snapshots.get), make)


async def set_lock(client: Client, snapshot: int, lock: SnapshotLock) -> None:
    """Replace a snapshot's lock, which unlike that of `snapshots.protect` may have a cool-off.

    `UNLOCKED` removes it. A protection without an end stays.

    Raises:
        SnapshotProtectedError: its lock is final, and the new one is not, or ends sooner.
    """
    found = await snapshots.get(client, snapshot)
    await client.catalog.snapshots.lock(found.vdi_name, found.tag, lock)


def _wanted(client: Client, item: int, attributes: Mapping[str, str]) -> Wanted:
    return Wanted(client.session.ids.snapshot(item), Birth(item, attributes))


def _finder(
    client: Client, get: Callable[[Client, int], Awaitable[_T]]
) -> Callable[[int], Awaitable[_T | None]]:
    async def find(item: int) -> _T | None:
        try:
            return await get(client, item)
        except VdiNotFoundError:
            return None

    return find
