"""Disks that a platform orders by name, and formats when it first uses them.

Always holds:
- An order can be repeated, also after a kill at any step, and makes one disk.
- A disk that has held data is never offered for formatting. Only its record says that it is new,
  never its content: a device that cannot be read looks empty to tools such as blkid.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass

import trio

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.disks.attributes import edit_attributes
from sheepfs.admin.disks.exist_ok import make_or_find
from sheepfs.admin.health import health
from sheepfs.admin.nodes import disk_classes
from sheepfs.cluster.birth import PRIVATE, Birth
from sheepfs.core.device_classes import class_shortfall
from sheepfs.core.errors import ConflictError, HeldElsewhereError, UsageError, VdiNotFoundError
from sheepfs.core.names import HANDOVER, ORDER, folder_of
from sheepfs.core.pools import ANY, make_pool

FORMAT = "sheepfs.format"
"""An internal attribute: `new`, then `begun`, then removed for good."""
_NEW, _BEGUN = "new", "begun"
RELEASE_S = 3.0
"""A mount releases a disk a moment after its last user has closed it."""
RELEASE_POLL_S = 0.2


class TooLargeError(UsageError):
    """A clone's source is larger than the clone may be."""


@dataclass(frozen=True, slots=True)
class Order:
    """What a disk is to be, apart from its size.

    Attributes:
        copies: None: the default, or those of the source.
        iops, bandwidth: limits; 0: none.
        shared: writers on several hosts take it from each other by hand-over.
        source: the exact name of a disk or snapshot to clone.
        device_class: None: the default of its folder, or that of the source.
    """

    copies: int | None = None
    iops: int = 0
    bandwidth: int = 0
    shared: bool = False
    source: str = ""
    device_class: str | None = None


async def provision(client: Client, name: str, order: Order, least: int, most: int) -> VdiInfo:
    """Make a disk of `least` bytes, or of its source's size; or find the one that the order made.

    Raises:
        ConflictError: the disk was made by another order, or is not of `least` to `most` bytes.
        VdiNotFoundError: the source is not there.
        UsageError: the source has other copies; TooLargeError if it has more than `most` bytes.
    """
    terms, chosen = asdict(order), order.device_class
    if chosen is None:
        del terms["device_class"]  # Orders that earlier releases stored must still match.
    ordered = json.dumps(terms, sort_keys=True)
    attributes = {ORDER: ordered, HANDOVER: "on" if order.shared else "off"}

    async def find() -> VdiInfo:
        found = await vdis.get(client, name)
        if found.record.attributes.get(ORDER) != ordered:
            raise ConflictError(f"{name!r} exists, but with other parameters or another source")
        if not least <= found.size <= most:
            raise ConflictError(f"{name!r} exists, but has {found.size} bytes")
        return found

    async def make() -> VdiInfo:
        if not order.source:
            birth = Birth(attributes={**attributes, FORMAT: _NEW})
            return await vdis.create(
                client, name, least, copies=order.copies, device_class=chosen, birth=birth
            )
        source = await snapshots.get_either(client, order.source)
        if order.copies not in (None, source.copies):
            raise UsageError(f"a clone of {source.name} has its {source.copies} copies")
        if source.size > most:
            raise TooLargeError(f"a clone of {source.name} has at least its {source.size} bytes")
        birth = Birth(attributes={**attributes, **_newness(source)})
        size = max(least, source.size)
        return await snapshots.clone(
            client, source.id, name, size=size, mode=PRIVATE, device_class=chosen, birth=birth
        )

    made = await make_or_find(make, find, exist_ok=True)
    if chosen and order.source:  # An earlier call may have been interrupted in its move.
        made = await vdis.set_class(client, made.id, chosen)
    if (made.iops, made.bandwidth) == (order.iops, order.bandwidth):
        return made
    return await vdis.limit(client, made.id, iops=order.iops, bandwidth=order.bandwidth)


def _newness(source: VdiInfo | SnapshotInfo) -> Mapping[str, str]:
    """Return what a copy inherits. Never `begun`: the source may get data before it is copied."""
    return {FORMAT: _NEW} if FORMAT in source.record.attributes else {}


def is_shared(vdi: VdiInfo) -> bool:
    """Return whether a disk's own record allows hand-over."""
    return vdi.attributes.get(HANDOVER) == "on"


async def begin_formatting(client: Client, vdi: int) -> bool:
    """Return whether a disk may be formatted: it is new and empty, or that was interrupted.

    The caller holds the disk and has flushed it, and calls `mark_used` before it stores any data.
    """
    found = await vdis.get(client, vdi)
    state = found.record.attributes.get(FORMAT)
    # Somebody may have filled a new disk through the mount. Unlike `allocated`, a flush saves this.
    if state == _NEW and not found.record.maps:
        await edit_attributes(
            client, [vdi], lambda old: {**old, FORMAT: _BEGUN} if FORMAT in old else old
        )
        state = (await vdis.get(client, vdi)).record.attributes.get(FORMAT)
    return state == _BEGUN


async def mark_used(client: Client, vdi: int) -> None:
    """Record that a disk must never be formatted again."""
    if FORMAT in (await vdis.get(client, vdi)).record.attributes:
        await edit_attributes(client, [vdi], lambda old: {k: old[k] for k in old.keys() - {FORMAT}})


async def delete(client: Client, name: str) -> None:
    """Put a disk into the trash, if it is there; its snapshots stay. Raises HeldElsewhereError."""
    end = trio.current_time() + RELEASE_S
    while True:
        try:
            await vdis.delete(client, name, missing_ok=True)
            return
        except HeldElsewhereError:
            if trio.current_time() > end:
                raise
        await trio.sleep(RELEASE_POLL_S)


async def list_volumes(client: Client, folder: str) -> list[VdiInfo]:
    """Return the disks that are directly in a folder, which need not exist yet."""
    with suppress(VdiNotFoundError):
        return [vdi for vdi in await vdis.list_all(client, folder) if folder_of(vdi.name) == folder]
    return []


async def list_snapshots(client: Client, folder: str) -> list[SnapshotInfo]:
    """Return the snapshots of the disks that are, or were, directly in a folder."""
    return [each for each in await snapshots.list_all(client) if folder_of(each.name) == folder]


async def take_snapshot(client: Client, name: str, tag: str) -> SnapshotInfo:
    """Take a snapshot, or find it. Raises ConflictError: another disk of the folder has the tag."""

    async def find() -> SnapshotInfo:
        for found in await list_snapshots(client, folder_of(name)):
            if found.tag == tag:
                if found.vdi_name != name:
                    raise ConflictError(f"the snapshot {tag!r} exists, but of {found.vdi_name}")
                return found
        raise VdiNotFoundError(f"there is no snapshot {tag!r}")

    async def make() -> SnapshotInfo:
        vdi = await vdis.get(client, name)
        return await snapshots.create(client, vdi.id, tag, birth=Birth(attributes=_newness(vdi)))

    return await make_or_find(make, find, exist_ok=True)


async def writable_bytes(
    client: Client, copies: int | None, device_class: str | None = None, folder: str = ""
) -> int:
    """Return how much can still be written to disks of these copies and class in a folder."""
    copies = copies or await client.session.catalog.vdis.default_copies()
    device_class = device_class or await disk_classes.get_default_class(client, folder)
    wanted = make_pool(copies, disk_classes.parse_class(device_class))
    if class_shortfall(await client.session.cluster_map(), wanted):
        return 0
    found = await health.get_health(client)
    pools = {(pool.copies, pool.device_class): pool.writable for pool in found.pools}
    free = {ANY: found.hot_free_bytes} | {c.device_class: c.free_bytes for c in found.classes}
    return pools.get((copies, device_class), free.get(device_class, 0) // copies)
