"""The records in etcd that say which data is cold, and where it goes (docs/internals/etcd.md)."""

from __future__ import annotations

from dataclasses import dataclass, field

from sheepfs.core.record_format import LATER, Record

NO_POOL = 0
DEFAULT_AFTER_S = 86_400.0


@dataclass(frozen=True, slots=True)
class ColdPoolRecord(Record):
    """`cold-pools/<id>`: asks the leader for a cold pool with a code like `4+2`."""

    id: int
    code: str
    name: str = ""
    compress: bool = True
    device_class: str = ""
    """Of the nodes that hold its shards; empty: any."""
    closed: int = field(default=0, metadata=LATER)
    """Not 0: it is being deleted, and takes no new packs. Each attempt has another number."""


@dataclass(frozen=True, slots=True)
class ColdPolicy(Record):
    """`cold-policies/<vdi id>`: what becomes of the data that a VDI has written.

    It also holds for the snapshots, which may outlive the VDI.
    """

    pool: int
    """`NO_POOL`: packed data is replicated again."""
    after_s: float = DEFAULT_AFTER_S
    """An object is packed once it has not changed for this long, ..."""
    before: float = 0.0
    """... or if it last changed before this time, in seconds since 1970."""

    def due(self, changed: float) -> float:
        """Return from when an object is packed that last changed at this time."""
        return 0.0 if changed < self.before else changed + self.after_s


@dataclass(frozen=True, slots=True)
class PackingRecord(Record):
    """`settings/packing`: how daemons pack."""

    paused: bool = False
    """Nothing is packed or unpacked; unused packs are still removed."""
    default_pool: int = NO_POOL
    """For VDIs without a policy; `NO_POOL`: their data stays as it is."""
    default_after_s: float = DEFAULT_AFTER_S

    @property
    def default_policy(self) -> ColdPolicy | None:
        """The policy of VDIs that have none of their own."""
        return ColdPolicy(self.default_pool, self.default_after_s) if self.default_pool else None
