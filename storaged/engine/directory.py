"""An open data directory with a segment store: how it starts and stops.

Always holds:
- The superblock names the segment store only once that is complete.
- The superblock's `ended` is empty from before the first change until all is durable again.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager

from sheepfs.core.errors import CorruptError, DiskError, NoSpaceError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
)
from storaged.conversion.beginning import create_beside
from storaged.conversion.old_directory import OldDirectory
from storaged.segments.sizes import Sizes
from storaged.segments.store import SegmentStore, create
from storaged.segments.tasks import Inline
from storaged.store import startup, superblock
from storaged.store.base_directory import Directory
from storaged.store.direct_writer import DirectWriter
from storaged.store.disk import Disk, DiskHealth, FileDisk

log = logging.getLogger(__name__)


class SegmentDirectory(Directory):
    """`direct` appends to the log without a thread, where that is possible."""

    segments: SegmentStore
    direct: DirectWriter | None = None
    old: OldDirectory | None = None
    """Its object files, until all are converted."""
    is_store_new = False

    def _load(self, made: bool) -> None:
        disk = self.disk
        startup.remove_leftovers(disk)
        self.removed.find()
        if made:
            self._tokens.create()
            superblock.write(disk, self.superblock)
        else:
            superblock.repair(disk, self.superblock)
            self._tokens.load()
        reserve = self.space.reserve_bytes // BLOCK_SIZE
        sizes = Sizes.of_drive(disk.space().total)._replace(reserve=reserve)
        self.ended = self.superblock.ended
        if not self.superblock.has_segments:
            if made:
                create(disk, sizes)
            else:
                create_beside(disk, sizes, self.space)
            self._record(has_segments=True, is_converting=not made, ended=())
            self.is_store_new = True
        if self.superblock.is_converting:
            self.old = OldDirectory(disk, self.superblock.cluster, self.superblock.log)
            if self.is_store_new and not self.old.was_clean:
                self.ended = ()  # With object files, only the index of a clean stop makes it true.
        self.direct = _direct_writer(disk)
        with reading_the_store(self.health):
            self.segments = SegmentStore(
                disk, self.health, Inline(), sizes, direct=self.direct, clock=time.time
            )
        self.unflushed = self.segments.unflushed
        self.was_clean = made or bool(self.ended)
        if self.superblock.ended:
            self._record(ended=())

    def end_conversion(self) -> None:
        """Record that no object file is left. Blocks. Raises NoSpaceError, DiskError."""
        try:
            self._record(is_converting=False, log=0)
        except OSError as error:
            raise self.health.refuse(error, superblock.NAME) from error

    def _stop_cleanly(self) -> None:
        self.segments.stop()
        try:
            self._record(ended=self._ended_with_this_run())
        except OSError as error:
            raise self.health.refuse(error, "close") from error

    def _close_parts(self) -> None:
        if self.direct:
            self.direct.close()
        if hasattr(self, "segments"):
            self.segments.close()


@contextmanager
def reading_the_store(health: DiskHealth) -> Iterator[None]:
    """Make lost parts a DiskError that says what to do: no restart brings them back."""
    try:
        yield
    except (CorruptError, DiskError) as error:
        if health.was_short:  # The daemon waits for room, and starts anew (I14).
            raise NoSpaceError(str(error)) from error
        raise DiskError(
            f"the segment store cannot be opened ({error}): replace the drive. If it has the only"
            " copy of anything, keep it for sheepctl rescue"
        ) from error


def _direct_writer(disk: Disk) -> DirectWriter | None:
    # Except on ext4 and XFS, a direct write may allocate, or silently become a blocking one.
    if isinstance(disk, FileDisk) and disk.has_reliable_syncfs and not disk.copies_on_write:
        try:
            return DirectWriter()
        except OSError as error:
            log.info("commits use a thread instead of direct I/O: %s", error.strerror)
    return None
