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
FIRST_NEWER = (1 << 61) - (1 << 40)
"""Copies in quarantine with this number or a higher one were newer than their groups'."""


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

    @property
    def was_newer(self) -> bool:
        """Whether its group had resumed with an older copy when this node returned."""
        return int(self.name.rpartition(".")[2]) >= FIRST_NEWER
