"""Sizes and times as people write and read them: 20G, 1.5 TiB, 10m, 1 h 30 min."""

from __future__ import annotations

import re

from sheepfs.core.errors import UsageError

_PREFIXES = "KMGTP"
_SIZE = re.compile(r"(\d+(?:\.\d+)?)\s*(?:([KMGTP])(i?B)?|B)?", re.IGNORECASE)
_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_DURATION = re.compile(r"(\d+(?:\.\d+)?)\s*([smhd]?)", re.IGNORECASE)


def parse_size(text: str, what: str = "size", least: int = 0) -> int:
    """Return bytes for `20G`, `10TiB`, `512`, `1.5t`; units are powers of 1024, as in qemu-img.

    Args:
        what: names it in errors.
        least: the minimum in bytes; it catches a `20` that was meant as 20 GiB.

    Raises:
        UsageError: this is not a size, not a whole number of bytes, or too small.
    """
    match = _SIZE.fullmatch(text.strip())
    if not match:
        raise UsageError(f"{what} {text!r}: write a size like 20G or 10TiB")
    number, prefix = match[1], match[2]
    scale = 1024 ** (_PREFIXES.index(prefix.upper()) + 1) if prefix else 1
    size = float(number) * scale if "." in number else int(number) * scale
    if size != int(size):
        raise UsageError(f"{what} {text!r}: this is not a whole number of bytes")
    if size < least:
        hint = f": write {number}G for {number} GiB" if size and match[0] == number else ""
        raise UsageError(
            f"{what} {text!r} means {format_size(size)}; {format_size(least)} is the least{hint}"
        )
    return int(size)


def format_size(size_bytes: float) -> str:
    """Return `20 GiB`, `1.5 TiB`, `512 B`: at most three significant digits."""
    if size_bytes < 1024:
        return f"{size_bytes:.0f} B"
    exponent = 1
    while exponent < len(_PREFIXES) and size_bytes / 1024**exponent >= 1023.95:
        exponent += 1
    value = size_bytes / 1024**exponent
    digits = 0 if value >= 100 or value == int(value) else 1
    return f"{value:.{digits}f} {_PREFIXES[exponent - 1]}iB"


def parse_duration(text: str, what: str = "time") -> float:
    """Return seconds for `90`, `90s`, `10m`, `1.5h`, `2d`. Raises UsageError."""
    match = _DURATION.fullmatch(text.strip())
    if not match:
        raise UsageError(f"{what} {text!r}: write a time like 30s, 10m, 2h or 1d")
    return float(match[1]) * _SECONDS[match[2].lower() or "s"]


def format_duration(seconds: float) -> str:
    """Return `45 s`, `10 min`, `1 h 30 min`, `2 d 3 h`: two units at most."""
    whole = max(0, round(seconds))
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
