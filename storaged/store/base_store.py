"""What a node's objects answer to the event loop, which never waits.

Always holds: a call that raises `NotReadyError` has changed nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from sheepfs.core.errors import (
    RetryableError,
    SheepError,
)

Retry: TypeAlias = Callable[[SheepError | None], None]
"""Repeats a call at once, or gives it up with an error."""


class NotReadyError(RetryableError):
    """The drive has to do something first. `prepare` starts that, and calls back in the loop."""

    def __init__(self, prepare: Callable[[Retry], None]) -> None:
        super().__init__("the store is busy")
        self.prepare = prepare


class Usage(NamedTuple):
    """Space in bytes; `free` is what may still be written above the reserve."""

    total: int
    free: int
    used_by_objects: int
    objects: int
    quarantined: int


def quarantined(name: str) -> tuple[int, int] | None:
    """Parse the name of a copy in quarantine into (id, version); None if it is not ours."""
    try:
        oid, version, number = name.split(".")
        return (int(oid, 16), int(version, 16)) if number.isdecimal() else None
    except ValueError:
        return None


class PutAside(NamedTuple):
    """An object in quarantine."""

    name: str
    oid: int
    version: int
