"""The data that fills a site, and the check that VMs can work while a host is gone."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from random import Random

from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for
from torture.direct_file import OBJECT, DirectFile
from torture.disk_model import SECTOR, Violation, check, encode
from torture.recorder import Recorder

MIB = 1 << 20
SAMPLES = 8
"""How many pieces of the filling are read after each fault."""
_names = itertools.count(1)


def free_bytes(mount: Path) -> int:
    """Return what `df` says that VMs can write."""
    status = os.statvfs(mount)
    return status.f_bavail * status.f_frsize


class BulkDisk:
    """A new disk with one piece of data in each object, so that it fills all groups evenly."""

    def __init__(self, recorder: Recorder, size_bytes: int, piece_bytes: int = MIB) -> None:
        self.name = f"bulk{next(_names)}"
        self._recorder = recorder
        self._number = next(recorder.write_numbers)
        starts = range(0, size_bytes // piece_bytes * OBJECT, OBJECT)
        self._pieces = [range(start, start + piece_bytes // SECTOR) for start in starts]

    def write(self, mount: Path) -> None:
        """Create the disk, and write and flush all pieces."""
        path = mount / f"{self.name}.raw"
        self._recorder.note(f"writing {len(self._pieces)} pieces to {path}")
        path.touch()
        with closing(DirectFile(path)) as file:
            file.lock()
            for done, piece in enumerate(self._pieces):
                try:
                    file.write(piece, self._number)
                except OSError as error:
                    where = f"{done} of {len(self._pieces)} pieces that fitted before"
                    raise Violation(f"{path} took only {where}: {error}") from error
            file.flush()

    def verify(self, mount: Path, rng: Random | None = None) -> None:
        """Read all pieces, or with `rng` a few."""
        pieces: Iterable[range] = self._pieces
        if rng:
            pieces = rng.sample(self._pieces, min(SAMPLES, len(self._pieces)))
        path = mount / f"{self.name}.raw"
        wait_for(path.exists, DEADLINE_S, f"{path} to appear")
        with closing(DirectFile(path, os.O_RDONLY)) as file:
            for piece in pieces:
                if file.read_bytes(piece) != encode(piece, self._number):
                    expected = dict.fromkeys(piece, self._number)
                    check(file.read(piece), expected, f"flushed data of {file.path} is missing")
                    raise Violation(f"two reads of {file.path} differ at sector {piece.start}")


def fill(mount: Path, recorder: Recorder, percent: int) -> BulkDisk:
    """Write a disk that takes this share of the free space."""
    wait_for(lambda: free_bytes(mount), DEADLINE_S, "the mount to know its free space")
    before = free_bytes(mount)
    size_bytes = before * percent // 100
    recorder.step(f"filling {size_bytes // MIB} of {before // MIB} MiB")
    disk = BulkDisk(recorder, size_bytes)
    disk.write(mount)
    # Later checks rely on `df`, which lags.
    wait_for(lambda: free_bytes(mount) <= before - size_bytes * 0.9, DEADLINE_S, "df to shrink")
    return disk
