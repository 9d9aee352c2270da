"""The cluster map: which nodes there are, and which of them hold each placement group.

Always holds:
- A map never changes; each change makes a new one whose epoch is one higher.
- A PG's `changed` is the epoch in which its members last changed; a request made with an older
  epoch is refused by every member (the epoch gate).
- A PG that ever had a `sync` member always has one: only a standby replaces the last (I8).
- A replicated pool never leaves the map. While nothing uses it, it is `retired`.
- Fields added by a newer version are preserved in later maps (I17); they come last in a row.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from typing import Any, NamedTuple

from sheepfs.core.errors import MALFORMED, ProtocolError, UsageError
from sheepfs.core.features import FEATURES, UPGRADE, level_of
from sheepfs.core.geometry import pg_of, pool_of
from sheepfs.core.map_memo import GroupIndex, MapMemo, build_index
from sheepfs.core.pools import DEVICE_CLASSES as DEVICE_CLASSES
from sheepfs.core.pools import HDD as HDD
from sheepfs.core.pools import MAX_COPIES as MAX_COPIES
from sheepfs.core.pools import SSD as SSD
from sheepfs.core.pools import class_of_pool, copies_in
from sheepfs.core.restore import Restore
from sheepfs.core.stripes import ColdPool
from sheepfs.core.timeline import Chain, Past, Term, encode_chain, id_of, parse_chain
from sheepfs.core.unwritten import NO_MARK, Marks, Unwritten, encode_marks, parse_marks

HOT = "hot"
"""In `ClusterMap.class_rules`: the replicated pools without a class of their own."""
FORMAT_2 = "2 (this cluster needs a newer version of sheepfs: upgrade this host)"
"""Format 1 with `requires`. It is text, because older programs quote it when they refuse a map."""


class NodeState(StrEnum):
    """What the leader thinks of a node."""

    ACTIVE = "active"
    RECOVERING = "recovering"
    DOWN = "down"
    DRAINING = "draining"


SECURE = "tls://"
"""Prefix of the address of a node that has a certificate."""


def endpoint(address: str) -> str:
    """Return the host:port of a node's address."""
    return address.removeprefix(SECURE)


@dataclass(frozen=True, slots=True)
class Node:
    """One storage daemon with one data directory.

    Attributes:
        weight: share of data relative to other nodes; by default the disk's size in GiB.
        incarnation: number of the daemon's run, never reused; a new run is not trusted until it has
            resynced.
        address: host:port at which this incarnation listens, prefixed with `tls://` if it has a
            certificate.
        returns: how many times in a row it came back without staying up for long.
        up_since: when it came (back), in seconds since 1970; 0: not known.
        held_until: a flapping node is not admitted before this time; 0: no delay.
        share: the fraction of its weight that counts; below 1 once it was nearly full while others
            had room.
        is_full: it refuses writes though others have room: until it has some, it stays a `sync`
            member only of groups that need it.
        unknown: fields of a newer version, as they were read.
        device_class: `ssd` or `hdd`.
        features: what its daemon announced (sheepfs.core.features), ...
        features_of: ... in this incarnation: an older leader keeps those of former runs.
        rack: the failure domain above its zone; empty: none.
    """

    id: int
    state: NodeState
    address: str
    incarnation: int
    zone: str
    weight: float
    down_since: float = 0.0
    returns: int = 0
    up_since: float = 0.0
    held_until: float = 0.0
    share: float = 1.0
    is_full: bool = False
    unknown: tuple[Any, ...] = ()
    device_class: str = SSD
    features: str = ""
    features_of: int = 0
    rack: str = ""

    def is_of(self, device_class: str) -> bool:
        """Return whether it has this class; all have the empty one."""
        return device_class in ("", self.device_class)

    def supports(self, feature: str) -> bool:
        """Return whether its current or last run is known to have a feature."""
        return self.features_of == self.incarnation and feature in self.features.split()


@dataclass(frozen=True, slots=True)
class PlacementGroup:
    """Members of one placement group: `sync` ones hold everything, `joining` ones are resyncing.

    Attributes:
        away: nodes that were voted out and are still expected back, so that a return costs only
            what they missed. Not members: they get no writes and give no reads.
        lost: the last epoch in which the group continued although every `sync` member had died, so
            that acknowledged but unflushed writes may be gone; 0: never.
        unknown: fields of a newer version, as they were read.
        former: nodes that the group gave up while they were down, the latest first. Nothing waits
            for them. It only lets a node that returns get back the groups that it has copies of.
    """

    changed: int
    sync: tuple[int, ...]
    joining: tuple[int, ...] = ()
    away: tuple[int, ...] = ()
    lost: int = 0
    unknown: tuple[Any, ...] = ()
    former: tuple[int, ...] = ()

    @property
    def members(self) -> tuple[int, ...]:
        """All nodes that every write must reach."""
        return self.sync + self.joining


class Sickness(NamedTuple):
    """Why a run of a node is kept out of the groups that can do without it; for people."""

    incarnation: int
    reason: str


class Split(NamedTuple):
    """With how many groups a pool began, and when it was last split (sheepfs.core.splitting)."""

    first_count: int
    epoch: int


@dataclass(frozen=True)
class ClusterMap:
    """One epoch's map.

    Attributes:
        cluster: the cluster's unique id (hex), so that no node talks to another cluster's.
        pools: number of a pool (sheepfs.core.pools) -> its placement groups.
        unknown: fields of a newer version, by name, as they were read.
        sick: nodes that run, but are slow or cannot be reached by a mount.
        cold: number of a cold pool -> its stripes.
        class_rules: `HOT`, or the number of a cold pool -> the device class of its nodes.
        retired: pools that no VDI or snapshot used when the map was made.
        deleted_cold: the numbers of cold pools that were deleted.
        restore: set while collection is held after a restore of metadata.
        unwritten: the groups that were neither written nor flushed since they lost members.
        requires: the words that spell `level`; none is ever dropped.
        has_grown: a node has joined since pools can split, and the cluster was not small then.
        splits: the replicated pools that were split.
        chain: the timeline that the map belongs to, after its ancestors.
        terms: the last leaders that have made a map.
    """

    epoch: int
    cluster: str
    nodes: Mapping[int, Node] = field(default_factory=dict)
    pools: Mapping[int, tuple[PlacementGroup, ...]] = field(default_factory=dict)
    unknown: Mapping[str, Any] = field(default_factory=dict)
    sick: Mapping[int, Sickness] = field(default_factory=dict)
    cold: Mapping[int, ColdPool] = field(default_factory=dict)
    class_rules: Mapping[str, str] = field(default_factory=dict)
    retired: frozenset[int] = frozenset()
    deleted_cold: frozenset[int] = frozenset()
    restore: Restore | None = None
    unwritten: Marks = field(default_factory=dict)
    requires: frozenset[str] = frozenset()
    has_grown: bool = False
    splits: Mapping[int, Split] = field(default_factory=dict)
    chain: Chain = ()
    terms: tuple[Term, ...] = ()

    @property
    def past(self) -> Past:
        """The past of a drive that was written under this map."""
        return Past(self.chain, self.epoch, self.epoch, self.terms)

    @property
    def timeline(self) -> str:
        """The id of its timeline."""
        return id_of(self.chain)

    def includes(self, timeline: str, epoch: int) -> bool:
        """Return whether an epoch of some timeline is on this map's timeline, or in its past."""
        parent = ""
        for child in self.chain:
            if parent == timeline:
                return epoch <= child.fork_epoch
            parent = child.id
        return parent == timeline

    def may_follow(self, known: ClusterMap) -> bool:
        """Return whether a program that runs with the `known` map may go on with this one (I19)."""
        if self.timeline == known.timeline or not known.epoch:
            return True
        return not self.awaits_saved_maps and self.includes(known.timeline, known.epoch)

    @property
    def awaits_saved_maps(self) -> bool:
        """Whether it was restored, and a node that starts may still bring a newer one."""
        return self.restore is not None and self.restore.open_in == self.epoch

    @property
    def used_pools(self) -> Mapping[int, tuple[PlacementGroup, ...]]:
        """The pools that count, for health and for whether a node can be spared."""
        return {n: groups for n, groups in self.pools.items() if n not in self.retired}

    @cached_property
    def memo(self) -> MapMemo:
        """What this process remembers about it."""
        return MapMemo()

    @property
    def last_outage(self) -> int:
        """The last epoch in which a group had lost all members; 0: never."""
        if self.memo.last_outage is None:
            outages = (group.lost for groups in self.pools.values() for group in groups)
            self.memo.last_outage = max(outages, default=0)
        return self.memo.last_outage

    def groups_of(self, node: int) -> list[tuple[int, int]]:
        """Return (pool, pg) of the groups that a node is a member of, in order."""
        return [(n, pg) for n in sorted(self.pools) for pg in self._index(n).get(node, ())]

    def stripes_of(self, node: int) -> list[tuple[int, int]]:
        """Return (pool, pg) of the stripes that name a node, in order."""
        return [(n, pg) for n in sorted(self.cold) for pg in self._index(n).get(node, ())]

    def nodes_in(self, pool: int, pg: int) -> Collection[int]:
        """Return the members of a group, or the nodes of a stripe."""
        if pool in self.pools:
            return self.pools[pool][pg].members
        return self.cold[pool].stripes[pg].nodes

    def _index(self, pool: int) -> GroupIndex:
        indexes = self.memo.indexes
        if pool not in indexes:
            count = len(self.pools[pool] if pool in self.pools else self.cold[pool].stripes)
            indexes[pool] = build_index(self.nodes_in(pool, pg) for pg in range(count))
        return indexes[pool]

    @property
    def hot_class(self) -> str:
        """The device class of the replicated pools without one of their own; empty: any."""
        return self.class_rules.get(HOT, "")

    @property
    def chosen_classes(self) -> set[str]:
        """The device classes that disks or snapshots have chosen."""
        return set(map(class_of_pool, self.used_pools)) - {""}

    @property
    def uses_classes(self) -> bool:
        """Whether a rule or a disk relies on the nodes' classes, so that these can be trusted."""
        return bool(self.class_rules or self.chosen_classes)

    def pool_class(self, pool: int) -> str:
        """Return the device class on which a replicated pool is placed; empty: any."""
        return class_of_pool(pool) or self.hot_class

    def may_use(self, pool: int, node: int) -> bool:
        """Return whether a node's class suits a replicated pool. An unknown node may suit any."""
        return node not in self.nodes or self.nodes[node].is_of(class_of_pool(pool))

    def cold_class(self, pool: int) -> str:
        """Return the device class of a cold pool; empty: any."""
        return self.class_rules.get(str(pool), "")

    def of_class(self, device_class: str) -> set[int]:
        """Return the nodes of a device class, whatever their state; of the empty one, all."""
        return {node.id for node in self.nodes.values() if node.is_of(device_class)}

    def sickness(self, node: int) -> str:
        """Return why the current run of a node counts as sick; empty if it does not."""
        found, known = self.sick.get(node), self.nodes.get(node)
        # An older leader keeps entries of former runs.
        return found.reason if found and known and found.incarnation == known.incarnation else ""

    def place(self, oid: int) -> tuple[int, int]:
        """Return an object's pool, and the number of its PG. Raises KeyError: no such pool."""
        pool = pool_of(oid)
        return pool, pg_of(oid, len(self.pools[pool]))

    def address(self, oid: int) -> dict[str, int]:
        """Return the header fields of requests about an object, as `place` finds it."""
        pool, pg = self.place(oid)
        return {"oid": oid, "pool": pool, "pg": pg, "epoch": self.epoch}

    def group(self, oid: int) -> PlacementGroup:
        """Return an object's PG; one without members if there is no such pool."""
        if pool_of(oid) not in self.pools:
            return PlacementGroup(0, ())
        pool, pg = self.place(oid)
        return self.pools[pool][pg]

    def mark(self, pool: int, pg: int) -> Unwritten:
        """Return a PG's entry in `unwritten`, or `NO_MARK`."""
        return self.unwritten.get((pool, pg), NO_MARK)

    def needed(self, copies: int) -> int:
        """Return how many `sync` members a PG of the pool `copies` needs to take writes.

        Half of the copies, rounded up; with fewer nodes than copies, half of the nodes.
        """
        return max(1, -(-min(copies_in(copies), len(self.nodes)) // 2))

    def writable(self, copies: int, pg: int) -> bool:
        """Return whether PG `pg` of the pool takes writes."""
        return len(self.pools[copies][pg].sync) >= self.needed(copies)

    @cached_property
    def encoded(self) -> bytes:
        """The map as JSON bytes, as it is kept in etcd and sent to peers."""
        return json.dumps(self._as_json(), separators=(",", ":")).encode()

    def _as_json(self) -> dict[str, Any]:
        return {
            **self.unknown,
            "format": FORMAT_2 if self.requires else 1,
            "epoch": self.epoch,
            "cluster": self.cluster,
            "nodes": [
                [
                    *(n.id, n.state, n.address, n.incarnation, n.zone, n.weight, n.down_since),
                    *(n.returns, n.up_since, n.held_until),
                    *_later_fields(n),
                ]
                for n in self.nodes.values()
            ],
            "pools": {
                str(copies): [_row(group) for group in pgs] for copies, pgs in self.pools.items()
            },
            **({"sick": self.sick} if self.sick else {}),
            **({"cold": {n: pool.as_json() for n, pool in self.cold.items()}} if self.cold else {}),
            **({"classes": self.class_rules} if self.class_rules else {}),
            **({"retired": {self.epoch: sorted(self.retired)}} if self.retired else {}),
            **({"deleted_cold": sorted(self.deleted_cold)} if self.deleted_cold else {}),
            **({"restore": self.restore} if self.restore else {}),
            **({"unwritten": {self.epoch: encode_marks(self.unwritten)}} if self.unwritten else {}),
            **({"requires": sorted(self.requires)} if self.requires else {}),
            **({"grown": True} if self.has_grown else {}),
            **({"splits": self.splits} if self.splits else {}),
            **({"timelines": encode_chain(self.chain)} if self.chain else {}),
            **({"terms": self.terms} if self.terms else {}),
        }

    @property
    def level(self) -> int:
        """The protocol level that every program in the cluster has (sheepfs.core.features)."""
        return level_of(self.requires)

    @classmethod
    def decode(cls, data: bytes | bytearray | memoryview) -> ClusterMap:
        """Parse `encoded`.

        Raises:
            ProtocolError: the bytes are no map of a format that this version knows.
        """
        try:
            raw = json.loads(bytes(data))
            if raw["format"] not in (1, FORMAT_2):
                raise ProtocolError(f"cluster map of format {raw['format']}: {UPGRADE}")
            requires = frozenset(map(str, raw.get("requires", ())))
            if lacking := sorted(requires.difference(FEATURES.split())):
                raise ProtocolError(f"the cluster map requires {', '.join(lacking)}: {UPGRADE}")
            nodes = {node.id: node for node in map(_node, raw["nodes"])}
            pools = {int(copies): tuple(map(_group, pgs)) for copies, pgs in raw["pools"].items()}
            unknown = {name: raw[name] for name in raw.keys() - _FIELDS}
            sick = {int(n): Sickness(int(r[0]), str(r[1])) for n, r in raw.get("sick", {}).items()}
            cold = {int(n): ColdPool.from_json(pool) for n, pool in raw.get("cold", {}).items()}
            rules = {pool: str(name) for pool, name in raw.get("classes", {}).items()}
            epoch, cluster = int(raw["epoch"]), str(raw["cluster"])
            # By epoch, because an older leader copies the field whether it is still true or not.
            retired = frozenset(map(int, raw.get("retired", {}).get(str(epoch), ())))
            marks = parse_marks(raw.get("unwritten", {}).get(str(epoch), ()))
            # It copies this one too, even if an older sheepctl has used a number again.
            deleted = frozenset(map(int, raw.get("deleted_cold", ()))).difference(cold)
            restore = Restore.parse(raw["restore"]) if "restore" in raw else None
            return cls(
                *(epoch, cluster, nodes, pools, unknown, sick, cold, rules),
                *(retired, deleted, restore, marks, requires, bool(raw.get("grown"))),
                {int(n): Split(int(r[0]), int(r[1])) for n, r in raw.get("splits", {}).items()},
                parse_chain(raw.get("timelines")),
                tuple(Term(*map(int, row)) for row in raw.get("terms", ())),
            )
        except (*MALFORMED, UsageError) as error:
            raise ProtocolError(f"not a cluster map: {error}") from error

    def with_changes(
        self,
        nodes: Mapping[int, Node] | None = None,
        pools: Mapping[int, tuple[PlacementGroup, ...]] | None = None,
    ) -> ClusterMap:
        """Return the next epoch's map; the caller stamps `changed` of PGs with `self.epoch + 1`."""
        return replace(
            self,
            epoch=self.epoch + 1,
            nodes=self.nodes if nodes is None else nodes,
            pools=self.pools if pools is None else pools,
        )


_FIELDS = {
    *("format", "epoch", "cluster", "nodes", "pools", "sick", "cold", "classes"),
    *("retired", "deleted_cold", "restore", "unwritten", "requires", "grown", "splits"),
    *("timelines", "terms"),
}


def _later_fields(node: Node) -> tuple[Any, ...]:
    """Return the end of a node's row, as far as it differs from the defaults."""
    room = (node.share, int(node.is_full))
    announced = (node.device_class, node.features, node.features_of)
    rest = ({"rack": node.rack}, *node.unknown) if node.rack else node.unknown
    if rest or announced != (SSD, "", 0):
        return (*room, *announced, *rest)
    return room if room != (1, 0) else ()


def _row(group: PlacementGroup) -> list[Any]:
    """Return a group's JSON without trailing empty fields: there are thousands in a map."""
    row = [group.changed, group.sync, group.joining, group.away, group.lost]
    if group.former:
        row.append({"former": group.former})
    if group.former or group.unknown:
        return [*row, *group.unknown]
    while not row[-1] and len(row) > 3:
        row.pop()
    return row


def _group(row: list[Any]) -> PlacementGroup:
    away = row[3] if len(row) > 3 else ()
    lost = row[4] if len(row) > 4 else 0
    sync, joining, away = (tuple(map(int, ids)) for ids in (row[1], row[2], away))
    rest = row[5:]
    former: tuple[int, ...] = ()
    match rest:
        case [{"former": ids}, *_]:
            former, rest = tuple(map(int, ids)), rest[1:]
    return PlacementGroup(int(row[0]), sync, joining, away, int(lost), tuple(rest), former)


def _node(row: list[Any]) -> Node:
    # Maps from older versions lack these three fields.
    returns, up_since, held_until = row[7:10] if len(row) > 7 else (0, 0.0, 0.0)
    rest = row[15:]
    rack: tuple[str, ...] = ()
    match rest:
        case [{"rack": str(name)}, *_]:
            rack, rest = (name,), rest[1:]
    return Node(
        int(row[0]),
        NodeState(row[1]),
        str(row[2]),
        int(row[3]),
        str(row[4]),
        float(row[5]),
        float(row[6]),
        int(returns),
        float(up_since),
        float(held_until),
        *((float(row[10]), bool(row[11]), tuple(rest)) if len(row) > 11 else ()),
        *((str(row[12]), str(row[13]), int(row[14])) if len(row) > 14 else ()),
        *rack,
    )
