"""The grammar of dates. `datetime.fromisoformat` alone misreads `18.30`, and forgets precision.

Always holds:
- Every character of a date counts, or the date is refused.
"""

from __future__ import annotations

import re
from calendar import monthrange
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import NamedTuple

ADVICE = "write a date like 2027-01-31 or '2027-01-31 18:00'"
_DATE = re.compile(
    r"""(?: (?P<weekday> [a-z]{3} ) \  )?  # As systemctl prints it.
    (?P<day> \d{4}-\d\d-\d\d | \d{4}-W\d\d(?:-\d)? | \d{8}(?=T) )
    (?: (?: ,\ | [ T_/,@:.-] ) (?P<hour> \d\d | \d(?!\d) )
        (?: (?P<mark> [:.h]? ) (?P<minute> \d\d )
            (?: (?P=mark) (?P<second> \d\d ) (?: [.,] (?P<fraction> \d+ ) )? )? )?
        (?: \ ? (?P<half> [ap] ) (?: m\b | \.m\. ) )? )?
    \ ? (?P<zone> [a-z+-][\w/:+-]* )?""",
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)
_OFFSET = re.compile(r"(?:UTC|GMT)?([+-])([01]\d|2[0-3]|\d(?!\d))(?::?([0-5]\d)(?::?00)?)?")

_WEEKDAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_TIME = r"\d\d? (?: :\d\d | \ ?[ap]\.?m ) .*"
"""Without a whole date, `2024` and `18.30` are not clearly times of day."""
_RECENT = re.compile(
    rf"""(?: (?P<word> today | yesterday )
           | (?P<month> {"|".join(_MONTHS)} ) \  (?P<day> \d\d? )  # As journalctl prints it.
         ) (?P<time> \ {_TIME} )?
    | (?P<time_alone> {_TIME} )""",
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)


class Period(NamedTuple):
    """All that a written time stands for, such as the minute `18:30`; in seconds since 1970.

    A day or an hour stands for its start: scripts use it to get what was before.
    """

    start: float
    end: float


def read(text: str) -> tuple[Period, str]:
    """Return what a date stands for and, if it is ambiguous, which meaning that is.

    Raises:
        ValueError: it says what to write.
    """
    found = _DATE.fullmatch(text)
    if not found or (wall := _wall_clock(found)) is None:
        raise ValueError(ADVICE)
    weekday = _WEEKDAYS[wall.weekday()]
    if found["weekday"] and found["weekday"].lower() != weekday:
        raise ValueError(f"that day is a {weekday.title()}; write the date without a weekday")
    first = wall.replace(tzinfo=_zone(found["zone"], wall) if found["zone"] else None)
    start = first.timestamp()
    if not found["hour"]:
        return Period(start, start + 1e-6), ""
    length_s = 10 ** -len((found["fraction"] or "")[:6]) if found["second"] else 60
    meaning = ""
    if (again := first.replace(fold=1).timestamp()) > start:
        offset = f"{datetime.fromtimestamp(again, UTC).astimezone(first.tzinfo):%z}"
        meaning = f"the time before the clocks went back; for the one after, give the zone {offset}"
    return Period(start, start + length_s), meaning


def complete(text: str, now: float) -> str | None:
    """Return the whole date for `22:00`, `yesterday 22:00` or `Jan 31 22:00:05`; else None.

    Without a day or a year, it is the latest such time that is not after `now`.

    Raises:
        ValueError: it says what to write.
    """
    if not (found := _RECENT.fullmatch(text)):
        return None
    today = datetime.fromtimestamp(now).date()
    rest = found["time"] or ""
    if found["word"]:
        day = today if found["word"].lower() == "today" else today - timedelta(days=1)
        return f"{day}{rest}"
    if found["month"]:
        month, number = _MONTHS.index(found["month"].lower()) + 1, int(found["day"])
        years = range(today.year, today.year - 5, -1)  # One of them has a February 29.
        candidates = [
            f"{year}-{month:02}-{number:02}{rest}"
            for year in years
            if number <= monthrange(year, month)[1]
        ]
    else:
        # In a zone that is given, the day may be another than here.
        days = (today + timedelta(days=shift) for shift in (1, 0, -1, -2))
        candidates = [f"{day} {found['time_alone']}" for day in days]
    for candidate in candidates:
        if read(candidate)[0].start <= now:
            return candidate
    raise ValueError(ADVICE)


def _wall_clock(found: re.Match[str]) -> datetime | None:
    hour, minute, second = (int(found[part] or 0) for part in ("hour", "minute", "second"))
    if found["half"]:
        if not 1 <= hour <= 12:
            return None
        hour = hour % 12 + 12 * (found["half"] in "pP")
    # In `18-15` and `2027-01-31+18:00`, what looks like a zone may be the time.
    if not found["minute"] and re.match(
        r"-\d\d?$" if found["hour"] else "[+-]", found["zone"] or ""
    ):
        return None
    microsecond = int((found["fraction"] or "")[:6].ljust(6, "0"))
    try:
        day, clock = date.fromisoformat(found["day"]), time(hour, minute, second, microsecond)
    except ValueError:
        return None
    return datetime.combine(day, clock) if 1970 <= day.year < 3000 else None


def _zone(name: str, wall: datetime) -> tzinfo:
    """Return the zone for `+01:00`, `Europe/Berlin` or `CET`; this host's abbreviations win."""
    short = name.upper()
    if short in ("Z", "UTC", "GMT"):
        return UTC
    if offset := _OFFSET.fullmatch(short):
        distance = timedelta(hours=int(offset[2]), minutes=int(offset[3] or 0))
        return timezone(-distance if offset[1] == "-" else distance)

    def offsets(*zones: tzinfo | None) -> set[timedelta | None]:
        times = (wall.replace(tzinfo=z, fold=fold).astimezone(z) for z in zones for fold in (0, 1))
        return {each.utcoffset() for each in times if (each.tzname() or "").upper() == short}

    if not (meant := offsets(None)):
        from zoneinfo import ZoneInfo, available_timezones

        known = available_timezones()
        if "/" in name and name in known:
            return ZoneInfo(name)
        meant = offsets(*map(ZoneInfo, known))
    if len(meant) != 1:
        problem = "names several time zones" if meant else "is no time zone on that day"
        raise ValueError(f"{name} {problem}; write one like +01:00, UTC or Europe/Berlin")
    return timezone(meant.pop() or timedelta())
