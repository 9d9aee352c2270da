"""The rules of retention. `sheepfs.admin.backup.targets.retention` applies them."""

from __future__ import annotations

from dataclasses import astuple, dataclass, fields

from sheepfs.core.errors import UsageError

_PERIOD_HOURS = {"last": 0, "hourly": 1, "daily": 24, "weekly": 168, "monthly": 744, "yearly": 8784}


@dataclass(frozen=True, slots=True)
class Keep:
    """Keep the `last` ones, and the newest of each of the last hours, days, … that have any.

    Only periods with an item count, so a pause or a clock that jumps ahead empties nothing.
    """

    last: int = 0
    hourly: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    yearly: int = 0

    def __post_init__(self) -> None:
        if min(astuple(self)) < 0:
            raise UsageError("the number of snapshots or backups to keep cannot be negative")

    def __bool__(self) -> bool:
        return any(astuple(self))

    def reach_s(self, interval_s: float = 0.0) -> float:
        """Return how far back the rules keep anything, with an item every `interval_s`."""
        return max(
            int(getattr(self, rule)) * max(3600 * hours, interval_s)
            for rule, hours in _PERIOD_HOURS.items()
        )

    def __str__(self) -> str:
        counts = ((each.name, getattr(self, each.name)) for each in fields(self))
        return ", ".join(f"{count} {name}" for name, count in counts if count) or "all"
