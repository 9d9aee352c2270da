"""What the workload needs of a cluster, simulated or real."""

from __future__ import annotations

from collections import Counter
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from pathlib import Path
from typing import NamedTuple, Protocol

from ageing.growth import Figures
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.base.client import Client


class Usage(NamedTuple):
    """What a drive holds, as `du` and `find` see it; a change shows within `lag_s`."""

    bytes: int
    files: int
    lag_s: float = 0.0


class File(Protocol):
    """A file in the mount."""

    async def read(self, offset: int, size: int) -> bytes: ...
    async def write(self, offset: int, data: bytes) -> None: ...
    async def punch(self, offset: int, size: int) -> None: ...
    async def fsync(self) -> None: ...
    async def close(self) -> None: ...


class Site(Protocol):
    """Three nodes, so that each has a replica of everything, and a mount.

    Attributes:
        directory: for the backup target.
        keep: the hourly schedule's retention.
        fixed_bytes: what a node may hold whatever its data: logs, ballast, the superblock.
    """

    client: Client
    directory: Path
    keep: Keep
    fixed_bytes: int

    def say(self, what: str) -> None:
        """Add a line to the history."""

    def set_clock(self, day: int, hour: int) -> None:
        """Move the wall clock on, if that is possible. Day 0 is a Monday."""

    async def open(self, name: str, flags: int) -> File:
        """Open a disk or a snapshot."""

    def usage(self) -> dict[str, Usage]:
        """Return what each node's drive holds."""

    def peaks(self) -> AbstractAsyncContextManager[Counter[str]]:
        """Yield the most bytes that each drive has held during the block."""

    def requests(self) -> AbstractContextManager[Counter[str]]:
        """Yield how many requests of each kind the block has caused."""

    def memory(self) -> Figures:
        """Return what the processes hold."""

    async def replace_drive(self) -> int:
        """Give a node an empty drive, always the same node; return the id that it had."""

    def outage(self) -> AbstractAsyncContextManager[None]:
        """Cut a second node's power for the block. The third always runs, and shows leaks."""

    async def wait_whole(self) -> None:
        """Wait until all data has all its copies."""
