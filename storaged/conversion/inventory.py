"""The old files that are left, and their names in the segment store.

Always holds: a file costs 13 bytes of memory unless it is in quarantine, and a lookup no I/O (I16).
"""

from __future__ import annotations

import re
from array import array
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterator
from enum import IntEnum
from itertools import pairwise
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.geometry import RETIRED, format_oid, pg_of, place_of
from storaged.old_format.names import stored_groups
from storaged.segments.keys import HIDDEN, SHELF
from storaged.segments.rows import quarantined
from storaged.store.disk import Disk

SUSPECT, DAMAGED, STAGED, END = (kind * HIDDEN for kind in range(1, 5))
"""Added to a name, they give that of a record which no request may see."""
NOTED = END
"""Likewise, for records without blocks (notes.py)."""
_OBJECT = re.compile(r"[0-9a-f]{16}(\.base)?")
_QUARANTINED = re.compile(r"[0-9a-f]{16}\.[0-9a-f]{16}\.\d+")
Role = IntEnum("Role", "UNKNOWN LEAF BASE", start=0)


def quarantine_name(file_name: str) -> int:
    """Return the name that a file in quarantine gets in the store."""
    return quarantined(int(file_name[:16], 16), xxh3_64_intdigest(file_name.encode()) >> 3 or 1)


def bucket_of(name: int) -> int:
    """Return a small number that a whole family has in common."""
    return pg_of(name, 4096)


class OldFile(NamedTuple):
    """An object, a retired base, or, without a `group`, a copy in quarantine."""

    oid: int
    group: tuple[int, int] | None
    suffix: str = ""

    @property
    def folder(self) -> str:
        return f"objects/{self.group[0]}/{self.group[1]:04x}" if self.group else "quarantine"

    @property
    def path(self) -> str:
        return f"{self.folder}/{format_oid(self.oid)}{self.suffix}"

    @property
    def kept_version(self) -> int:
        """The version of a copy in quarantine, whatever has become of its header."""
        return int(self.suffix[1:17], 16)

    @property
    def name(self) -> int | None:
        if self.group:
            return None if self.suffix else self.oid
        return quarantine_name(format_oid(self.oid) + self.suffix)


def files_in(disk: Disk, group: tuple[int, int] | None) -> Iterator[OldFile]:
    """List a group or the quarantine, without names that are not ours. Blocks. Raises OSError."""
    is_ours = (_OBJECT if group else _QUARANTINED).fullmatch
    for name in filter(is_ours, disk.listdir(OldFile(0, group).folder)):
        yield OldFile(int(name[:16], 16), group, name[16:])


class Inventory:
    """Making one blocks (OSError). Then the loop owns it."""

    def __init__(self, disk: Disk) -> None:
        self._forms: list[tuple[tuple[int, int] | None, str]] = []
        """Groups and suffixes. That of a retired base follows that of its object."""
        self._buckets: dict[int, tuple[array[int], array[int], bytearray]] = defaultdict(
            lambda: (array("Q"), array("I"), bytearray())
        )
        """Ids by family and age, with their forms and roles."""
        self.repeated: set[int] = set()
        """Ids that had several files at the start."""
        for group in (*stored_groups(disk), None):
            self._forms += [(group, ""), (group, RETIRED)]
            for oid, _, suffix in files_in(disk, group):
                if not group:
                    self._forms.append((None, suffix))
                oids, forms, _ = self._buckets[bucket_of(oid)]
                oids.append(oid)
                forms.append(len(self._forms) - (1 if suffix else 2))
        for oids, forms, roles in self._buckets.values():
            ordered = sorted(zip(map(place_of, oids), oids, forms, strict=True))
            _, by_age, their_forms = zip(*ordered, strict=True)
            oids[:], forms[:] = array("Q", by_age), array("I", their_forms)
            roles.extend(bytes(len(oids)))
            self.repeated.update(a for a, b in pairwise(oids) if a == b)
        self._count = sum(len(oids) for oids, _, _ in self._buckets.values())

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[OldFile]:
        for oids, forms, _ in self._buckets.values():
            for oid, form in zip(oids, forms, strict=True):
                yield OldFile(oid, *self._forms[form])

    def named(self, name: int) -> OldFile | None:
        """Return the file of an object or of a copy in quarantine."""
        return next((file for _, file in self._find(name) if file.name == name), None)

    def first(self) -> OldFile | None:
        """Return the next file in an order that keeps families together."""
        return next((next(self.family(oids[0])) for oids, _, _ in self._buckets.values()), None)

    def family(self, name: int) -> Iterator[OldFile]:
        """Yield the files that may share blocks with a name, oldest first."""
        return (file for _, file in self._find(name, is_family=True))

    def with_id(self, name: int) -> list[OldFile]:
        """Return the files with the id of a name."""
        return [file for _, file in self._find(name)]

    def role(self, file: OldFile) -> int:
        """Return whether other files named this one when `set_roles` was called."""
        return self._buckets[bucket_of(file.oid)][2][self._position(file)]

    def set_roles(self, name: int, roles: bytes) -> None:
        """Keep a role for each file of `family`."""
        at, _ = next(self._find(name, is_family=True))
        self._buckets[bucket_of(name)][2][at : at + len(roles)] = roles

    def retire(self, file: OldFile) -> None:
        """Note that an object's file has become a retired base."""
        self._buckets[bucket_of(file.oid)][1][self._position(file)] += 1

    def remove(self, file: OldFile) -> None:
        """Forget a file."""
        at, (oids, forms, roles) = self._position(file), self._buckets[bucket_of(file.oid)]
        del oids[at], forms[at], roles[at]
        self._count -= 1
        if not oids:
            del self._buckets[bucket_of(file.oid)]

    def _position(self, file: OldFile) -> int:
        return next(at for at, each in self._find(file.oid) if each == file)

    def _find(self, name: int, *, is_family: bool = False) -> Iterator[tuple[int, OldFile]]:
        oids, forms, _ = self._buckets.get(bucket_of(name), ((), (), ()))
        place, oid = place_of(name), name % SHELF
        span = bisect_left(oids, place, key=place_of), bisect_right(oids, place, key=place_of)
        if not is_family:
            span = bisect_left(oids, oid, *span), bisect_right(oids, oid, *span)
        return ((at, OldFile(oids[at], *self._forms[forms[at]])) for at in range(*span))
