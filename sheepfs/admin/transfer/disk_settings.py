"""What a backup keeps of a disk besides its data."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, Self

from sheepfs.core.names import check_attributes, is_internal, user_attributes
from sheepfs.core.records import SnapshotRecord, VdiRecord


@dataclass(frozen=True, slots=True)
class DiskSettings:
    """Owner, mode, limits and user attributes. The defaults are those of a new disk."""

    mode: int = 0o600
    uid: int = 0
    gid: int = 0
    iops: int = 0
    bandwidth: int = 0
    attributes: Mapping[str, str] = field(default_factory=dict, hash=False)

    @classmethod
    def of(cls, record: VdiRecord | SnapshotRecord) -> Self:
        """Return those of a disk, or what a snapshot remembers of a deleted one."""
        attributes = user_attributes(record.attributes)
        if isinstance(record, SnapshotRecord):
            return cls(record.mode | 0o200, record.uid, record.gid, attributes=attributes)
        return cls(record.mode, record.uid, record.gid, record.iops, record.bandwidth, attributes)

    @classmethod
    def parse(cls, content: Mapping[str, Any]) -> Self:
        """Check what JSON gave, and skip a newer version's keys. Raises MALFORMED, UsageError."""
        known = {each.name for each in fields(cls)}
        found = cls(**{name: value for name, value in content.items() if name in known})
        limits = {"mode": 1 << 12, "uid": 1 << 32, "gid": 1 << 32}
        for name in (*limits, "iops", "bandwidth"):
            value = getattr(found, name)
            if type(value) is not int or not 0 <= value < limits.get(name, 1 << 63):
                raise ValueError(f"{name} is {value!r}")
        if any(is_internal(name) or type(v) is not str for name, v in found.attributes.items()):
            raise ValueError("attributes must map users' names to texts")
        check_attributes(found.attributes)
        return found

    def applied_to(self, record: VdiRecord) -> VdiRecord:
        """Return a disk's record with these settings."""
        internal = {name: text for name, text in record.attributes.items() if is_internal(name)}
        return replace(
            record, mode=self.mode, uid=self.uid, gid=self.gid, iops=self.iops,
            bandwidth=self.bandwidth, attributes={**self.attributes, **internal},
        )  # fmt: skip
