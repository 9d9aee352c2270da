"""The cluster-wide settings, and the values that each accepts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Generic, TypeVar

from sheepfs.admin.base.client import Client, session_of
from sheepfs.admin.base.session import Session
from sheepfs.core import export_record, group_counts
from sheepfs.core.cold_records import PackingRecord
from sheepfs.core.errors import UsageError
from sheepfs.core.records import (
    ClassesRecord,
    DiskPatience,
    DisksRecord,
    Patience,
    QuarantineRecord,
    Record,
    RecoveryRecord,
    ScrubRecord,
    SecurityRecord,
)
from sheepfs.core.security_records import EncryptionRecord
from sheepfs.runtime.units import MAX_INTEGER

Value = TypeVar("Value", bound=Record)


@dataclass(frozen=True, slots=True)
class Setting(Generic[Value]):
    """One record under `settings/` in etcd.

    Attributes:
        bounds: field -> its least and greatest value, where the record does not check them. A
            record that is stored already stays readable, whatever these say.
    """

    name: str
    default: Value
    bounds: Mapping[str, tuple[float, float]] = field(default_factory=dict)

    def check(self, **changes: Any) -> None:
        """Raise UsageError if a value is out of range."""
        for name, (least, most) in self.bounds.items():
            if name in changes and not least <= changes[name] <= most:
                raise UsageError(f"{name} {changes[name]}: use {least} to {most}")
        try:
            replace(self.default, **changes)
        except ValueError as error:
            raise UsageError(str(error)) from error

    async def get(self, session: Client | Session) -> Value:
        """Return the current values."""
        return await session_of(session).setting(self.name, self.default)

    async def change(self, session: Client | Session, **changes: Any) -> Value:
        """Change some fields and return all. Raises UsageError: a value is out of range."""
        self.check(**changes)
        return await session_of(session).change_setting(self.name, self.default, **changes)


DAY_S = 86400
MIN_RATE = 1 << 16
"""Bytes per second."""
SCRUB_DAYS = (0.001, 3650)

RECOVERY = Setting("recovery", RecoveryRecord(), {"bandwidth": (0, MAX_INTEGER)})
SCRUB = Setting(
    "scrub",
    ScrubRecord(),
    {"rate": (MIN_RATE, MAX_INTEGER), "deep_days": SCRUB_DAYS, "light_days": SCRUB_DAYS},
)
FLAPPING = Setting(
    "patience", Patience(), {"returns": (0, DAY_S), "longest_s": (0, DAY_S), "slow_s": (0, DAY_S)}
)
HUNG_DISKS = Setting("disk-patience", DiskPatience(), {"limit_s": (1, DAY_S)})
DISKS = Setting("disks", DisksRecord())
QUARANTINE = Setting("quarantine", QuarantineRecord())
SECURITY = Setting("security", SecurityRecord())
ENCRYPTION = Setting("encryption", EncryptionRecord())

# Change these through their own operations, which check the cluster first or write more keys.
CLASSES = Setting("classes", ClassesRecord())
GROUPS = Setting(group_counts.SETTING, group_counts.GroupsRecord())
PACKING = Setting("packing", PackingRecord())
EXPORTS = Setting(export_record.EXPORTS, export_record.ExportsRecord())
