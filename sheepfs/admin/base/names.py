"""Names as people type them: `vm1` is `vm1.raw`, `vm1@daily` is `vm1@daily.raw`.

Ids of the Amazon EBS API (`vol-0…`, `snap-0…`) work as names, too.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress

from sheepfs.admin.base.text import printable
from sheepfs.core.ebs_ids import SNAPSHOT, VOLUME, Ids, is_id
from sheepfs.core.errors import SnapshotNotFoundError, UsageError, VdiNotFoundError
from sheepfs.core.names import DELETED, TEMPORARY, full_name, snapshot_file, split_name
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.snapshot_records import Snapshot
from sheepfs.metadata.vm_sets import is_state_disk

_PROXMOX_SCRATCH = re.compile(
    r"(?:^|/)images/[0-9]+/"
    r"(?:vm-[0-9]+-(?:fleece|import)-[0-9]+\.\w+"  # For vzdump, and for an import.
    r"|tmp_[0-9_]+/.+"  # Where an import unpacks its disks.
    r"|vm-[0-9]+-state-(?!suspend-)[^/]+)$"  # The RAM of a snapshot, which no backup includes.
)


def mount_name(text: str) -> str:
    """Return the name in the mount of a VDI or a snapshot."""
    name, tag = split_name(text)
    return snapshot_file(full_name(name), tag) if tag else full_name(name)


def candidates(name: str) -> list[str]:
    """Return the VDI names that `name` may mean, the exact match first."""
    return list(dict.fromkeys((name, full_name(name))))


def vdi_only(text: str) -> str:
    """Refuse a snapshot's name where a VDI's is wanted (UsageError)."""
    if "@" in text:
        raise UsageError(f"{printable(text)} is a snapshot: give the name of a disk")
    return text


def snapshot_name(text: str) -> tuple[str, str]:
    """Return (VDI, tag) of a snapshot's name, `.raw` as it was typed (UsageError)."""
    name, tag = split_name(text)
    if not name or not tag:
        raise UsageError(f"{printable(text)} is not a snapshot: write VDI@TAG, like vm1@daily")
    return name, tag


def tag_in(text: str, vdi_name: str) -> str:
    """Return the tag where the VDI is known already: of `daily`, `@daily` or `vm1@daily.raw`.

    Raises:
        UsageError: it names another VDI.
    """
    if "@" not in text:
        return text
    name, tag = split_name(text)
    if not text.startswith("@") and vdi_name not in candidates(name):
        raise UsageError(f"{printable(text)} is no tag or snapshot of {printable(vdi_name)}")
    return tag


def check_snapshot_names(texts: Iterable[str]) -> None:
    """Refuse anything but snapshot names, before contacting the cluster (UsageError)."""
    for text in texts:
        if not is_id(text, SNAPSHOT):
            snapshot_name(text)


async def find_vdi(catalog: Catalog, text: str) -> tuple[str, VdiRecord]:
    """Find a VDI by its name, with or without `.raw` (VdiNotFoundError)."""
    for candidate in candidates(vdi_only(text)):
        with suppress(VdiNotFoundError):
            record, _ = await catalog.vdis.get(candidate)
            return candidate, record
    if is_id(text, VOLUME):
        item = Ids((await catalog.config()).cluster).parse(text, VOLUME)
        with suppress(VdiNotFoundError):
            name, record, _ = await catalog.vdis.find(item)
            if not name.startswith(DELETED):
                return name, record
    raise VdiNotFoundError(
        f"there is no disk {printable(full_name(text))!r}: sheepctl vdi list shows all"
    )


async def find_snapshot(catalog: Catalog, text: str) -> Snapshot:
    """Find a snapshot by `vm1@daily`, `vm1.raw@daily` or `vm1@daily.raw`.

    Raises:
        SnapshotNotFoundError: there is none.
        UsageError: this is not a snapshot name.
    """
    if is_id(text, SNAPSHOT):
        item = Ids((await catalog.config()).cluster).parse(text, SNAPSHOT)
        if snapshot := await catalog.snapshots.find(item):
            return snapshot
        raise SnapshotNotFoundError(
            f"there is no snapshot {text}: sheepctl snapshot list shows all"
        )
    name, tag = snapshot_name(text)
    for candidate in candidates(name):
        with suppress(SnapshotNotFoundError):
            return await catalog.snapshots.get(candidate, tag)
    raise SnapshotNotFoundError(
        f"there is no snapshot {printable(mount_name(text))!r}: sheepctl snapshot list shows all"
    )


async def find_either(catalog: Catalog, text: str) -> tuple[str, VdiRecord | SnapshotRecord]:
    """Find a VDI or a snapshot; returns its name in the mount and its record."""
    if "@" in text or is_id(text, SNAPSHOT):
        found = await find_snapshot(catalog, text)
        return found.file, found.record
    return await find_vdi(catalog, text)


async def find_id(catalog: Catalog, text: str) -> int:
    """Return the id of a VDI, which may be deleted if it has snapshots (VdiNotFoundError)."""
    for candidate in candidates(vdi_only(text)):
        if (vdi := await catalog.names.id_of(candidate)) is not None:
            return vdi
    raise VdiNotFoundError(
        f"there is no disk {printable(full_name(text))!r}, and no snapshot of one: sheepctl"
        " snapshot list shows all"
    )


def is_temporary(name: str, record: VdiRecord) -> bool:
    """Return whether an import or a restore is still filling this disk, or died doing so."""
    return record.attributes.get(TEMPORARY) == name.rpartition("/")[2]


def is_data_disk(name: str, record: VdiRecord) -> bool:
    """Return whether a schedule's patterns, or `backup run --all`, may select a disk.

    Scratch files are not worth a backup, and a state disk goes only with its VM.
    """
    return not (is_temporary(name, record) or is_state_disk(name) or _PROXMOX_SCRATCH.search(name))


def is_incoming(name: str) -> bool:
    """Return whether a name has the form of a temporary disk's. A user's disk may have it too."""
    pattern = r"incoming-(update-\d+\.raw|[0-9a-f]{8}(-.+|\.raw))"
    return re.fullmatch(pattern, name.rpartition("/")[2]) is not None
