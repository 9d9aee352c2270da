"""The file format of a metadata export, and the changes needed to import it into another etcd.

Always holds:
- The file has all unleased keys as of one revision, and a checksum over them.
- Ids are never reused (I4): an import skips past all numbers that may have been allocated after the
  export. The gaps are fixed, so that the same file gives the same keys.
- Tokens stay above those that data directories remember: the base of `fencing` is set beyond the
  revision of the export, as the new etcd counts from 1.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, TypeVar

from xxhash import xxh3_128_hexdigest

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.counters import COUNTERS
from sheepfs.core.errors import MALFORMED, ProtocolError, SheepError, UsageError
from sheepfs.core.features import DISK_CLASSES
from sheepfs.core.geometry import CLASS_STRIDE, MAX_SERIAL, STRIDE
from sheepfs.core.keys import Keys
from sheepfs.core.names import snapshot_file
from sheepfs.core.quoting import cause, excerpt
from sheepfs.core.records import (
    ClusterConfig,
    FencingRecord,
    NameRecord,
    NodeRecord,
    Record,
    SecurityRecord,
    SnapshotRecord,
    TrashRecord,
    VdiRecord,
)
from sheepfs.core.restore import Restore
from sheepfs.core.seen import HighestSeen
from sheepfs.core.timeline import EXPORT, MEMBER, Numbers, Origin, Timeline

_R = TypeVar("_R", bound=Record)
WHAT = "sheepfs metadata"
FORMAT = 1
TOKEN_GAP = 1 << 40
"""More revisions than an etcd does between an export and its loss."""
GENERATION_GAP = 1 << 16
"""Likewise for the attaches of one VDI; there are 2^24 generations."""
MAX_GENERATION = COUNTERS["generation"].last
EPOCH_GAP = 1 << 20
"""Lineages in the data directories are epochs."""
ID_GAPS = {"node": 1 << 10, "vdi": 1 << 16, "layer": 1 << 16}
"""The least. A cluster that has used more ids skips as many again, up to `_BUSY_GAPS`."""
_SNAPSHOTS = 1 << 21
"""17 days of hourly snapshots of 5,000 disks."""
_BUSY_GAPS = {"node": 1 << 16, "vdi": _SNAPSHOTS, "layer": 2 * _SNAPSHOTS}
_WIDE_GAP = STRIDE * _SNAPSHOTS
_CLASS_GAP = 2 * CLASS_STRIDE * _SNAPSHOTS
"""Layers with a device class use serials faster."""
_KEYS = Keys("x")
_LEASED = tuple(
    key.removeprefix(_KEYS.root)
    for key in (
        *(_KEYS.alive, _KEYS.ended, _KEYS.leader),
        *(_KEYS.locks, _KEYS.requests, _KEYS.building),
    )
)
_IMPORTING = _KEYS.importing.removeprefix(_KEYS.root)
_CONFIG = _KEYS.config.removeprefix(_KEYS.root)
_SECURITY = _KEYS.setting("security").removeprefix(_KEYS.root)
_MAP = _KEYS.map.removeprefix(_KEYS.root)
_UNADOPTED = _KEYS.unadopted.removeprefix(_KEYS.root)
_FOUND = re.compile(r"(.*@)?found-[0-9a-f]+\.raw")
_FENCING = _KEYS.fencing.removeprefix(_KEYS.root)


_START = re.compile(r'\s*\{\s*"(what|format|cluster|name|created|revision|keys|site|checksum)"')
"""Any field may come first: tools such as jq sort them."""


def check_start(data: bytes) -> None:
    """Refuse a file by its first bytes, so that a disk image is not read into memory.

    Raises:
        ProtocolError: no export starts like this.
    """
    if not data:
        raise ProtocolError("this is not an export of sheepfs metadata: it is empty")
    if not _START.match(data[:4096].decode(json.detect_encoding(data), errors="replace")):
        packed = data.startswith((b"\x1f\x8b", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd", b"BZh"))
        hint = ": it is compressed, so unpack it first" if packed else ""
        raise ProtocolError(f"this is not an export of sheepfs metadata{hint}")


@dataclass(frozen=True, slots=True)
class Export:
    """What a file holds.

    Attributes:
        cluster: unique id of the cluster.
        name: the cluster's name in etcd.
        created: when it was exported, in seconds since 1970; informational.
        revision: the etcd revision at which the keys were read.
        keys: without the cluster's prefix -> value.
        site: what else a restore on new systems needs (docs/internals/restore.md). Older releases
            ignore it.
    """

    cluster: str
    name: str
    created: float
    revision: int
    keys: Mapping[str, bytes]
    site: Mapping[str, str] = dataclasses.field(default_factory=dict)

    def encode(self) -> bytes:
        """Return the file."""
        body = self._body()
        return json.dumps({**body, "checksum": _checksum(body)}, indent=1).encode() + b"\n"

    @property
    def checksum(self) -> str:
        """Identifies this export."""
        return _checksum(self._body())

    def _body(self) -> dict[str, Any]:
        return {
            "what": WHAT,
            "format": FORMAT,
            "cluster": self.cluster,
            "name": self.name,
            "created": self.created,
            "revision": self.revision,
            "keys": {
                key: value.decode(errors="surrogateescape")
                for key, value in sorted(self.keys.items())
            },
            **({"site": dict(self.site)} if self.site else {}),
        }

    @classmethod
    def decode(cls, data: bytes) -> Export:
        """Parse and check a file.

        Raises:
            ProtocolError: it is no such file, cut short, altered, or of a newer format.
        """
        try:
            body = json.loads(data)
            if body.get("what") != WHAT:
                raise ProtocolError("this is not an export of sheepfs metadata")
            if body["format"] != FORMAT:
                raise ProtocolError(
                    f"the export has format {excerpt(body['format'])}; this version knows {FORMAT}"
                )
            if body.pop("checksum") != _checksum(body):
                raise ProtocolError("the checksum does not match: the export was altered")
            export = cls(
                str(body["cluster"]),
                str(body["name"]),
                float(body["created"]),
                int(body["revision"]),
                {key: text.encode(errors="surrogateescape") for key, text in body["keys"].items()},
                {name: str(text) for name, text in body.get("site", {}).items()},
            )
        except MALFORMED as error:
            raise ProtocolError(
                f"this is not an export of sheepfs metadata, or not all of it: {cause(error)}"
            ) from error
        export.check()
        return export

    def check(self) -> None:
        """Check that the keys are those of a whole cluster.

        Raises:
            ProtocolError: they are not, or an essential record cannot be read.
        """
        for key in self.keys:
            if key.startswith(_LEASED) or key in ("", _IMPORTING):
                raise ProtocolError(f"the export has a key {excerpt(key)}, which is never exported")
        if _CONFIG not in self.keys:
            raise ProtocolError("the export has no 'config': it is not of a whole cluster")
        found = {ClusterConfig.decode(self.keys[_CONFIG]).cluster}
        if _MAP in self.keys:
            found.add(ClusterMap.decode(self.keys[_MAP]).cluster)
        if found != {self.cluster}:
            raise ProtocolError("the export has keys of another cluster")
        for key, value in self.keys.items():
            if key.startswith("nodes/"):
                NodeRecord.decode(value)
        for what in ID_GAPS:
            self.counter(what)
        self.fencing()

    def counter(self, what: str) -> int:
        """Return the last id given out (ProtocolError)."""
        value = self.keys.get(f"counters/{what}", b"0")
        if not value.isdigit() or len(value) > 20:
            raise ProtocolError(f"the export has {excerpt(value)} as counter {what!r}")
        return int(value)

    def cluster_map(self) -> ClusterMap:
        """Return the cluster map; one of epoch 0 if there is none (ProtocolError)."""
        encoded = self.keys.get(_MAP)
        return ClusterMap.decode(encoded) if encoded else ClusterMap(0, self.cluster)

    def epoch(self) -> int:
        """Return the epoch of the cluster map; 0 if there is none (ProtocolError)."""
        return self.cluster_map().epoch

    def cold_pools(self) -> set[int]:
        """Return the cold pools whose stripes the cluster map has (ProtocolError)."""
        return set(self.cluster_map().cold)

    def position(self) -> int:
        """Return a number that is higher in each later export of one chain of timelines."""
        return self.fencing().token(self.revision)

    def fencing(self) -> FencingRecord:
        """Return the starting values of tokens and generations (ProtocolError)."""
        value = self.keys.get(_FENCING)
        return FencingRecord() if value is None else FencingRecord.decode(value)


def least_layer_gap(serial: int) -> int:
    """Return how many serials any version's import has skipped, if this one was issued before."""
    return ID_GAPS["layer"] if serial <= MAX_SERIAL else _WIDE_GAP


def _skipped(what: str, last: int) -> int:
    gap = max(ID_GAPS[what], min(last, _BUSY_GAPS[what]))
    return last + (_WIDE_GAP if what == "layer" and last + gap > MAX_SERIAL else gap)


def beyond(used: Numbers, cluster_map: ClusterMap) -> Numbers:
    """Return numbers past all that a cluster may have issued after these.

    Raises:
        UsageError: numbers would run out.
    """
    ids = {what: _skipped(what, getattr(used, what)) for what in ID_GAPS}
    if DISK_CLASSES in cluster_map.requires:
        ids["layer"] = used.layer + _CLASS_GAP
    for what, last in ids.items():
        if last > COUNTERS[what].last:
            raise UsageError(f"the ids of {what}s are used up: they cannot be imported once more")
    generation = used.generation + GENERATION_GAP
    if generation + GENERATION_GAP > MAX_GENERATION:
        raise UsageError("generations of attaches are used up: copy the data to a new cluster")
    epoch = COUNTERS["epoch"].checked(used.epoch + EPOCH_GAP)
    return Numbers(epoch, used.token + TOKEN_GAP, generation, **ids)


def first_keys(timeline: Timeline) -> dict[str, bytes]:
    """Return the keys that make a timeline's numbers begin at `first`, and hold its writers."""
    first, origin = timeline.first, timeline.origin
    fencing = FencingRecord(first.token, first.generation)
    if timeline.id:
        fencing = dataclasses.replace(
            fencing, timeline=timeline.id, parent=origin.timeline, parent_position=origin.position
        )
    counters = {f"counters/{what}": b"%d" % getattr(first, what) for what in ID_GAPS}
    return {**counters, _FENCING: fencing.encode(), _UNADOPTED: b"%d" % first.epoch}


def imported(
    export: Export, timeline: str = "", began: float = 0.0, kind: str = EXPORT
) -> dict[str, bytes]:
    """Return the keys with which a cluster goes on from some metadata, without their prefix.

    Args:
        timeline: the id of the timeline to begin. Without one, the keys complete an import that an
            earlier release has begun.
        kind: where the metadata is from.

    Raises:
        UsageError: numbers would run out.
    """
    found, fencing = export.cluster_map(), export.fencing()
    generation = max([fencing.generation, *_generations(export)])
    ids = {what: export.counter(what) for what in ID_GAPS}
    first = beyond(Numbers(found.epoch, export.position(), generation, **ids), found)
    origin = Origin(kind, found.timeline, export.position(), names_digest(export))
    own, parents = Timeline(timeline, found.epoch, first, origin, began), found.chain
    if found.awaits_saved_maps and parents:
        # This metadata has served nothing since its own recovery, so that recovery starts over.
        own = parents[-1]._replace(id=timeline, first=first, began=began)
        parents = parents[:-1]
    restored = dataclasses.replace(
        found, epoch=first.epoch, unwritten={}, restore=_hold(export, found, own),
        chain=(*parents, own) if timeline else found.chain,
    )  # fmt: skip
    keys = {**export.keys, **first_keys(own), _MAP: restored.encoded}
    if _SECURITY in keys and kind != MEMBER:
        # Users belong to an etcd, and the new one has none.
        security = SecurityRecord.decode(keys[_SECURITY])
        keys[_SECURITY] = dataclasses.replace(security, etcd_users=False).encode()
    return keys


def _hold(export: Export, found: ClusterMap, timeline: Timeline) -> Restore:
    """Return what holds collection (sheepfs.recovery.hold)."""
    known = HighestSeen(found.epoch, export.position(), export.counter("layer"))
    was_in_use = not all(record.clean for _, record in _records(export, "vdis/", VdiRecord))
    was_in_use |= any(key.startswith("trash/") for key in export.keys)
    # A member of etcd counts as up to date until a drive shows a later change.
    was_in_use &= timeline.origin.kind != MEMBER
    seen = HighestSeen()
    if earlier := found.restore:
        # Its doubts stay: the counters have skipped what it did not know.
        known = (
            earlier.known if found.awaits_saved_maps else earlier.known._replace(epoch=found.epoch)
        )
        was_in_use |= earlier.was_in_use
        # Nodes that run through this recovery will not say again what they have seen.
        seen = earlier.seen._replace(epoch=0)
    return Restore(timeline.first.epoch, timeline.first.epoch, known, seen, was_in_use)


def names_digest(export: Export) -> str:
    """Return a checksum of which name leads to which map, apart from what an adoption has found."""
    items = [each for each in named_maps(export) if not _FOUND.fullmatch(each.name)]
    rows = sorted((each.name, each.trashed, each.map) for each in items)
    return xxh3_128_hexdigest(json.dumps(rows).encode())


@dataclass(frozen=True, slots=True)
class NamedMap:
    """A VDI or snapshot of an export, and where its map is.

    Attributes:
        name: `vm1.raw` or `vm1@daily.raw`.
        trashed: it is in the trash.
        map: layer id of its map objects.
        maps: bit i is set when map object i exists.
    """

    name: str
    trashed: bool
    map: int
    maps: int
    size: int
    copies: int
    family: int
    id: int = 0
    is_snapshot: bool = False


def named_maps(export: Export) -> list[NamedMap]:
    """Return all VDIs and snapshots that can be read, by name; those in the trash last."""
    names = {
        key.removeprefix("vdi-names/"): record.name
        for key, record in _records(export, "vdi-names/", NameRecord)
    }
    found = [
        _named(key.removeprefix("vdis/"), False, record)
        for key, record in _records(export, "vdis/", VdiRecord)
    ]
    for key, snapshot in _records(export, "snapshots/", SnapshotRecord):
        owner, _, tag = key.removeprefix("snapshots/").partition("/")
        name = names.get(owner, f"vdi-{owner}")
        found.append(_named(snapshot_file(name, tag), False, snapshot))
    for _, item in _records(export, "trash/", TrashRecord):
        kind = SnapshotRecord if item.tag else VdiRecord
        try:
            record = kind.decode(item.record.encode(errors="surrogateescape"))
        except ProtocolError:
            continue
        name = snapshot_file(item.name, item.tag) if item.tag else item.name
        found.append(_named(name, True, record))
    return sorted(found, key=lambda one: (one.trashed, one.name))


def _named(name: str, trashed: bool, record: VdiRecord | SnapshotRecord) -> NamedMap:
    return NamedMap(
        name, trashed, record.map, record.maps, record.size, record.copies, record.family,
        record.id, isinstance(record, SnapshotRecord),
    )  # fmt: skip


def _records(export: Export, prefix: str, kind: type[_R]) -> list[tuple[str, _R]]:
    found = []
    for key, value in export.keys.items():
        if key.startswith(prefix):
            with suppress(SheepError):
                found.append((key, kind.decode(value)))
    return found


def _generations(export: Export) -> list[int]:
    """Return the generations of all VDIs, also of those in the trash."""
    found = [record.last_generation for _, record in _records(export, "vdis/", VdiRecord)]
    for _, item in _records(export, "trash/", TrashRecord):
        if not item.tag:
            try:
                record = VdiRecord.decode(item.record.encode(errors="surrogateescape"))
            except ProtocolError:
                continue
            found.append(record.last_generation)
    return found


def _checksum(body: dict[str, Any]) -> str:
    fields = {key: value for key, value in body.items() if key != "checksum"}
    return xxh3_128_hexdigest(json.dumps(fields, sort_keys=True).encode())
