"""What a cluster knows of the regular exports of its metadata."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from sheepfs.core.record_format import Record

EXPORTS = "exports"
"""The name of the setting."""
FAILURES = "export-failures"
"""The name of the setting with each host's last failure."""
OWN_DIRECTORY = ":DIR"
"""Follows a host's name there for `metadata backup DIR`, which says nothing of the hourly one."""
FOLLOWER = ":follow"
"""Follows a host's name there for `metadata follow`."""
STALE_S = 3 * 3600.0
"""Exports are hourly, and a host that is off may miss one."""
FIRST_WITHIN_S = 900.0


@dataclass(frozen=True, slots=True)
class ExportsRecord(Record):
    """Times are in seconds since 1970, and decide nothing but a warning.

    Attributes:
        since: when exports were set up; 0: none are expected.
        made: when any host last made one; 0: never.
        host: which one.
    """

    since: float = 0.0
    made: float = 0.0
    host: str = ""

    def status(self, now: float) -> dict[str, Any]:
        """Return the fields of a daemon's STATUS; none if no exports are expected."""
        if not self.since:
            return {}
        age_s = max(0.0, now - (self.made or self.since))
        is_overdue = age_s > (STALE_S if self.made else FIRST_WITHIN_S)
        # A date from a clock that was far ahead would hide that the exports have stopped.
        is_overdue |= (self.made or self.since) > now + STALE_S
        return {"export_age_s": age_s, "export_overdue": is_overdue, "export_host": self.host}


@dataclass(frozen=True, slots=True)
class FailuresRecord(Record):
    """The hosts whose last export has failed: when, in whole seconds since 1970, and why."""

    at: dict[str, str] = field(default_factory=dict)
    why: dict[str, str] = field(default_factory=dict)

    def current(self, now: float) -> dict[str, str]:
        """Return host -> why. A host that has stopped trying, as after its removal, drops out."""
        return {
            host: self.why.get(host, "")
            for host, at in self.at.items()
            if at.isdecimal() and now < int(at) + STALE_S
        }
