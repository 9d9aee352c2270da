"""What the store needs of its daemon: threads for I/O, and turns for background work."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Protocol, TypeAlias

from sheepfs.core.errors import SheepError

Done: TypeAlias = Callable[[SheepError | None], None]
LONE_SLICE_S = 0.4
"""The drive's time for a slice of write-back. Long ones let the kernel merge and sort more."""
LONE_ROUND_S = 0.05
"""The drive's time for a round of a scattered read. A commit may need twenty requests to the drive,
one after the other, and each of them waits for a round."""


class Workers(Protocol):
    """Runs blocking work beside the loop, and calls `done` in it: the daemon's `DiskWork`."""

    def start_read(self, work: Callable[[], None], done: Done) -> None: ...
    def start_write(self, work: Callable[[], None], done: Done) -> None: ...

    # These are needed only with direct appends.
    def begin_write(self) -> None: ...
    def end_write(self) -> None: ...
    @property
    def is_writing(self) -> int:
        """How many writes and syncs are under way."""


class Inline:
    """Workers for a program that has no event loop."""

    is_writing = False

    def start_read(self, work: Callable[[], None], done: Done) -> None:
        try:
            work()
        except SheepError as error:
            done(error)
        else:
            done(None)

    start_write = start_read

    def begin_write(self) -> None: ...
    def end_write(self) -> None: ...


class Chore(Enum):
    """The store's own background work."""

    SWEEP = auto()
    DEFRAGMENT = auto()


class Pacing(Protocol):
    """How the store shares its drive and its time: the daemon's `Pacer`."""

    @property
    def now(self) -> Callable[[], float]: ...
    def slice_s(self) -> float: ...
    def round_s(self) -> float: ...
    def take_turn(self, chore: Chore, start: Callable[[Callable[[], None]], None]) -> None: ...


class Unpaced:
    """Pacing for a store that serves nobody. Its clock stands still, so its drive seems fast."""

    def now(self) -> float:
        return 0.0

    def slice_s(self) -> float:
        return LONE_SLICE_S

    def round_s(self) -> float:
        return LONE_ROUND_S

    def take_turn(self, chore: Chore, start: Callable[[Callable[[], None]], None]) -> None:
        start(lambda: None)
