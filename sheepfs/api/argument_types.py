"""The types of arguments that the blocking API accepts, and their conversion."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import TypeAlias

from sheepfs.runtime.units import parse_duration, parse_size

Size: TypeAlias = int | str
"""Bytes, or a text like `20G`."""
Age: TypeAlias = float | str | None
"""Seconds, or a text like `7d`."""
File: TypeAlias = str | os.PathLike[str]
Attributes: TypeAlias = Mapping[str, str]


def as_bytes(size: Size) -> int:
    """Return a size in bytes. Raises UsageError."""
    return parse_size(size) if isinstance(size, str) else size


def as_seconds(age: Age) -> float | None:
    """Return an age in seconds. Raises UsageError."""
    return parse_duration(age, "after") if isinstance(age, str) else age
