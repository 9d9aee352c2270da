"""An open data directory with a segment store: how it starts and stops.

Always holds:
- The superblock names the segment store only once that is complete.
- The superblock's `ended` is empty from before the first change until all is durable again.
"""

from __future__ import annotations

import logging
import struct
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from xxhash import xxh3_64_digest

from sheepfs.core.errors import (
    CorruptError,
    DiskError,
    NoSpaceError,
    SheepError,
    ShortageError,
    UsageError,
)
from sheepfs.core.geometry import (
    BLOCK_SIZE,
)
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
SUSPECTS, _UNFLUSHED = "suspects", "unflushed"
_INDEX = "index"
TRIPLE = struct.Struct("<QQQ")
Triple = tuple[int, int, int]


class OldFormatError(UsageError):
    """The directory has to be converted before it can be opened."""

    def __init__(self) -> None:
        super().__init__("the data directory has an old format, which a daemon's start converts")


class SegmentDirectory(Directory):
    """`direct` appends to the log without a thread, where that is possible."""

    segments: SegmentStore
    direct: DirectWriter | None = None

    def _load(self, made: bool) -> None:
        disk = self.disk
        if self.superblock.is_converting or not (made or self.superblock.has_segments):
            raise OldFormatError
        remove_leftovers(disk)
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
        self.ended = self.superblock.ended
        self.direct = _direct_writer(disk)
        with reading_the_store(self.health):
            self.segments = SegmentStore(
                disk, self.health, Inline(), sizes, direct=self.direct, clock=time.time,
                on_loss=self._note_loss, check_index=_INDEX in self.superblock.lost,
            )  # fmt: skip
            self._refuse_hidden_records()
        if _INDEX in self.superblock.lost:
            self._record(lost=tuple(part for part in self.superblock.lost if part != _INDEX))
        self._keep_unflushed()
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
        log.error("%s: the objects that may be hit are compared with their peers", reason)
        with suppress(FileNotFoundError):
            self.disk.unlink(SUSPECTS)
        self.health.sync(self.disk.fsync_dir, "")
        self.ended = ()
        self._record(lost=tuple(sorted({*self.superblock.lost, part})), ended=())

    def _keep_unflushed(self) -> None:
        """Carry what the replay has found over further starts, until the node is in a new epoch."""
        noted = self.read_triples(_UNFLUSHED, self.epoch) or ()
        self.unflushed = {row[:2]: row[2] for row in noted} | self.segments.unflushed
        if self.segments.unflushed:
            rows = ((*copy, flushed) for copy, flushed in self.unflushed.items())
            with suppress(ShortageError):
                self.write_triples(_UNFLUSHED, rows, self.epoch)

    def read_triples(self, name: str, seed: int = 0) -> Iterator[Triple] | None:
        """Return the rows of a note; None if it is absent, damaged or of another seed. Blocks."""
        note = self.note(name)
        is_good = note[-8:] == xxh3_64_digest(body := memoryview(note)[:-8], seed)
        return TRIPLE.iter_unpack(body) if is_good else None

    def write_triples(self, name: str, rows: Iterable[Triple], seed: int = 0) -> None:
        """Like `write_note`, for `read_triples`."""
        self._write_packed(name, packed_triples(rows), seed)

    def _write_packed(self, name: str, body: bytearray, seed: int = 0) -> None:
        body += xxh3_64_digest(body, seed)
        self.write_note(name, body)

    def keep_suspects(self, left: bytearray) -> None:
        """Record the `packed_triples` that are not resolved, and use them up. As `write_note`."""
        try:
            if not left:
                self._record(lost=())
        except OSError as error:
            raise self.health.refuse(error, superblock.NAME) from error
        self._write_packed(SUSPECTS, left)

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


def packed_triples(rows: Iterable[Triple]) -> bytearray:
    """Return rows as a note has them."""
    body = bytearray()
    for row in rows:
        body += TRIPLE.pack(*row)
    return body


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
