"""What the maps are that the nodes have and restored metadata lacks. Pure.

A map does not say whose it is. Only its layers tell: which of them other maps name too, and which
are younger than the map itself.

Always holds:
- Maps that share a layer get the same family, because reclaim reads only a family's own maps (I4).
- Each map becomes a disk or a snapshot. A wrong choice between the two loses nothing.
- No known disk gets another map: nothing proves whose map it is (I15).
Source: docs/internals/restore.md.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import pool_of_layer
from sheepfs.core.records import LayerRecord, VdiRecord


@dataclass(frozen=True, slots=True)
class MapSummary:
    """A map as the nodes have it.

    Attributes:
        id: the layer under which its objects are stored.
        maps: bit i is set when map object i exists.
        layers: those that its entries name.
        objects: the number of its entries.
        last: the id of its last data object; 0 if it has none.
        is_settled: all its replicas have the same version, as those of a snapshot must.
        digest: of its entries. Maps with the same digest have the same contents.
    """

    id: int
    maps: int
    layers: frozenset[int]
    objects: int = 0
    last: int = 0
    is_settled: bool = True
    digest: bytes = b""

    @property
    def pool(self) -> int:
        """The pool of its own objects."""
        return pool_of_layer(self.id)

    @property
    def may_be_snapshot(self) -> bool:
        """A snapshot names only layers that were frozen before its map was made."""
        return self.is_settled and all(layer < self.id for layer in self.layers)


@dataclass(frozen=True, slots=True)
class Known:
    """What the metadata has, of the families with one tag.

    Attributes:
        disks: by their maps.
        families: the map of each disk, snapshot and item in the trash -> its family.
        stored: those of these maps that the nodes have.
    """

    disks: Mapping[int, VdiRecord]
    families: Mapping[int, int]
    stored: Mapping[int, MapSummary]
    layers: Mapping[int, LayerRecord]


@dataclass(frozen=True, slots=True)
class LaterMap:
    """A map without a record, and what it becomes. Disks are given by their maps; 0 is none.

    Attributes:
        relative: the disk with which it shares its youngest data.
        is_snapshot: it becomes a snapshot of that disk.
        origins: the known disks whose newest data it most likely has. `replaced_maps` finds all.
    """

    summary: MapSummary
    family: int
    relative: int = 0
    is_snapshot: bool = False
    origins: tuple[int, ...] = ()


def identify(later: Collection[MapSummary], known: Known) -> list[LaterMap]:
    """Decide on the later maps of one tag. A disk comes before its snapshots in the result.

    Raises CorruptError: a map shares layers with two families.
    """
    families, users = _families(later, known), _users(known)
    found = []
    for summary in sorted(later, key=lambda each: each.id):
        youngest_first = sorted(summary.layers, reverse=True)
        relatives = [disk for layer in youngest_first for disk in users.get(layer, ())]
        # A snapshot's map is in the same pool as its disk's map.
        owners = [disk for disk in relatives if pool_of_layer(disk) == summary.pool]
        is_snapshot = bool(owners) and summary.may_be_snapshot
        relative = next(iter(owners or relatives), 0)
        origins = () if is_snapshot else _origins(relative, known)
        found.append(LaterMap(summary, families[summary.id], relative, is_snapshot, origins))
        if not is_snapshot:
            for layer in summary.layers:
                users.setdefault(layer, []).append(summary.id)
    return found


def _origins(relative: int, known: Known) -> tuple[int, ...]:
    """A rolled-back disk shares data with its new map. A moved one has usually lost its old map."""
    sharing = {relative} & known.disks.keys()
    return tuple(sorted((known.disks.keys() - known.stored.keys()) | sharing))


def _users(known: Known) -> dict[int, list[int]]:
    """Return the disks that use each layer. The one that wrote it is first, if that is known."""
    maps = {disk.id: disk.map for disk in known.disks.values()}
    users = {layer: [maps[made.vdi]] for layer, made in known.layers.items() if made.vdi in maps}
    for disk in sorted(known.disks.keys() & known.stored.keys()):
        for layer in known.stored[disk].layers:
            users.setdefault(layer, []).append(disk)
    return users


def _families(later: Collection[MapSummary], known: Known) -> dict[int, int]:
    """Return the family of each later map. Maps that touch no known family start a new one."""
    family_of = {layer: record.family for layer, record in known.layers.items()}
    for summary in known.stored.values():
        family_of |= dict.fromkeys(summary.layers, known.families[summary.id])
    groups: list[set[int]] = []
    for summary in later:
        own = {summary.id, *summary.layers}
        joined = own.union(*(group for group in groups if group & own))
        groups = [*(group for group in groups if not group & own), joined]
    found: dict[int, int] = {}
    for group in groups:
        families = {family_of[layer] for layer in group if layer in family_of}
        if len(families) > 1:
            raise CorruptError(f"layer {max(group):#x} shares data with several families")
        found |= dict.fromkeys(group, min(families or group))
    return found
