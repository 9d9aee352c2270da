"""Typed values as people write and read them: 20G, 10 MiB/s, 1 h 30 min, 2027-01-31.

Always holds:
- What a `format_` function returns, its `parse_` function reads again.
- A parser raises nothing but UsageError, and returns nothing that cannot be stored and printed.
- An ambiguous form has one fixed meaning, which a note spells out.
"""

from __future__ import annotations

import math
import re
import time
from fractions import Fraction

from sheepfs.core.errors import UsageError
from sheepfs.core.quoting import excerpt
from sheepfs.runtime import dates
from sheepfs.runtime.feedback import note

MAX_INTEGER = (1 << 63) - 1
"""Of sizes and counts: what the wire format and etcd can hold."""
MAX_DURATION_S = 1000 * 365 * 86400

_MAX_LENGTH = 100
_FLAGS = re.ASCII | re.IGNORECASE
_PREFIXES = "KMGTP"
_NUMBER = r"(?:\d+(?:\.\d+)?|\.\d+)"
_GROUPED = r"[1-9]\d{0,2}(?:,\d{3})+"
_BYTES = re.compile(rf"({_NUMBER}|{_GROUPED}) ?(B|bytes?)?", _FLAGS)
_SIZE = re.compile(rf"({_NUMBER}) ?([KMGTP])(i?)(B|bytes?)?", _FLAGS)
_EXACT_SIZE = re.compile(rf"{_NUMBER} [KMGTP]?i?B \((\d+ bytes)\)", _FLAGS)
_BIT_RATE = re.compile(rf"({_NUMBER}) ?([KMGT])(?:bits?(?:/s)?|(?-i:bps))", _FLAGS)
_PER_SECOND = re.compile(r" ?/ ?s(?:ec)?$|(?<=B)ps$", _FLAGS)
_INTEGER = re.compile(rf"[-+]?(?:\d+(?:_\d+)*|{_GROUPED})", _FLAGS)
_REAL = re.compile(r"[-+]?(?:\d+\.?\d*|\.\d+)(?:e[-+]?\d+)?", _FLAGS)
_DURATION_PART = re.compile(rf"({_NUMBER}) ?([a-z]+),? ?", _FLAGS)
_SYSTEMCTL_AGE = re.compile(r"(:\d\d [\w+-]+); \d[\w .]* ago$", re.ASCII)
"""`systemctl status` prints `Sun 2027-01-31 22:00:05 CET; 2h 3min ago`."""
_SECONDS = {
    name: seconds
    for names, seconds in (
        ("ms msec millisecond milliseconds", Fraction(1, 1000)),
        ("s sec secs second seconds", Fraction(1)),
        ("m min mins minute minutes", Fraction(60)),
        ("h hr hrs hour hours", Fraction(3600)),
        ("d day days", Fraction(86400)),
        ("w week weeks", Fraction(7 * 86400)),
        ("y year years", Fraction(365 * 86400)),
    )
    for name in names.split()
}


def _tidy(text: str, what: str) -> str:
    """Collapse all kinds of spaces. The length limit keeps every later conversion cheap."""
    tidy = " ".join(text.split())
    if len(tidy) > _MAX_LENGTH:
        raise _refusal(what, text, "this is far too long")
    return tidy


def _refusal(what: str, text: str, advice: str) -> UsageError:
    return UsageError(f"{what} {excerpt(text)}: {advice}")


def parse_size(text: str, what: str = "size", least: int = 0) -> int:
    """Return bytes for `20G`, `20Gi`, `1.2 TiB`, `512`; units are powers of 1024, as in qemu-img.

    A fraction that is no whole number of bytes is rounded up; from 1 MiB on to a multiple of
    4 KiB, so that a disk ends with a whole sector.

    Args:
        what: names it in errors and notes.
        least: the minimum in bytes.

    Raises:
        UsageError: this is not a size, or it is too small or too large.
    """
    tidy = _tidy(text, what)
    size = _bytes(tidy, what)
    is_bare = size > 0 and tidy.isdigit()
    if size < least:
        hint = f": write {tidy}G for {tidy} GiB" if is_bare else ""
        raise UsageError(
            f"{what} {tidy!r} means {format_size(size)}; {format_size(least)} is the least{hint}"
        )
    if is_bare and size < 1 << 20:
        note(f"{what} {tidy} has no unit and means {size} bytes; write {tidy}G for {tidy} GiB")
    return size


def parse_offset(text: str, what: str = "offset") -> int:
    """Parse a position in a disk: a size for which plain bytes are usual. Raises UsageError."""
    return _bytes(_tidy(text, what), what)


def parse_new_size(text: str, current_bytes: int, what: str = "size") -> int:
    """Parse a size, or a change of `current_bytes`: `+10G`, `-1G`. Raises UsageError."""
    tidy = _tidy(text, what)
    if not is_relative(tidy):
        return parse_size(tidy, what)
    change = parse_size(tidy[1:], what)
    size = current_bytes + change if tidy[0] == "+" else current_bytes - change
    if not 0 <= size <= MAX_INTEGER:
        raise _refusal(what, text, f"out of range, as the size is {format_size(current_bytes)}")
    return size


def is_relative(text: str) -> bool:
    """Return whether a size is a change of the current one, such as `+10G`."""
    return text.lstrip().startswith(("+", "-"))


def _bytes(text: str, what: str) -> int:
    if exact := _EXACT_SIZE.fullmatch(text):
        text = exact[1]
    if match := _SIZE.fullmatch(text):
        size = Fraction(match[1]) * 1024 ** (_PREFIXES.index(match[2].upper()) + 1)
    elif plain := _BYTES.fullmatch(text):
        size = Fraction(plain[1].replace(",", ""))
        if size.denominator != 1:
            raise _refusal(what, text, "this is not a whole number of bytes; add a unit, like G")
    else:
        raise _refusal(what, text, "write a size like 20G, 1.5T or 10TiB")
    step = 4096 if size.denominator != 1 and size > 1 << 20 else 1
    whole: int = math.ceil(size / step) * step
    if whole > MAX_INTEGER:
        raise _refusal(what, text, "this is too large")
    if match and match[4] and not match[3] and whole:
        note(f"{what} {text} means {match[1]} {match[2].upper()}iB ({whole} bytes)")
    return whole


def parse_rate(text: str, what: str = "rate", least: int = 0) -> int:
    """Return bytes a second for `10M`, `10 MiB/s`, `1 Gbit/s`. Raises UsageError.

    Args:
        least: the minimum in bytes a second.
    """
    tidy = _tidy(text, what)
    if bits := _BIT_RATE.fullmatch(tidy):
        scale = 1000 ** (_PREFIXES.index(bits[2].upper()) + 1)
        rate = parse_size(f"{math.ceil(Fraction(bits[1]) * scale / 8)} B", what, least)
        note(f"{what} {tidy} counts bits and means {format_size(rate)}/s")
        return rate
    return parse_size(_PER_SECOND.sub("", tidy), what, least)


def is_unlimited(text: str) -> bool:
    """Return whether the text says that there is no limit."""
    return text.strip().lower() == "unlimited"


def format_size(size_bytes: float) -> str:
    """Return `20 GiB`, `1.5 TiB`, `512 B`: at most three significant digits."""
    if not -MAX_INTEGER <= size_bytes <= MAX_INTEGER:
        return "out of range"
    if size_bytes < 1024:
        return f"{size_bytes:.0f} B"
    exponent = 1
    while exponent < len(_PREFIXES) and size_bytes / 1024**exponent >= 1023.95:
        exponent += 1
    value = size_bytes / 1024**exponent
    digits = 0 if value >= 100 or value == int(value) else 1
    return f"{value:.{digits}f} {_PREFIXES[exponent - 1]}iB"


def parse_count(text: str, what: str = "number", least: int = 0, most: int = MAX_INTEGER) -> int:
    """Parse a whole number from `least` to `most`: `500`, `10,000`. Raises UsageError."""
    tidy = _tidy(text, what)
    if not _INTEGER.fullmatch(tidy):
        raise _refusal(what, text, "write a whole number")
    count = int(tidy.replace(",", ""))
    if count > most == MAX_INTEGER:
        raise _refusal(what, text, "this is too large")
    if not least <= count <= most:
        limits = f"{least} or more" if most == MAX_INTEGER else f"{least} to {most}"
        raise _refusal(what, text, f"use {limits}")
    return count


def parse_iops(text: str, what: str = "IOPS", most: int = MAX_INTEGER) -> int:
    """Parse 1 to `most` requests a second: `500`, `500/s`, `500 IOPS`. Raises UsageError."""
    units = r" ?(?:iops|(?:reads and writes)?/s)$"
    return parse_count(re.sub(units, "", _tidy(text, what), flags=_FLAGS), what, 1, most)


def parse_number(text: str, what: str = "number", least: float = 0, most: float = 1e9) -> float:
    """Parse a finite number from `least` to `most`: `2`, `0.5`, `1e3`. Raises UsageError."""
    tidy = _tidy(text, what)
    if not (_REAL.fullmatch(tidy) and least <= float(tidy) <= most):
        raise _refusal(what, text, f"write a number from {least:g} to {most:g}")
    return float(tidy)


def parse_duration(text: str, what: str = "time", unit: str | None = None) -> float:
    """Return seconds for `90s`, `10m`, `1.5h`, `2w`, `1 h 30 min`, `30 days`.

    Args:
        unit: of a plain number, where the option's name says it (`d` for `--deep-days`).
            Without it a plain number means seconds, with a note.

    Raises:
        UsageError: this is not a duration, or longer than MAX_DURATION_S.
    """
    tidy = _tidy(text, what)
    meaning = ""
    if _REAL.fullmatch(tidy) if unit else re.fullmatch(_NUMBER, tidy, _FLAGS):
        seconds = float(tidy) * _SECONDS[unit or "s"]
        meaning = f"{tidy} seconds, as it has no unit" if seconds and not unit else ""
    else:
        parts = _duration_parts(tidy, what)
        seconds = float(sum(Fraction(number) * _SECONDS[name.lower()] for number, name in parts))
        for number, name in parts:
            if name == "M" and len(parts) == 1:
                meaning = f"{number} minutes, not months; for longer times write 30d or 4w"
            elif name[0] in "yY":
                meaning = f"{seconds / 86400:g} days"
    if not 0 <= seconds <= MAX_DURATION_S:
        raise _refusal(what, text, "write a time from 0 to 1000 years")
    if meaning:
        note(f"{what} {tidy} means {meaning}")
    return seconds


def _duration_parts(text: str, what: str) -> list[tuple[str, str]]:
    """Split into (number, unit), with ever smaller units: `1m 1h` is a slip."""
    parts: list[tuple[str, str]] = _DURATION_PART.findall(text)
    if any(name.lower() in ("mo", "mon", "month", "months") for _, name in parts):
        raise _refusal(what, text, "months differ in length; write a time like 30d or 4w")
    scales = [_SECONDS.get(name.lower(), 0) for _, name in parts]
    is_whole = parts and not _DURATION_PART.sub("", text)
    if not (is_whole and all(scales) and scales == sorted(set(scales), reverse=True)):
        raise _refusal(what, text, "write a time like 30s, 10m, 1h30m, 1d or 2w")
    return parts


def format_duration(seconds: float) -> str:
    """Return `45 s`, `10 min`, `1 h 30 min`, `2 d 3 h`: two units at most."""
    if not seconds <= MAX_DURATION_S:
        return "forever"
    whole = round(max(0, seconds))
    if whole < 60:
        return f"{whole} s"
    if whole < 3600:
        minutes, rest = divmod(whole, 60)
        return f"{minutes} min" + (f" {rest} s" if rest and minutes < 10 else "")
    if whole < 86400:
        hours, rest = divmod(whole, 3600)
        return f"{hours} h" + (f" {rest // 60} min" if rest >= 60 else "")
    days, rest = divmod(whole, 86400)
    return f"{days} d" + (f" {rest // 3600} h" if rest >= 3600 else "")


def parse_date(text: str, what: str = "date") -> float:
    """Return seconds since 1970 for `2027-01-31`, `2027-01-31 18:00`, `2027-01-31T18:00:00Z`.

    Without a zone it is local time; without a time, the start of that day.

    Raises:
        UsageError: this is no such date, or not in the years 1970 to 2999.
    """
    return _date(text, what).start


def _date(text: str, what: str) -> dates.Period:
    tidy = _tidy(text, what)
    try:
        period, meaning = dates.read(tidy)
    except ValueError as error:
        raise _refusal(what, text, str(error)) from None
    if meaning:
        note(f"{what} {tidy} means {meaning}")
    return period


def _is_date(text: str) -> bool:
    """Return whether it is meant as one: nobody writes `18.30` or `20270131` for seconds."""
    compact = r"20\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])$"
    forms = (
        rf"([a-z]{{3}} )?\d{{4}}-|\d{{8}}T|\d+[:/]|\d+\.\d+\.|(?!0\.)[0-3]?\d\.[0-5]\d$|{compact}"
    )
    return re.match(forms, text, _FLAGS) is not None


def parse_period(text: str, what: str = "time", now: float | None = None) -> dates.Period:
    """Return all that a date stands for, or seconds since 1970 as in JSON, or a time ago (`2h`).

    A date may lack its day or its year, as in `22:00` and the stamps of journalctl.

    Raises: UsageError.
    """
    now = time.time() if now is None else now
    tidy = _SYSTEMCTL_AGE.sub(r"\1", _tidy(text, what))
    if stamp := re.fullmatch(r"@?([12]\d{9}(?:\.(\d+))?)", tidy, _FLAGS):
        return dates.Period(float(stamp[1]), float(stamp[1]) + 10 ** -len((stamp[2] or "")[:6]))
    if recent := _recent_date(tidy, what, now):
        return recent
    if _is_date(tidy):
        return _date(tidy, what)
    try:
        then = now - parse_duration(tidy.removesuffix(" ago"), what)
    except UsageError as error:
        raise UsageError(f"{error}; or 2027-01-31, or 'yesterday 22:00'") from None
    return dates.Period(then, then)


def _recent_date(text: str, what: str, now: float) -> dates.Period | None:
    try:
        if (whole := dates.complete(text, now)) is None:
            return None
        period, meaning = dates.read(whole)
    except ValueError as error:
        raise _refusal(what, text, str(error)) from None
    shown = whole if " " in whole else f"{whole} 00:00"
    note(f"{what} {text} means {shown}" + (f", {meaning}" if meaning else ""))
    return period


def parse_since(text: str, what: str = "time", now: float | None = None) -> float:
    """Return seconds since 1970 for a date, or for a time ago (`2h`). Raises UsageError."""
    now = time.time() if now is None else now
    if (since := parse_period(text, what, now).start) > now:
        raise _refusal(what, text, "this is in the future")
    return since


def parse_until(text: str, what: str = "time", now: float | None = None) -> float:
    """Return seconds since 1970 for a date, or for a time from now (`30d`). Raises UsageError."""
    now = time.time() if now is None else now
    tidy = _tidy(text, what).removeprefix("until ")
    if not _is_date(tidy):
        return now + parse_duration(tidy, what)
    if (until := parse_date(tidy, what)) <= now:
        raise _refusal(what, text, "this is in the past")
    return until
