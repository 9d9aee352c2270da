"""`sheepctl rescue` on disks in memory, for the simulation."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.geometry import describe_oid
from storaged.offline.offline_directory import OfflineDirectory
from storaged.offline.salvage import Salvage
from storaged.store import superblock


def salvage_of(disks: Iterable[FaultyDisk]) -> Salvage:
    """Open the disks of nodes that are stopped or at rest; blank ones are left out."""
    blocks = ((Path(f"disk{n}"), disk, superblock.read(disk)) for n, disk in enumerate(disks))
    return Salvage([OfflineDirectory(*each) for each in blocks if each[2] is not None])


def rescued_bytes(disks: Iterable[FaultyDisk], oid: int) -> bytes:
    """Return an object's 4 MiB as rescue writes them, doubtful blocks included.

    Raises ObjectNotFoundError without a readable copy, and CorruptError if blocks are lost.
    """
    found = salvage_of(disks).object(oid)
    if not found.version:
        raise ObjectNotFoundError(f"no readable copy of {describe_oid(oid)}: {found.problems}")
    if found.lost:
        reasons = [*dict.fromkeys(found.undecoded.values()), *found.problems]
        raise CorruptError(f"blocks of {describe_oid(oid)} are lost: {reasons}", found.lost)
    return bytes(found.content())
