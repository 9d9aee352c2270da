"""The ids of volumes and snapshots: `pvc-1` is FOLDER/pvc-1.raw, `pvc-1@daily` its snapshot.

An id is a name, not a disk's number. So a PersistentVolume finds a disk that was restored from a
backup, and never finds a stranger's disk in a cluster that was built anew.
"""

from __future__ import annotations

import hashlib
import re

from sheepfs.core.errors import UsageError, VdiNotFoundError
from sheepfs.core.names import check_tag, check_vdi_name, snapshot_file

_PLAIN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,59}")
"""Two of these fit into an id, which may have 128 bytes."""
_SUFFIX = ".raw"


def id_for(name: str) -> str:
    """Return the volume id or the snapshot tag for a requested name, which may be any text."""
    return name if _PLAIN.fullmatch(name) else f"_{hashlib.sha256(name.encode()).hexdigest()[:40]}"


def id_of(file: str) -> str:
    """Return the id of a disk or snapshot; empty if its name is not that of a volume."""
    return file.rpartition("/")[2].removesuffix(_SUFFIX) if file.endswith(_SUFFIX) else ""


def volume_name(folder: str, volume_id: str) -> str:
    """Return the name of a volume's disk. Raises VdiNotFoundError: no volume has such an id."""
    name = f"{folder}/{volume_id}{_SUFFIX}"
    try:
        check_vdi_name(name)
    except UsageError as error:
        raise VdiNotFoundError(f"there is no such volume: {error}") from None
    if "/" in volume_id:
        raise VdiNotFoundError(f"there is no volume {volume_id!r}: an id has no '/'")
    return name


def snapshot_name(folder: str, snapshot_id: str) -> str:
    """Return the name of a snapshot. Raises VdiNotFoundError: no snapshot has such an id."""
    volume_id, _, tag = snapshot_id.partition("@")
    try:
        check_tag(tag)
    except UsageError:
        raise VdiNotFoundError(f"there is no snapshot {snapshot_id!r}: write VOLUME@TAG") from None
    return snapshot_file(volume_name(folder, volume_id), tag)
