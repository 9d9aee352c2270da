"""When a schedule is due. Pure: every function is given the time, in seconds since 1970.

Always holds:
- A *slot* is a time at which a schedule is due. All hosts compute the same slots.
- A time of day that the change to summer time skips is due that much later; one that the change
  back repeats is due the first time.
- However wrong a clock was, it costs at most one run, or `SKEW_S` of them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, tzinfo
from zoneinfo import ZoneInfo

from sheepfs.core.errors import UsageError
from sheepfs.core.quoting import excerpt

DAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
SKEW_S = 600
"""Hosts whose clocks differ by less than this agree on what has been run."""


@dataclass(frozen=True, slots=True)
class Calendar:
    """Either an interval, counted from 1970 in UTC, or times of day on some days of the week."""

    every_s: int = 0
    times: tuple[time, ...] = ()
    days: tuple[int, ...] = ()
    """0 is Monday; none: every day."""
    zone: tzinfo = UTC

    @property
    def interval_s(self) -> float:
        """The mean time from one slot to the next."""
        return self.every_s or 7 * 86400 / (len(self.times) * (len(self.days) or 7))

    def latest(self, now: float) -> float:
        """Return the last slot up to `now`."""
        if self.every_s:
            return now // self.every_s * self.every_s
        return max(slot for slot in self._around(now) if slot <= now)

    def following(self, now: float) -> float:
        """Return the first slot after `now`."""
        if self.every_s:
            return self.latest(now) + self.every_s
        return min(slot for slot in self._around(now) if slot > now)

    def due_since(self, handled: float, now: float) -> float | None:
        """Return the first slot that has passed without a run; None if there is none.

        Args:
            handled: the slot of the last run. One that is far ahead came from a wrong clock.
        """
        if handled > max(self.following(now), now + SKEW_S):
            return self.latest(now)
        missed = self.following(handled)
        return missed if missed <= now else None

    def format(self, at: float, pattern: str) -> str:
        """Format a time in the calendar's zone."""
        return datetime.fromtimestamp(at, self.zone).strftime(pattern)

    def _around(self, now: float) -> Iterator[float]:
        today = datetime.fromtimestamp(now, self.zone).date()
        for distance in range(-8, 9):
            day = today + timedelta(distance)
            if not self.days or day.weekday() in self.days:
                for at in self.times:
                    yield datetime.combine(day, at, self.zone).timestamp()


def parse_times(text: str) -> tuple[time, ...]:
    """Parse `02:00`, `18.30` or `2:00,14:30`. Raises UsageError."""
    found = set()
    for part in text.split(",") if text else ():
        match = re.fullmatch(r"([01]?\d|2[0-3])[:.]([0-5]\d)", part.strip(), re.ASCII)
        if match is None:
            raise UsageError(f"time of day {excerpt(part)}: write 00:00 to 23:59")
        found.add(time(int(match[1]), int(match[2])))
    return tuple(sorted(found))


def parse_days(text: str) -> tuple[int, ...]:
    """Parse `sun`, `mon,thursday` or `mon-fri`. Raises UsageError."""
    found: set[int] = set()
    for part in text.split(",") if text else ():
        first, dash, last = part.partition("-")
        start, end = _day(first), _day(last if dash else first)
        found.update((start + step) % 7 for step in range((end - start) % 7 + 1))
    return tuple(sorted(found))


def _day(text: str) -> int:
    word = text.strip().lower()
    for number, name in enumerate(DAYS):
        if len(word) >= 3 and name.startswith(word):
            return number
    raise UsageError(f"day {excerpt(text)}: write days like sun, mon,thu or mon-fri")


def parse_zone(name: str) -> tzinfo:
    """Return a time zone by its name. Raises UsageError."""
    if name == "UTC":  # It needs no tzdata.
        return UTC
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise UsageError(
            f"this host knows no time zone {excerpt(name)}: write one like Europe/Berlin or UTC"
            " (timedatectl list-timezones), and install tzdata"
        ) from None
