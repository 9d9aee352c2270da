"""The object files of an old directory, sorted into families.

A *family* is all objects that can share blocks: those at one position of a disk, its snapshots
and their clones.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.geometry import format_oid, layer_of, place_of
from storaged.legacy.names import stored_groups
from storaged.store.disk import Disk
from storaged.store.rows import quarantined

QUARANTINE = "quarantine"
_OBJECT_FILE = re.compile(r"[0-9a-f]{16}(\.base)?")
_QUARANTINED_FILE = re.compile(r"[0-9a-f]{16}\.[0-9a-f]{16}\.\d+")


class OldFile(NamedTuple):
    """The file of an object, of a copy in quarantine, or of a deleted object that has heirs."""

    oid: int
    folder: str
    suffix: str

    @property
    def path(self) -> str:
        return f"{self.folder}/{format_oid(self.oid)}{self.suffix}"

    @property
    def layer(self) -> int:
        return layer_of(self.oid)

    @property
    def is_object(self) -> bool:
        return not self.suffix

    @property
    def is_quarantined(self) -> bool:
        return self.folder == QUARANTINE

    @property
    def quarantined_version(self) -> int:
        """The version in the name of a file in quarantine."""
        return int(self.suffix.split(".")[1], 16)

    @property
    def name(self) -> int | None:
        """The name of its record in the segment store. A deleted object gets no record."""
        if self.is_quarantined:
            return quarantine_name(format_oid(self.oid) + self.suffix)
        return self.oid if self.is_object else None


def quarantine_name(file_name: str) -> int:
    """Return the name that a file in quarantine gets in the segment store."""
    return quarantined(int(file_name[:16], 16), xxh3_64_intdigest(file_name.encode()) >> 3 or 1)


def list_files(disk: Disk) -> list[OldFile]:
    """Return all files by family, oldest layer first, without those of other programs (OSError)."""
    folders = {f"objects/{pool}/{pg:04x}": _OBJECT_FILE for pool, pg in stored_groups(disk)}
    folders[QUARANTINE] = _QUARANTINED_FILE
    files = sorted(
        OldFile(int(name[:16], 16), folder, name[16:])
        for folder, pattern in folders.items()
        for name in disk.listdir(folder)
        if pattern.fullmatch(name)
    )
    files.sort(key=_family_of)
    return files


def families(files: list[OldFile]) -> Iterator[list[OldFile]]:
    """Split the result of `list_files` into families."""
    return (list(family) for _, family in groupby(files, _family_of))


def _family_of(file: OldFile) -> int:
    return place_of(file.oid)
