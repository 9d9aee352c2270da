"""Which disks and snapshots may have data with fewer copies than their records show.

A map names only layers of its own family, and a layer's id tells its copies. So the records rule
out nearly every map, and only those of the remaining *suspects* have to be read.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import copies_of
from sheepfs.core.kv import KeyValue
from sheepfs.core.records import VdiRecord
from sheepfs.metadata.followed import Followed
from sheepfs.metadata.transactions import Records

_FAMILY = re.compile(rb'"family": ?(\d+)')
_NUMBERS = re.compile(rb'"(vdi|family|copies|map|maps)": ?(\d+)')
"""Searching a record is much cheaper than decoding it. Attributes are strings, so none matches."""


class Suspect(NamedTuple):
    """A disk or a snapshot, as of one revision of its record.

    Attributes:
        tag: empty for a disk.
        copies: as the record shows them.
        open_layers: of a disk. Its map can come to name these without a change of the record.
    """

    tag: str
    revision: int
    vdi: int
    family: int
    copies: int
    map: int
    maps: int
    open_layers: tuple[int, ...] = ()


class CopyCounts:
    """Finds the suspects. A program that asks often fetches only the records that have changed.

    Attributes:
        fewest: a cache for the caller: the fewest copies that it has found in a suspect's map.
    """

    def __init__(self, records: Records) -> None:
        self.fewest: dict[Suspect, int] = {}
        self._layers = Followed(records, records.keys.layers, _family_and_copies)
        self._snapshots = Followed(records, records.keys.snapshots, _snapshot)

    async def suspects(self, vdis: Iterable[tuple[str, VdiRecord, int]]) -> list[Suspect]:
        """Return all whose family has a layer with fewer copies than they show; disks first."""
        disks = [
            Suspect("", revision, r.id, r.family, r.copies, r.map, r.maps, (r.layer, r.next))
            for _, r, revision in vdis
        ]
        snapshots = await self._snapshots.all()
        least: dict[int, int] = {}
        for family, copies in set(await self._layers.all()):
            least[family] = min(copies, least.get(family, copies))
        found = [
            each
            for each in (*disks, *snapshots)
            if each.maps and least.get(each.family, each.copies) < each.copies
        ]
        self.fewest = {each: self.fewest[each] for each in found if each in self.fewest}
        return found


def _family_and_copies(kv: KeyValue) -> tuple[int, int]:
    if (family := _FAMILY.search(kv.value)) is None:
        raise ProtocolError("a layer's record lacks its family")
    return int(family[1]), copies_of(int(kv.key.rpartition("/")[2]))


def _snapshot(kv: KeyValue) -> Suspect:
    found = dict(_NUMBERS.findall(kv.value))
    try:
        return Suspect(
            kv.key.rpartition("/")[2], kv.mod_revision, int(found[b"vdi"]), int(found[b"family"]),
            int(found[b"copies"]), int(found[b"map"]), int(found[b"maps"]),
        )  # fmt: skip
    except KeyError as error:
        raise ProtocolError(f"a snapshot's record lacks {error}") from error
