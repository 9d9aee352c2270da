"""Retention: which of a disk's snapshots or backups to keep."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import astuple, dataclass, fields
from typing import TypeVar

from sheepfs.core.errors import UsageError

_Item = TypeVar("_Item")
_PERIODS = {
    "hourly": "%Y-%m-%d %H %z",
    "daily": "%Y-%m-%d",
    "weekly": "%G-%V",
    "monthly": "%Y-%m",
    "yearly": "%Y",
}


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

    def __str__(self) -> str:
        counts = ((each.name, getattr(self, each.name)) for each in fields(self))
        return ", ".join(f"{count} {name}" for name, count in counts if count) or "all"


def local_period(at: float, form: str) -> str:
    """Format a time in this host's time zone."""
    return time.strftime(form, time.localtime(at))


def surplus(
    items: Iterable[_Item],
    keep: Keep,
    made: Callable[[_Item], float],
    period: Callable[[float, str], str] = local_period,
) -> list[_Item]:
    """Return the items of one disk that no rule keeps: never the newest, and none without a rule.

    Args:
        items: oldest first. Their order counts, not their times, which a wrong clock may have set.
        made: gives an item's time in seconds since 1970.
        period: formats a time like `local_period`.
    """
    newest_first = list(items)[::-1]
    if not keep:
        return []
    kept = set(range(max(keep.last, 1)))
    for rule, form in _PERIODS.items():
        newest_in: dict[str, int] = {}
        for place, item in enumerate(newest_first):
            newest_in.setdefault(period(made(item), form), place)
        kept.update(list(newest_in.values())[: getattr(keep, rule)])
    return [item for place, item in enumerate(newest_first) if place not in kept][::-1]
