"""The cluster map as keys of etcd: whole, or a head, a checkpoint and a log of deltas. Pure.

Always holds:
- The key `map` changes with every epoch, and names all other keys that count.
- A checkpoint goes into the slot that the head does not name. So a writer that dies halfway harms
  nothing, and what it leaves is overwritten.
- The log reaches back to the checkpoint before the last, so that a follower needs no checkpoint.
Source: docs/internals/maps.md.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import MALFORMED, ProtocolError
from sheepfs.core.map_delta import advance, digest_of, record_delta, snapshot

HEAD = "map"
LOG = "epochs/"
"""Keys are relative to the cluster's. This one lies outside a watch on the prefix `map`."""
FORMAT = "3 (this cluster needs a newer version of sheepfs: upgrade this host)"
MAX_WHOLE_ROWS = 512
"""About 10 KB. A larger map is not written whole in each epoch."""
NODE_ROWS = 8
"""A node takes the room of so many groups."""
PART_BYTES = 384 << 10
MAX_DELTA_BYTES = 1 << 20
"""One delta and one part fit into a request of etcd."""
CHECKPOINT_EPOCHS = 500
"""The most deltas that a starting program replays."""
LISTED_NODES = 64

_START = b'{"format":"%b"' % FORMAT.encode()


@dataclass(frozen=True, slots=True)
class Head:
    """What the key `map` holds instead of a large map.

    Attributes:
        oldest: the log has the deltas of all epochs after this one.
        checkpoint: its epoch.
        credit_bytes: the checkpoint's size less that of the deltas since; below 0 the next is due.
    """

    epoch: int
    digest: int
    oldest: int
    checkpoint: int
    slot: int
    parts: int
    credit_bytes: int

    @classmethod
    def parse(cls, value: bytes) -> Head | None:
        """Parse the key `map`; None if it is no head. Raises ProtocolError."""
        if not value.startswith(_START):
            return None
        try:
            raw = json.loads(value)
            head = cls(*(int(raw[each.name]) for each in fields(cls)))
        except MALFORMED as error:
            raise ProtocolError(f"not the head of a cluster map: {error}") from error
        is_ordered = head.oldest <= head.checkpoint <= head.epoch
        if not is_ordered or max(head.epoch - head.oldest, head.parts) > 1 << 16:
            raise ProtocolError("the head of the cluster map is damaged")
        return head

    def encode(self, cluster_map: ClusterMap) -> bytes:
        """Return the key's value, with an outline of the map for people and scripts."""
        nodes = cluster_map.nodes.values() if len(cluster_map.nodes) <= LISTED_NODES else ()
        outline = {
            "cluster": cluster_map.cluster,
            "nodes": [(node.id, node.state) for node in nodes],
            "pools": {copies: len(groups) for copies, groups in cluster_map.pools.items()},
        }
        content = {"format": FORMAT, **asdict(self), **outline}
        return json.dumps(content, separators=(",", ":")).encode()

    @property
    def part_keys(self) -> list[str]:
        """Those of the checkpoint, in order."""
        return [f"{LOG}checkpoint/{self.slot}/{part}" for part in range(self.parts)]

    def delta_keys(self, after: int) -> list[str]:
        """Return the keys of the deltas since an epoch, in order."""
        return [_delta_key(epoch) for epoch in range(after + 1, self.epoch + 1)]

    def all_keys(self) -> set[str]:
        """Return all keys that it names."""
        return {*self.part_keys, *self.delta_keys(self.oldest)}

    def replay(self, base: ClusterMap, values: Mapping[str, bytes]) -> ClusterMap | None:
        """Return its map, or None if the deltas do not lead there from `base` (ProtocolError)."""
        for key in self.delta_keys(base.epoch):
            base = advance(base, values.get(key, b""))
        return base if digest_of(base) == self.digest else None

    def assemble(self, values: Mapping[str, bytes]) -> ClusterMap:
        """Return its map, from checkpoint and deltas. Raises ProtocolError."""
        try:
            whole = zlib.decompress(b"".join(values[key] for key in self.part_keys))
        except (KeyError, zlib.error) as error:
            raise ProtocolError(f"the cluster map's checkpoint is damaged: {error}") from error
        base = advance(ClusterMap(0, ""), whole)
        if base.epoch != self.checkpoint or (found := self.replay(base, values)) is None:
            raise ProtocolError(f"the cluster map lacks a change after epoch {self.checkpoint}")
        return found


@dataclass(frozen=True, slots=True)
class MapWrite:
    """The changes of one transaction; `staged` keys are put before it, one by one."""

    puts: Mapping[str, bytes]
    deletes: list[str] = field(default_factory=list)
    staged: Mapping[str, bytes] = field(default_factory=dict)


def epoch_of(value: bytes) -> int:
    """Return the epoch that the key `map` stands for. Raises ProtocolError."""
    return (Head.parse(value) or ClusterMap.decode(value)).epoch


def row_count(cluster_map: ClusterMap) -> int:
    """Return the size of a map, in groups."""
    stripes = sum(len(pool.stripes) for pool in cluster_map.cold.values())
    return sum(map(len, cluster_map.pools.values())) + stripes + NODE_ROWS * len(cluster_map.nodes)


def is_logged(cluster_map: ClusterMap) -> bool:
    """Return whether a map is stored as checkpoint and deltas."""
    return cluster_map.level > 0 and row_count(cluster_map) > MAX_WHOLE_ROWS


def plan_write(new: ClusterMap, value: bytes = b"", old: ClusterMap | None = None) -> MapWrite:
    """Return how to store a map while the key `map` has `value`, which stands for `old`."""
    before = Head.parse(value)
    if not is_logged(new):
        return MapWrite({HEAD: new.encoded}, sorted(before.all_keys()) if before else [])
    puts, oldest = {}, new.epoch
    if old is not None and new.epoch == old.epoch + 1:
        delta = record_delta(old, new, chained=True)
        if len(delta) <= MAX_DELTA_BYTES:
            puts[_delta_key(new.epoch)] = delta
            oldest = before.checkpoint if before else old.epoch
            credit = before.credit_bytes - len(delta) if before else -1
            if before and credit >= 0 and new.epoch - before.checkpoint < CHECKPOINT_EPOCHS:
                head = replace(before, epoch=new.epoch, digest=digest_of(new), credit_bytes=credit)
                return MapWrite({HEAD: head.encode(new), **puts})
    whole = snapshot(new)
    packed = zlib.compress(whole, 1)
    parts = [packed[start : start + PART_BYTES] for start in range(0, len(packed), PART_BYTES)]
    slot = 1 - before.slot if before else 0
    head = Head(new.epoch, digest_of(new), oldest, new.epoch, slot, len(parts), len(whole))
    staged = dict(zip(head.part_keys, parts, strict=True))
    puts.update([staged.popitem(), (HEAD, head.encode(new))])
    return MapWrite(puts, sorted(before.all_keys() - head.all_keys()) if before else [], staged)


def with_whole_map(values: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return a cluster's keys with the whole map in `map`, and no log. Raises ProtocolError."""
    rest = {key: value for key, value in values.items() if not key.startswith(LOG)}
    if head := Head.parse(values.get(HEAD, b"")):
        rest[HEAD] = head.assemble(values).encoded
    return rest


def _delta_key(epoch: int) -> str:
    return f"{LOG}deltas/{epoch:010}"
