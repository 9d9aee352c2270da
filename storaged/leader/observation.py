"""The leader's snapshot of etcd: the inputs of a decision.

Always holds: an unreadable record is logged and skipped; it does not block the others.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TypeVar, cast

from sheepfs.core.clustermap import HOT, ClusterMap
from sheepfs.core.cold_records import ColdPoolRecord
from sheepfs.core.counters import COUNTERS
from sheepfs.core.errors import ProtocolError, SheepError, UnreachableError, UsageError
from sheepfs.core.features import REQUIRED
from sheepfs.core.group_counts import SETTING, GroupsRecord
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue
from sheepfs.core.pools import POOLS
from sheepfs.core.racks import RackRecord
from sheepfs.core.records import AcceptedLoss, AliveRecord, ClassesRecord, NodeWish, Patience
from sheepfs.core.stripes import COLD_POOLS, Code
from sheepfs.metadata.store import Store
from sheepfs.metadata.stored_map import StoredMap, last_known, resolve
from storaged.leader.decision import DEFAULT_PATIENCE
from storaged.leader.mirror import Mirror
from storaged.leader.reachability import Run

Complain = Callable[[str, SheepError], None]
"""Called with a log format and the error to fill in."""

_POOLS = frozenset(map(str, POOLS))
_NodeRecord = TypeVar("_NodeRecord", AliveRecord, NodeWish, RackRecord)
_UNREADABLE = {
    AliveRecord: "a daemon of another version wants to join: %s",
    NodeWish: "cannot read a node's settings: %s",
    RackRecord: "cannot read a node's rack: %s",
}


@dataclass(frozen=True, slots=True)
class EtcdState:
    """What etcd held.

    `accepted_revision`: revision of the accepted-loss record; 0: there is none. `ended`: earlier
    runs that lost nothing: the node's current run has all their changes. `classes`: the class
    rules that could be read, with the keys of `ClusterMap.class_rules`. `cold_closed`: each cold
    pool that has a record -> its `closed`.
    """

    map: ClusterMap
    stored: StoredMap | None = None
    alive: Mapping[int, AliveRecord] = field(default_factory=dict)
    pools: frozenset[int] = frozenset()
    wishes: Mapping[int, NodeWish] = field(default_factory=dict)
    accepted: AcceptedLoss | None = None
    accepted_revision: int = 0
    patience: Patience = DEFAULT_PATIENCE
    ended: frozenset[Run] = frozenset()
    cold_pools: Mapping[int, Code] = field(default_factory=dict)
    classes: Mapping[str, str] = field(default_factory=dict)
    cold_closed: Mapping[int, int] = field(default_factory=dict)
    racks: Mapping[int, RackRecord] = field(default_factory=dict)
    groups: GroupsRecord = field(default_factory=GroupsRecord)
    counters: Mapping[str, int] = field(default_factory=dict, compare=False)
    """Each snapshot changes them, which is no reason to decide again."""
    mirror: Mirror = field(default_factory=Mirror, compare=False)

    @property
    def map_revision(self) -> int:
        """That of the key `map`; 0: there is none."""
        return self.stored.revision if self.stored else 0


async def look(
    store: Store, keys: Keys, known: EtcdState, revision: int | None, complain: Complain
) -> EtcdState | None:
    """Read the inputs of a decision; None if the leader key is no longer at `revision`.

    Without a `revision` that key is not checked. An unchanged map is not sent again, nor are
    the records of nodes.

    Raises:
        UnreachableError: etcd does not answer.
        ProtocolError: the map is of a format that this version does not know, or the cluster is
            not in etcd.
    """
    single = (keys.leader, keys.accepted_loss, keys.setting("patience"), keys.map, keys.config)
    of_nodes = keys.alive, keys.ended, keys.wishes, keys.racks
    groups = (*of_nodes, keys.pools, keys.cold_pools, keys.counters)
    head = last.head if (last := last_known(store, keys)) else None
    # One call for everything: an idle cluster is polled as often as a busy one.
    wanted = (*single, keys.setting("classes"), keys.setting(SETTING), keys.fencing)
    reading = await known.mirror.read(lambda at: store.read(wanted, groups, at, head), keys.fencing)
    there = {kv.key: kv for kv in reading.found}

    def below(prefix: str) -> list[KeyValue]:
        return [kv for kv in reading.changed if kv.key.startswith(prefix)]

    mine = there.get(keys.leader)
    if revision is not None and (mine is None or mine.mod_revision != revision):
        return None
    alive = _records(AliveRecord, below(keys.alive), complain)
    wishes = _records(NodeWish, below(keys.wishes), complain)
    pools = {kv.key.removeprefix(keys.pools) for kv in below(keys.pools)}
    word = there.get(keys.accepted_loss)
    accepted = None
    patience = DEFAULT_PATIENCE
    try:
        accepted = None if word is None else AcceptedLoss.decode(word.value).checked()
        if (setting := there.get(keys.setting("patience"))) is not None:
            patience = Patience.decode(setting.value)
    except ProtocolError as error:
        complain("cannot read operator settings: %s", error)
    stored = await _map(store, keys, there)
    return EtcdState(
        map=stored.map if stored else ClusterMap(0, known.map.cluster, requires=REQUIRED),
        stored=stored,
        mirror=known.mirror,
        alive=alive,
        pools=frozenset(int(copies) for copies in pools if copies in _POOLS),
        wishes=wishes,
        accepted=accepted,
        accepted_revision=word.mod_revision if word else 0,
        patience=patience,
        ended=_runs(keys.ended, below(keys.ended)),
        cold_pools=_codes(below(keys.cold_pools), complain),
        classes=_classes(there.get(keys.setting("classes")), below(keys.cold_pools), complain),
        cold_closed=_closed(keys.cold_pools, below(keys.cold_pools)),
        racks=_records(RackRecord, below(keys.racks), complain),
        groups=_groups(there.get(keys.setting(SETTING)), complain),
        counters=_counters(keys.counters, below(keys.counters)),
    )


async def _map(store: Store, keys: Keys, there: Mapping[str, KeyValue]) -> StoredMap | None:
    found = there.get(keys.map)
    if found is None:
        if keys.config not in there:
            # A map made from scratch would call members `sync` that do not have the data.
            raise ProtocolError("the cluster is not in etcd any more: was etcd's data lost?")
        return None
    if stored := await resolve(store, keys, found):
        return stored
    raise UnreachableError("the cluster map changed while it was read")


def _counters(prefix: str, found: list[KeyValue]) -> dict[str, int]:
    values = {kv.key.removeprefix(prefix): kv.value for kv in found}
    return {name: int(values[name]) for name in COUNTERS if values.get(name, b"").isdigit()}


def _groups(setting: KeyValue | None, complain: Complain) -> GroupsRecord:
    try:
        return GroupsRecord.decode(setting.value) if setting else GroupsRecord()
    except ProtocolError as error:
        complain("cannot read when pools split: %s", error)
        return GroupsRecord(auto=False)  # A split cannot be undone.


def _classes(setting: KeyValue | None, pools: list[KeyValue], complain: Complain) -> dict[str, str]:
    classes = {}
    try:
        classes[HOT] = ClassesRecord.decode(setting.value).hot if setting else ""
    except ProtocolError as error:
        complain("cannot read the hot class: %s", error)
    for kv in pools:
        with suppress(ProtocolError):  # `_codes` complains.
            record = ColdPoolRecord.decode(kv.value)
            classes[str(record.id)] = record.device_class
    return classes


def _codes(found: list[KeyValue], complain: Complain) -> dict[int, Code]:
    codes = {}
    for kv in found:
        try:
            record = ColdPoolRecord.decode(kv.value)
            if record.id not in COLD_POOLS:
                raise UsageError(f"{record.id} is not the number of a cold pool")
            codes[record.id] = Code.parse(record.code)
        except (ProtocolError, UsageError) as error:
            complain("cannot read a cold pool: %s", error)
    return codes


def _closed(prefix: str, found: list[KeyValue]) -> dict[int, int]:
    closed = {}
    for kv in found:
        with suppress(ValueError, ProtocolError):  # `_codes` complains.
            number = int(kv.key.removeprefix(prefix))
            closed[number] = 0  # An unreadable record is not a deleted one.
            closed[number] = ColdPoolRecord.decode(kv.value).closed
    return closed


def _runs(prefix: str, found: list[KeyValue]) -> frozenset[Run]:
    names = (kv.key.removeprefix(prefix).split("/") for kv in found)
    return frozenset(
        (int(name[0]), int(name[1]))
        for name in names
        if len(name) == 2 and all(part.isdecimal() for part in name)
    )


@lru_cache(maxsize=8192)
def _decoded(decode: Callable[[bytes], object], value: bytes) -> object:
    return decode(value)


def _records(
    kind: type[_NodeRecord], found: list[KeyValue], complain: Complain
) -> dict[int, _NodeRecord]:
    records = {}
    for kv in found:
        try:
            record = cast(_NodeRecord, _decoded(kind.decode, kv.value))
        except ProtocolError as error:
            complain(_UNREADABLE[kind], error)
        else:
            records[record.id] = record
    return records
