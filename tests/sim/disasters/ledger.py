"""What was flushed, which drives hold it, and what was given up: the model behind I19.

Each write fills a block that its disk never had before, with a *stamp* that names the disk and
the write. So any file, backup or drive can be described by the set of its stamps.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import closing
from typing import NamedTuple

from fakes.changing_maps import map_in
from fakes.drive import SegmentView
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object, is_map_object, map_object
from sheepfs.core.records import VdiRecord
from sim.directories import copy_of
from sim.disasters.etcds import EtcdCluster
from sim.disasters.product import KEYS
from sim.disasters.site import DisasterSite, node_on
from sim.hosts import Drive, Host

OBJECTS = 3
"""Of each disk."""
_STAMP = struct.Struct("<8sII")
_MAGIC = b"disaster"


class Stamp(NamedTuple):
    """A write. `disk` is the simulation's own number, since the product's ids may repeat."""

    disk: int
    number: int

    def __repr__(self) -> str:
        return f"d{self.disk}#{self.number}"

    @property
    def offset(self) -> int:
        block, index = divmod(self.number, OBJECTS)
        return index * OBJECT_SIZE + block * BLOCK_SIZE

    def block(self) -> bytes:
        return _STAMP.pack(_MAGIC, *self) * (BLOCK_SIZE // _STAMP.size)


def stamps_in(data: bytes, offset: int) -> set[Stamp]:
    """Return the stamps in a range of a disk. Each block must be empty, or whole and in place."""
    found = set()
    for start in range(0, len(data), BLOCK_SIZE):
        block = bytes(data[start : start + BLOCK_SIZE])
        if block != bytes(BLOCK_SIZE):
            stamp = Stamp(*_STAMP.unpack_from(block)[1:])
            is_right = block == stamp.block() and stamp.offset == offset + start
            assert is_right, f"nobody wrote {block[:32]!r} at {offset + start}"
            found.add(stamp)
    return found


def disk_called(name: str) -> int | None:
    """Return the number in a name like `d7-new.raw`; None for a disk that adoption has named."""
    return int(name[1:].partition("-")[0]) if name.startswith("d") else None


def check_owner(name: str, stamps: Collection[Stamp]) -> None:
    """A file or a backup has the data of one disk only, and of the disk that its name says."""
    owners = {disk_called(name), *(stamp.disk for stamp in stamps)} - {None}
    assert len(owners) <= 1, f"I19: {name} returns another disk's bytes: {sorted(stamps)}"


class Holdings(NamedTuple):
    """What a drive has outside its quarantine.

    Attributes:
        stamps: by the id of their data object.
        named: the ids of the data objects that each map object names.
    """

    stamps: dict[int, set[Stamp]]
    named: dict[int, set[int]]


def holdings_of(drive: Drive) -> Holdings:
    """Read a drive behind the back of its daemon."""
    found = Holdings({}, {})
    if node_on(drive) is None:
        return found
    with closing(SegmentView(copy_of(drive.disk), drive.world.sizes)) as view:
        for oid in view.oids():
            if is_map_object(oid):
                layers = struct.unpack_from(f"<{OBJECTS}Q", view.blocks(oid, [0])[0])
                found.named[oid] = {data_object(at, i) for i, at in enumerate(layers) if at}
            else:
                rows = map(_STAMP.unpack_from, view.blocks(oid, view.places(oid)))
                found.stamps[oid] = {Stamp(*row[1:]) for row in rows if row[0] == _MAGIC}
    return found


def _paths(drives: Collection[Holdings]) -> set[tuple[int, Stamp]]:
    """Return each map object with each stamp that it leads to, using only these drives."""
    named = {(m, oid) for drive in drives for m, oids in drive.named.items() for oid in oids}
    return {(m, s) for m, oid in named for drive in drives for s in drive.stamps.get(oid, ())}


class Ledger:
    """See the module.

    Attributes:
        flushed: the writes that a VM has seen flushed.
        changed: the disks that users have worked on since the first fault.
        damaged: the disks of which a loss was allowed because of a drive.
    """

    def __init__(self, site: DisasterSite) -> None:
        self.flushed: set[Stamp] = set()
        self.changed: set[int] = set()
        self.damaged: set[int] = set()
        self._site = site
        self._writes = Counter[int]()
        self._given_up: list[tuple[set[Stamp], EtcdCluster | None]] = []
        self._etcd_of: dict[str, list[EtcdCluster]] = {}
        self._given_up_elsewhere: list[tuple[set[Stamp], EtcdCluster]] = []

    def next_stamp(self, disk: int) -> Stamp:
        self.changed.add(disk)
        self._writes[disk] += 1
        return Stamp(disk, self._writes[disk] - 1)

    @property
    def used_bytes(self) -> int:
        """How far any write has gone into an object."""
        return (max(self._writes.values(), default=0) // OBJECTS + 1) * BLOCK_SIZE

    def give_up(self, stamps: Iterable[Stamp], why: str, etcd: EtcdCluster | None = None) -> None:
        """Allow the loss of some writes; with `etcd`, only if the site goes on from that etcd."""
        self._given_up.append((set(stamps), etcd))
        if etcd and (timeline := map_in(etcd, KEYS).timeline):
            self._etcd_of.setdefault(timeline, []).append(etcd)
        self._site.history.say("ledger", f"{why}: {sorted(self._given_up[-1][0])} may be lost")

    def stored_only_on(self, hosts: Collection[Host]) -> set[Stamp]:
        """Return the writes of which no other host has a copy."""
        here: set[Stamp] = set()
        elsewhere: set[Stamp] = set()
        for host in self._site.hosts:
            for drive in host.drives:
                (here if host in hosts else elsewhere).update(*holdings_of(drive).stamps.values())
        return here - elsewhere

    def give_up_drives(
        self,
        why: str,
        *,
        lost: Collection[Drive] = (),
        rewound: Collection[Drive] = (),
        etcd: EtcdCluster | None = None,
        in_favour_of: EtcdCluster | None = None,
    ) -> None:
        """Allow the loss of what some map leads to only with the help of some drives.

        Args:
            rewound: these drives only lose their writes on another side. That is no excuse for
                losing a disk which nobody has changed on any side.
            etcd: see `give_up`.
            in_favour_of: if the site goes on from this etcd, its disks must keep all that the
                other drives hold of them.
        """
        held = {drive: holdings_of(drive) for drive in self._site.nodes}

        def paths_without(*drives: Drive) -> set[tuple[int, Stamp]]:
            return _paths([holdings for drive, holdings in held.items() if drive not in drives])

        every, left = paths_without(), paths_without(*lost, *rewound)
        stamps = {stamp for _, stamp in every - paths_without(*lost)}
        stamps |= {stamp for _, stamp in every - left if stamp.disk in self.changed}
        if in_favour_of:
            records = [kv for key, kv in in_favour_of.keys.items() if key.startswith(KEYS.vdis)]
            maps = {map_object(VdiRecord.decode(kv.value).map, 0) for kv in records}
            self._given_up_elsewhere.append((stamps, in_favour_of))
            stamps = stamps - {stamp for oid, stamp in left if oid in maps}
        self.damaged |= {stamp.disk for stamp in stamps}
        self.give_up(stamps, why, etcd)

    def owed(self) -> set[Stamp]:
        """Return the writes that the site must serve."""
        kept = [None, *self._site.etcd.ancestry]
        # A restore from older metadata also continues the timelines that the drives bring along.
        for timeline in self._site.map().chain:
            kept += self._etcd_of.get(timeline.id, ())
        return self.flushed.difference(
            *(stamps for stamps, etcd in self._given_up if etcd in kept),
            *(stamps for stamps, etcd in self._given_up_elsewhere if etcd not in kept),
        )
