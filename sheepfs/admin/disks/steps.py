"""The steps below the operations of vdis.py, snapshots.py and trash.py, and their values."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from sheepfs.admin.base.records import VdiColdPolicy
from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes.moves import describe_move
from sheepfs.cluster.birth import AS_USUAL, ORIGIN, PRIVATE, Birth
from sheepfs.cluster.holder_requests import delete_vdi
from sheepfs.core.cold_records import ColdPolicy
from sheepfs.core.errors import ProtocolError, SheepError, UsageError
from sheepfs.core.names import check_copies, check_vdi_name, check_vdi_size, snapshot_file
from sheepfs.core.pools import ANY
from sheepfs.core.records import SnapshotRecord, TrashRecord, VdiRecord
from sheepfs.metadata.activity import with_activity
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.snapshot_records import Snapshot
from sheepfs.metadata.trash_records import TRASH_KEEP_S, rollback_of
from sheepfs.runtime.units import (
    format_duration,
    format_size,
    is_unlimited,
    parse_iops,
    parse_rate,
    parse_size,
)

if TYPE_CHECKING:
    from sheepfs.cluster.cluster import Cluster
    from sheepfs.core.backend import Attributes

LEAST_SIZE = 1 << 20
"""Bytes. A smaller size without a unit gets a note (`parse_size`)."""
LEAST_BANDWIDTH = 64 << 10
"""Bytes a second. Less would take minutes for a single request."""
MOST_IOPS = 1 << 31


def vdi_size(text: str) -> int:
    """Parse and check a VDI's size (UsageError)."""
    size = parse_size(text)
    check_vdi_size(size)
    return size


def vdi_facts(name: str, record: VdiRecord, holder: str = "") -> dict[str, Any]:
    """Return the fields of a VDI that operators see."""
    facts = record.content()
    of_adoption = ("doubt_maps", "decided_in", "found_in")
    for internal in ("generation", "maps", "touched_after", "reserved_size", *of_adoption):
        del facts[internal]
    del facts["postponed_pool"]
    facts["is_moving"], facts["move"] = record.changes_pool, describe_move(record)
    facts["attributes"] = {key: text for key, text in record.attributes.items() if key != ORIGIN}
    facts["device_class"] = record.device_class or ANY
    return {"name": name, **facts, "held_by": holder or None}


async def all_vdis(catalog: Catalog) -> list[dict[str, Any]]:
    """Return the facts of all VDIs, by name."""
    locks = await catalog.vdis.locks()
    holders = {vdi: lock.owner for vdi, lock in locks.items()}
    found = await current_vdis(catalog)
    return [vdi_facts(name, record, holders.get(record.id, "")) for name, record in found]


async def current_vdis(catalog: Catalog) -> list[tuple[str, VdiRecord]]:
    """Return all VDIs by name, with the time and the used space that their holders report."""
    found = sorted(await catalog.vdis.all(), key=lambda item: item[0])
    reported = await catalog.activity.about(record for _, record, _ in found)
    return [(name, with_activity(record, reported)) for name, record, _ in found]


async def create_vdi(
    session: Session,
    name: str,
    size: int,
    copies: int,
    birth: Birth = AS_USUAL,
    *,
    checks_etcd: bool = True,
    cold: ColdPolicy | None = None,
    device_class: str = "",
) -> VdiRecord:
    """Create an empty VDI; missing folders are made, too.

    Raises:
        UsageError: a bad name or number of copies, or etcd was restored from older data.
        UnreachableError: no storage daemon can confirm that it was not.
        VdiExistsError: the name is taken.
    """
    check_vdi_name(name)
    check_copies(copies)
    if checks_etcd:
        await session.refuse_restored(needs_voucher=True)
    await session.catalog.entries.make_way(name, os.getuid(), os.getgid())
    mode = PRIVATE if birth.mode is None else birth.mode
    return await session.catalog.vdis.create(
        name, size, copies, mode, os.getuid(), os.getgid(), birth.reserved, birth.attributes, cold,
        device_class,
    )  # fmt: skip


def read_iops(text: str) -> int:
    """Parse a limit in requests per second; `unlimited` is 0. Raises UsageError."""
    return 0 if is_unlimited(text) else parse_iops(text, most=MOST_IOPS - 1)


def read_bandwidth(text: str) -> int:
    """Parse a limit in bytes per second; `unlimited` is 0. Raises UsageError."""
    return 0 if is_unlimited(text) else parse_rate(text, "bandwidth", LEAST_BANDWIDTH)


def say_limits(record: VdiRecord) -> str:
    """Describe a VDI's limits; empty if it has none."""
    limits = [f"{record.iops} reads and writes/s"] if record.iops else []
    limits += [f"{format_size(record.bandwidth)}/s"] if record.bandwidth else []
    return " and ".join(limits)


def say_cold_policy(policy: VdiColdPolicy) -> str:
    """Describe a VDI's policy for cold data."""
    if policy.pool is None:
        return "no policy, its data stays as it is" if policy.is_default else "never packed"
    text = f"packed into {policy.pool} after {format_duration(policy.after_s or 0)}"
    return text + " (the default)" * policy.is_default


def check_grows(name: str, record: VdiRecord, size: int, otherwise: str) -> None:
    """Refuse a size that cuts data off (UsageError); `otherwise` says what to do then."""
    if size < record.size:
        raise UsageError(
            f"{name} has {format_size(record.size)}, and would lose the data beyond"
            f" {format_size(size)}: {otherwise}"
        )


async def rename_vdi(catalog: Catalog, old: str, new: str, vdi: int = 0) -> None:
    """Rename a VDI to an unused name, creating missing folders (UsageError)."""
    check_vdi_name(new)
    await catalog.entries.make_way(new, os.getuid(), os.getgid())
    await catalog.vdis.rename(old, new, vdi=vdi)


async def clone(cluster: Cluster, source: int, new: str, birth: Birth = AS_USUAL) -> Attributes:
    """Clone a VDI or a snapshot (UsageError)."""
    check_vdi_name(new)
    await cluster.catalog.entries.make_way(new, os.getuid(), os.getgid())
    return await cluster.clone(source, new, birth)


async def delete(
    catalog: Catalog, name: str, record: VdiRecord, keep_s: float = TRASH_KEEP_S
) -> list[Snapshot]:
    """Delete a VDI that nobody uses. Returns its snapshots, which stay.

    Raises:
        HeldElsewhereError: it is in use.
        VdiNotFoundError: it has another name now, or is deleted.
    """
    await delete_vdi(catalog, name, keep_s, vdi=record.id)
    return await catalog.snapshots.of(record.id)


# -- the trash --------------------------------------------------------------------------------


def trashed_file(item: TrashRecord) -> str:
    """Return the name that a deleted item had in the mount."""
    return snapshot_file(item.name, item.tag) if item.tag else item.name


async def trash_items(catalog: Catalog) -> list[tuple[TrashRecord, bool]]:
    """Return each deleted item, and whether it is in use: if so, it does not expire."""
    in_use = [
        TrashRecord(record.id, name, "", record.family, record.changed, 0, record.encode().decode())
        for name, record in await catalog.vdis.deleted()
    ]
    trashed = [item for item, _ in await catalog.trash.all()]
    still_open = await catalog.open_files.among([item.id for item in trashed])
    return [(item, True) for item in in_use] + [(item, item.id in still_open) for item in trashed]


def lives_on(item: TrashRecord) -> bool:
    """Return whether an item of `trash_items` is a disk that enters the trash once it is closed."""
    return not item.until


async def stays_in_trash(catalog: Catalog, item: int, keep_s: float) -> bool:
    """Return whether an item that was to be freed at once is in the trash, because it is open."""
    if keep_s <= 0:
        # The deletion has succeeded, and must not be reported as failed.
        with suppress(SheepError):
            return await catalog.trash.find(item) is not None
    return False


def trash_facts(item: TrashRecord, in_use: bool) -> dict[str, Any]:
    """Return the fields of a deleted item that operators see."""
    kind = SnapshotRecord if item.tag else VdiRecord
    try:
        record = kind.decode(item.record.encode())
    except ProtocolError:
        record = None
    rolled_back = rollback_of(item)
    return {
        "id": item.id,
        "name": trashed_file(item),
        "kind": "snapshot" if item.tag else "vdi",
        "size": record.size if record else None,
        "allocated": record.allocated if record else None,
        "deleted": item.deleted,
        "until": None if in_use else item.until,
        "in_use": in_use,
        **({"rollback_of": rolled_back} if rolled_back else {}),
    }


async def restore(
    catalog: Catalog, item: TrashRecord, in_use: bool, name: str | None = None
) -> str:
    """Restore a deleted item, under another name if one is given. Returns its name.

    Raises:
        VdiExistsError: the name is taken.
        VdiNotFoundError: it is gone for good.
    """
    await catalog.entries.make_way(name or item.name, os.getuid(), os.getgid())
    bring_back = catalog.vdis.bring_back if in_use and lives_on(item) else catalog.trash.restore
    return await bring_back(item.id, name)
