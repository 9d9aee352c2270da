"""Retention: which of a disk's snapshots or backups to keep."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

from sheepfs.admin.backup.state.keep import Keep as Keep

_Item = TypeVar("_Item")
CLOCK_SKEW_S = 900.0
"""By how much honest clocks differ at most: S3 refuses a host whose clock is further off."""
_LATE_S = 86400.0
_PERIODS = {
    "hourly": "%Y-%m-%d %H %z",
    "daily": "%Y-%m-%d",
    "weekly": "%G-%V",
    "monthly": "%Y-%m",
    "yearly": "%Y",
}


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


def surplus_despite_false_dates(
    items: Sequence[_Item],
    keep: Keep,
    made: Callable[[_Item], float],
    arrived: Callable[[_Item], float],
    period: Callable[[float, str], str] = local_period,
) -> list[_Item]:
    """Like `surplus`, but an item gives way only to those that are as credible as itself.

    The rules are applied to all items; to those whose dates fit the order and time of their
    arrival; and to those of the latter that arrived within a day. What any of the three keeps
    stays. Usually they are the same, so nothing more is kept.

    Args:
        arrived: gives the time at which the target got an item, by the target's clock.
    """
    credible, reached = [], float("-inf")
    for item in sorted(items, key=arrived):
        if reached <= made(item) <= arrived(item) + CLOCK_SKEW_S:
            credible.append(item)
            reached = max(reached, min(made(item), arrived(item)))
    prompt = [item for item in credible if arrived(item) - made(item) <= _LATE_S]
    kept: set[_Item] = set()
    for some in (items, credible, prompt):
        kept |= set(some) - set(surplus(some, keep, made, period))
    return [item for item in items if item not in kept]
