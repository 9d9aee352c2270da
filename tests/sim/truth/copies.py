"""Counts the copies of all data, from the disks' maps on the drives and the nodes' stores."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from itertools import count
from typing import NamedTuple

from fakes.changing_maps import map_in
from fakes.drive import Drive, SegmentView
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import (
    MAP_ENTRIES_PER_BLOCK,
    MAP_ENTRIES_PER_OBJECT,
    data_object,
    describe_oid,
    index_of,
    map_object,
    pool_of,
)
from sheepfs.core.keys import Keys
from sheepfs.core.map_page import owned, parse_pages
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.core.runs import set_bits
from sheepfs.metadata.loss_records import Loss, LossRecord
from sim.machine import SimEtcdServer
from sim.world import SimNode
from storaged.wiring import Services

Daemons = Mapping[SimNode, Services]
"""Those that run."""


class Shortfall(NamedTuple):
    """An object that lacks copies. `version` is that of its newest copy, or 0 if it has none."""

    text: str
    version: int
    is_at_rest: bool


def listed(etcd: SimEtcdServer, keys: Keys) -> dict[str, VdiRecord | SnapshotRecord]:
    """Return the disks by name, and the snapshots by their disk's id and their tag."""
    return {
        key.removeprefix(prefix): kind.decode(kv.value)
        for prefix, kind in ((keys.vdis, VdiRecord), (keys.snapshots, SnapshotRecord))
        for key, kv in etcd.keys.items()
        if key.startswith(prefix)
    }


def view_of(node: SimNode) -> AbstractContextManager[SegmentView]:
    """Open a node's drive, without taking descriptors that its daemon would get otherwise."""
    disk = copy.copy(node.disk)
    disk._fds, disk._next_fd = {}, count(1000)
    return Drive(disk).view()


class CopyCount:
    """Finds the data of one etcd's disks that lacks copies."""

    def __init__(self, etcd: SimEtcdServer, keys: Keys) -> None:
        self._etcd = etcd
        self._keys = keys
        self._named: dict[tuple[int, int], list[int]] = {}
        """A map object and its version -> the data objects that it names."""

    def shortfalls(self, daemons: Daemons, *, is_in_recovery: bool = False) -> Iterator[Shortfall]:
        """Describe each object that has fewer copies than its disk or snapshot lists.

        Args:
            is_in_recovery: maps may name deleted data. I19 judges objects without any copy then.
        """
        if self._keys.map not in self._etcd.keys:
            return
        cluster_map, records = map_in(self._etcd, self._keys), listed(self._etcd, self._keys)
        maps = {
            name: [map_object(record.map, index) for index in set_bits(record.maps)]
            for name, record in records.items()
        }
        holders = {
            oid: _current_copies(oid, daemons, cluster_map, is_at_rest=False)
            for oids in maps.values()
            for oid in oids
        }
        named = self._read_maps(holders)
        for name, record in records.items():
            is_at_rest = isinstance(record, SnapshotRecord) or record.clean
            for oid in (each for own in maps[name] for each in (own, *named[own])):
                found = _current_copies(oid, daemons, cluster_map, is_at_rest=is_at_rest)
                if not found and (is_in_recovery or self._is_given_up(oid, record)):
                    continue
                if len(found) < record.copies:
                    text = f"{describe_oid(oid)} of {name} has fewer than {record.copies} copies"
                    yield Shortfall(text, max(found.values(), default=0), is_at_rest)

    def _is_given_up(self, oid: int, record: VdiRecord | SnapshotRecord) -> bool:
        """Return whether an operator has accepted an object's loss, and health reminds of that."""
        stored = (kv for key, kv in self._etcd.keys.items() if key.startswith(self._keys.losses))
        losses = (Loss(LossRecord.decode(kv.value)) for kv in stored)
        return any(
            loss.covers(oid) or record.family in loss.doubtful_maps
            for loss in losses
            if record.family in loss.families
        )

    def _read_maps(self, holders: Mapping[int, Mapping[SimNode, int]]) -> dict[int, list[int]]:
        """Return what each map object names. Opening a drive is costly, so each opens only once."""
        newest = {oid: max(versions.values(), default=0) for oid, versions in holders.items()}
        self._named = {each: self._named[each] for each in newest.items() if each in self._named}
        for node in dict.fromkeys(node for versions in holders.values() for node in versions):
            unread = [
                (oid, version)
                for oid, version in newest.items()
                if (oid, version) not in self._named and holders[oid].get(node) == version
            ]
            if unread:
                self._read_drive(node, unread)
        return {oid: self._named.get((oid, version), []) for oid, version in newest.items()}

    def _read_drive(self, node: SimNode, unread: list[tuple[int, int]]) -> None:
        """Skip a map that is damaged here or not yet logged: another drive or look will read it."""
        with suppress(SheepError, OSError), view_of(node) as view:
            for oid, version in unread:
                with suppress(SheepError):
                    if view.version(oid) == version:
                        self._named[oid, version] = list(_named_by(view, oid))


def _named_by(view: SegmentView, oid: int) -> Iterator[int]:
    numbers = list(view.places(oid))
    for number, page in zip(numbers, view.blocks(oid, numbers), strict=True):
        if isinstance(page, SheepError):
            raise page
        first = index_of(oid) * MAP_ENTRIES_PER_OBJECT + number * MAP_ENTRIES_PER_BLOCK
        for index, layer in owned(parse_pages(page), first):
            yield data_object(layer, index)


def _current_copies(
    oid: int, daemons: Daemons, cluster_map: ClusterMap, *, is_at_rest: bool
) -> dict[SimNode, int]:
    """Return the nodes that have an object up to date, with the version of each.

    Unless its disk `is_at_rest`, the members may differ by writes that are not complete (I2, I7).
    """
    versions = {
        node: entry.version
        for node, services in daemons.items()
        if (entry := services._objects._catalog.get(oid))
    }
    members = cluster_map.group(oid).sync if pool_of(oid) in cluster_map.pools else ()
    served = [v for node, v in versions.items() if daemons[node]._announcer.node in members]
    needed = (max if is_at_rest else min)(served, default=0)
    return {node: version for node, version in versions.items() if version >= needed}
