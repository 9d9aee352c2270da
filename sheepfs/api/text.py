"""Names and times as every front end shows them."""

from __future__ import annotations

import time


def printable(text: str) -> str:
    """Make a name from etcd harmless: no control character reaches the terminal."""
    return text if text.isprintable() else ascii(text)[1:-1]


def moment(seconds: float) -> str:
    """Format a timestamp as local date and time; empty for 0 (unknown)."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds)) if seconds else ""


def time_of_day(seconds: float) -> str:
    """Format a timestamp as local time, without the date."""
    return time.strftime("%H:%M:%S", time.localtime(seconds))
