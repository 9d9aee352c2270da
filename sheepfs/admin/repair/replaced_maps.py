"""Which later maps may have replaced the map that a restored record names. Pure.

The evidence is the order of ids, which all come from one counter:
- A snapshot takes an id for the disk's next open layer, and then one for its own map.
- A rollback takes an id for the new map, and then one for the open layer.
- A new disk uses one id for both. So does an empty disk that `cp` fills.

Always holds: a later map counts as a candidate unless there is evidence against it.
Source: docs/internals/restore.md.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from sheepfs.admin.repair.later_maps import LaterMap, MapSummary
from sheepfs.core.geometry import (
    capacity_of,
    first_tag,
    next_serial,
    pool_of_layer,
    serial_of,
    tag_of,
)
from sheepfs.core.metadata_export import least_layer_gap
from sheepfs.core.records import LayerRecord, VdiRecord
from sheepfs.core.restore import Restore

GONE = "it was deleted, moved or rolled back after the restored metadata, and cannot be read"
FILLED = "it is empty, and may have been filled after the restored metadata, as by `cp`"
REPLACED = "it may have been rolled back, moved or updated after the restored metadata"


@dataclass(frozen=True, slots=True)
class KnownDisk:
    """A restored record, with its own map (None if no node has it) and those of its snapshots."""

    record: VdiRecord
    summary: MapSummary | None
    snapshots: Sequence[MapSummary] = ()


@dataclass(frozen=True, slots=True)
class Doubt:
    """Why a disk may show former contents, and the maps that may have its newest ones."""

    reason: str
    maps: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Layers:
    """The layers that have a record, and those of which the nodes have data or map objects."""

    recorded: Mapping[int, LayerRecord]
    with_data: Collection[int]
    with_maps: Collection[int]


class Evidence:
    """What the maps on the nodes tell about the time after the restored metadata."""

    def __init__(
        self,
        restore: Restore,
        disks: Collection[KnownDisk],
        later: Collection[LaterMap],
        layers: Layers,
    ) -> None:
        self._restore, self._layers = restore, layers
        self._with_data = set(layers.with_data).union(*(each.summary.layers for each in later))
        self._seen = sorted(self._with_data.union(layers.with_maps))
        self._later: dict[int, list[LaterMap]] = defaultdict(list)
        """By tag, youngest first."""
        for each in sorted(later, key=lambda each: each.summary.id, reverse=True):
            self._later[tag_of(each.summary.id)].append(each)
        self._new_families = {each.family for each in later if self._is_first(each.summary)}
        # The first map of a known family may have lost its record, and still await reclaim.
        self._new_families -= {record.family for record in layers.recorded.values()}
        self._writers = {layer: {record.vdi} for layer, record in layers.recorded.items()}
        """The disks that may have written each layer."""
        self._taken_of: dict[int, set[int]] = defaultdict(set)
        """The later maps that are snapshots of known disks -> the ids of those disks."""
        for disk in disks:
            if disk.summary:
                self._learn_from(disk.record, disk.summary)
        snapshots = set(self._taken_of)
        for each in later:
            if not each.is_snapshot:
                snapshots.update(self._snapshots_of(each.summary))
        self._possible = [each for each in later if each.summary.id not in snapshots]
        """The later maps that a disk may have had last."""

    def _learn_from(self, record: VdiRecord, own: MapSummary) -> None:
        for layer in own.layers:
            # After a swap, the records of its own layers name another disk.
            if layer not in self._layers.recorded or layer >= own.id:
                self._writers.setdefault(layer, set()).add(record.id)
        for snapshot in self._snapshots_of(own):
            self._taken_of[snapshot].add(record.id)

    def doubt_about(self, disk: KnownDisk) -> Doubt | None:
        """Return why a disk's record may lead to former contents, or None if it does not."""
        record, own = disk.record, disk.summary
        if not self._restore.covers(record.map):
            return None  # It got this map after the restore.
        later = [each for each in self._possible if self._came_after(disk, each.summary.id)]
        if own is None and record.maps:
            # If it was deleted, any new disk may have taken its name.
            return Doubt(GONE, _ids(self._related(disk, later) or later))
        if own is None or not any(map(self._restore.covers, own.layers)):
            reason, maps = FILLED, [each for each in later if not self._is_first(each.summary)]
        else:
            differing = [each for each in later if not _is_same(own, each.summary)]
            reason, maps = REPLACED, self._related(disk, differing)
        return Doubt(reason, _ids(maps)) if maps else None

    def successors(self, found: LaterMap) -> tuple[int, ...]:
        """Return the maps that may have replaced that of a found disk."""
        own = found.summary
        last = max(own.id, *own.layers)
        family = (each for each in self._possible if each.family == found.family)
        later = (each for each in family if each.summary.id > last)
        return _ids(each for each in later if not _is_same(own, each.summary))

    def _came_after(self, disk: KnownDisk, later: int) -> bool:
        """Return whether a map is younger than every sign that the disk still used its own."""
        record, named = disk.record, disk.summary.layers if disk.summary else ()
        if made := self._layers.recorded.get(later):
            # The metadata knows whose it is: it was deleted, or was still being made.
            is_written_since = not all(map(self._restore.covers, named))
            if made.vdi != record.id or is_written_since:
                return False
        used = (record.map, record.layer, *named)
        return not any(layer > later and self._restore.covers(layer) for layer in used)

    def _related(self, disk: KnownDisk, later: Iterable[LaterMap]) -> list[LaterMap]:
        """Return the maps that a rollback, a move or an update of this disk could have made."""
        snapshots = [*disk.snapshots, *self._later_snapshots(disk)]
        tags = {tag_of(disk.record.map), *(tag_of(each.id) for each in snapshots)}
        return [
            each
            for each in later
            if tag_of(each.summary.id) in tags
            and each.family not in self._new_families
            and self._may_descend(each.summary, disk.record.id, snapshots)
        ]

    def _later_snapshots(self, disk: KnownDisk) -> list[MapSummary]:
        vdi, own = disk.record.id, disk.summary
        later = (each.summary for each in self._later[tag_of(disk.record.map)])
        return [
            each
            for each in later
            if vdi in self._taken_of[each.id]
            or (own and _is_same(own, each))
            or (each.may_be_snapshot and vdi in self._writers.get(self._last_known(each), ()))
        ]

    def _last_known(self, summary: MapSummary) -> int:
        """Return a map's youngest layer whose writer is known, or 0."""
        return max((layer for layer in summary.layers if layer in self._writers), default=0)

    def _may_descend(self, later: MapSummary, vdi: int, snapshots: Iterable[MapSummary]) -> bool:
        shared = self._last_known(later)
        if not shared or vdi in self._writers[shared]:
            return True  # A map that was wholly overwritten may be anybody's.
        # Another disk wrote that layer, so this one can only have it from one of its snapshots.
        sources = [each for each in snapshots if each.id < later.id and shared in each.layers]
        if shared == max(later.layers):
            # Nothing was written since, so the map is a copy of the snapshot's.
            return any(later.layers == each.layers for each in sources)
        return bool(sources)

    def _is_first(self, summary: MapSummary) -> bool:
        """Return whether a map is that of a disk which was created empty."""
        return (
            summary.id in self._with_data
            and summary.id <= min(summary.layers)
            and tag_of(summary.id) == first_tag(serial_of(summary.id), summary.pool)
        )

    def _snapshots_of(self, disk: MapSummary) -> Iterator[int]:
        """Yield the later maps that are earlier states of a disk, going back one by one."""
        for each in self._later[tag_of(disk.id)]:
            if self._is_snapshot_of(disk, each.summary):
                yield each.summary.id
                disk = replace(disk, layers=each.summary.layers)

    def _is_snapshot_of(self, disk: MapSummary, later: MapSummary) -> bool:
        """Return whether a disk went on in a layer that was opened together with a later map."""
        if not later.may_be_snapshot or later.pool != disk.pool:
            return False
        added = [layer for layer in disk.layers - later.layers if layer < later.id]
        if len(added) != 1:
            return False
        opened, before = added[0], max(disk.id, *later.layers)
        # These open a layer too, and a rollback may have been the next thing to take an id.
        is_exported = opened in self._layers.recorded and later.id not in self._layers.recorded
        is_of_clone = disk.id not in self._with_data and self._is_next(disk.id, opened)
        is_of_restore = serial_of(opened) - serial_of(before) >= least_layer_gap(serial_of(before))
        if opened <= before or is_exported or is_of_clone or is_of_restore:
            return False
        return self._is_next(opened, later.id)

    def _is_next(self, first: int, second: int) -> bool:
        """Return whether no map of their family can have got an id between two layers."""
        last = first
        for at in range(bisect_right(self._seen, first), bisect_left(self._seen, second)):
            layer = self._seen[at]
            is_related_map = layer in self._layers.with_maps and tag_of(layer) == tag_of(first)
            if is_related_map or not _is_adjacent(last, layer):
                return False
            last = layer
        return _is_adjacent(last, second)


def _is_adjacent(first: int, second: int) -> bool:
    serial, pool = serial_of(first), pool_of_layer(second)
    sizes = (None, capacity_of(second))
    return any(next_serial(serial, pool, size) == serial_of(second) for size in sizes)


def _is_same(one: MapSummary, other: MapSummary) -> bool:
    return (one.pool, one.layers, one.digest) == (other.pool, other.layers, other.digest)


def _ids(maps: Iterable[LaterMap]) -> tuple[int, ...]:
    """Return the ids, youngest first. A map that only repeats the one before it is left out."""
    kept: list[MapSummary] = []
    for summary in sorted((each.summary for each in maps), key=lambda each: each.id):
        if not (kept and _is_same(kept[-1], summary)):
            kept.append(summary)
    return tuple(each.id for each in reversed(kept))
