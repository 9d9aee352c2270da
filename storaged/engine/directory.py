"""An open data directory with a segment store: how it starts and stops.

Always holds:
- The superblock names the segment store only once that is complete.
- The superblock's `ended` is empty from before the first change until all is durable again.
- The superblock names a loss before the store writes anything that would hide it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from sheepfs.core.errors import (
    CorruptError,
    DiskError,
    NoSpaceError,
    SheepError,
    UsageError,
)
from sheepfs.core.geometry import (
    BLOCK_SIZE,
)
from storaged.segments.files import LOG, SEGMENT
from storaged.segments.keys import HIDDEN_NAMES
from storaged.segments.rows import Stat
from storaged.segments.sizes import Sizes
from storaged.segments.store import SegmentStore, create
from storaged.segments.tasks import Inline
from storaged.segments.tree import LostNodeError
from storaged.store import superblock, token_log
from storaged.store.base_directory import Directory
from storaged.store.direct_writer import DirectWriter
from storaged.store.disk import Disk, DiskHealth, FileDisk

log = logging.getLogger(__name__)
_INDEX = "index"
_OBSOLETE_NOTES = ("suspects", "unflushed", "served", "baseline.")
"""How the names of files begin that only releases up to 64228979 use."""


class OldFormatError(UsageError):
    """The directory has to be converted before it can be opened."""

    def __init__(self) -> None:
        super().__init__("the data directory has an old format, which a daemon's start converts")


class SegmentDirectory(Directory):
    """`direct` appends to the log without a thread, where that is possible."""

    segments: SegmentStore
    direct: DirectWriter | None = None

    def _load(self, made: bool, recorded: int) -> None:
        disk = self.disk
        if self.superblock.is_converting or not (made or self.superblock.has_segments):
            raise OldFormatError
        remove_leftovers(disk)
        for name in disk.listdir(""):
            if name.startswith(_OBSOLETE_NOTES):
                disk.unlink(name)
        reserve = self.space.reserve_bytes // BLOCK_SIZE
        sizes = Sizes.of_drive(disk.space().total)._replace(reserve=reserve)
        if made:
            self._tokens.create()
            superblock.write(disk, self.superblock)
            create(disk, sizes)
            self._record(has_segments=True)
        else:
            superblock.repair(disk, self.superblock)
            self._tokens.load()
        self.direct = _direct_writer(disk)
        with reading_the_store(self.health):
            self.segments = SegmentStore(
                disk, self.health, Inline(), sizes, direct=self.direct, clock=time.time,
                on_loss=self._note_loss, check_index=_INDEX in self.superblock.lost,
                recorded=recorded,
            )  # fmt: skip
            self._refuse_hidden_records()
        if _INDEX in self.superblock.lost:
            self._record(lost=tuple(part for part in self.superblock.lost if part != _INDEX))
        self._opened_at = self.segments.position
        # A node with a loss must not pass for one that has stayed in its groups.
        self.ended = () if self.is_behind else self.superblock.ended
        self.was_clean = made or bool(self.ended)
        if self.superblock.ended:
            self._record(ended=())

    def _refuse_hidden_records(self) -> None:
        """Raise OldFormatError for what 64228979 could leave behind a finished conversion."""
        replies: list[list[Stat] | SheepError] = []
        self.segments.list(HIDDEN_NAMES, 1, replies.append)
        if isinstance(replies[0], SheepError):
            raise replies[0]
        if replies[0]:
            raise OldFormatError

    def _note_loss(self, part: str, reason: str) -> None:
        then = "this node is behind" if part == LOG else "the objects in it are damaged"
        log.error("%s: %s, and must be resynced from other nodes", reason, then)
        self._record(lost=tuple(sorted({*self.superblock.lost, part})), ended=())

    @property
    def is_behind(self) -> bool:
        """Whether the directory may have less than its node acknowledged."""
        return LOG in self.superblock.lost

    @property
    def log_position(self) -> int:
        """The durable log position, for the cluster to record.

        It is 0 while a directory that is behind is unchanged. So an operator who has started a node
        on the wrong directory can still put the right one in its place.
        """
        position = self.segments.position
        return 0 if self.is_behind and position == self._opened_at else position

    @property
    def lost_segments(self) -> set[int]:
        """The segments that were lost, until their objects have been examined."""
        parts = self.superblock.lost
        return {int(part.removeprefix(SEGMENT)) for part in parts if part.startswith(SEGMENT)}

    def mark_current(self) -> None:
        """Record that the node is no longer behind. Blocks. Raises NoSpaceError, DiskError."""
        self._forget_losses(LOG)

    def forget_lost_segments(self) -> None:
        """Like `mark_current`, for `lost_segments`."""
        self._forget_losses(SEGMENT)

    def _forget_losses(self, kind: str) -> None:
        try:
            with self._recording:
                self._record(lost=tuple(p for p in self.superblock.lost if not p.startswith(kind)))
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
        if self.health.cause is LostNodeError:
            # A start reads little of the index: it would pass, and the node fail again.
            with suppress(OSError):
                self._record(lost=tuple(sorted({*self.superblock.lost, _INDEX})))


def remove_leftovers(disk: Disk) -> None:
    """Remove the temporary files of a crash (OSError)."""
    for name in disk.listdir("tmp"):
        if (path := f"tmp/{name}") not in (token_log.SECOND, superblock.SECOND):
            disk.unlink(path)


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
