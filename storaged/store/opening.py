"""Opening the store of a data directory.

Always holds:
- The superblock names the segment store only once that is complete.
- The superblock names a loss before the store writes anything that would hide it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from sheepfs.core.errors import CorruptError, DiskError, NoSpaceError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.direct_writer import DirectWriter
from storaged.store.directory import Directory, OldFormatError
from storaged.store.disk import Disk, DiskHealth, FileDisk, disk_error
from storaged.store.rows import Stat
from storaged.store.segments.keys import HIDDEN_NAMES
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.store import SegmentStore, create
from storaged.store.store import Store, close_directory
from storaged.store.superblock import LOST_INDEX, LOST_LOG
from storaged.store.workers import Inline

log = logging.getLogger(__name__)


def open_store(directory: Directory, pg_count: int, recorded: int = 0) -> Store:
    """Open the store of a directory and replay its log, or create it in a new one. Blocks.

    The directory is closed with the store, or at once if this call fails.

    Args:
        pg_count: how many groups each pool had when the cluster was made.
        recorded: the log position that the cluster has recorded for this node. If the log ends
            before it, the node is behind.

    Raises:
        OldFormatError: the caller converts the directory, and tries again.
        NoSpaceError: the caller waits for room, and tries again.
        DiskError: the operator has to replace the drive.
    """
    with ExitStack() as on_failure:
        on_failure.callback(close_directory, directory)
        if direct := _direct_writer(directory.disk):
            on_failure.callback(direct.close)
        try:
            segments = _open_segments(directory, direct, recorded)
            on_failure.callback(segments.close)
            with reading_the_store(directory.health):
                _refuse_hidden_records(segments)
                directory.begin_run()
                store = Store(directory, segments, direct, pg_count)
        except OSError as error:
            raise disk_error(error, str(directory.path)) from error
        on_failure.pop_all()
    return store


@contextmanager
def reading_the_store(health: DiskHealth) -> Iterator[None]:
    """Turn the loss of a vital part into a DiskError that tells the operator what to do."""
    try:
        yield
    except (CorruptError, DiskError) as error:
        if health.was_short:  # The daemon waits for room, and starts anew (I14).
            raise NoSpaceError(str(error)) from error
        raise DiskError(
            f"the segment store cannot be opened ({error}): replace the drive. If it has the only"
            " copy of anything, keep it for sheepctl rescue"
        ) from error


def _open_segments(
    directory: Directory, direct: DirectWriter | None, recorded: int
) -> SegmentStore:
    disk, reserve_blocks = directory.disk, directory.space.reserve_bytes // BLOCK_SIZE
    sizes = Sizes.of_drive(disk.space().total)._replace(reserve=reserve_blocks)
    log.info("the cache of the index may take up to %d MiB", sizes.most_cache * BLOCK_SIZE >> 20)
    if not directory.superblock.has_segments:
        directory.initialize(partial(create, disk, sizes))
    with reading_the_store(directory.health):
        return SegmentStore(
            *(disk, directory.health, Inline(), sizes),
            direct=direct,
            clock=time.time,
            on_loss=partial(_accept_loss, directory),
            check_index=LOST_INDEX in directory.superblock.lost,
            recorded=recorded,
        )


def _accept_loss(directory: Directory, part: str, reason: str) -> None:
    then = "this node is behind" if part == LOST_LOG else "the objects in it are damaged"
    log.error("%s: %s, and must be resynced from other nodes", reason, then)
    directory.note_loss(part)


def _refuse_hidden_records(segments: SegmentStore) -> None:
    """Raise OldFormatError for what release 64228979 could leave behind a finished conversion."""
    replies: list[list[Stat] | SheepError] = []
    segments.list(HIDDEN_NAMES, 1, replies.append)
    if isinstance(replies[0], SheepError):
        raise replies[0]
    if replies[0]:
        raise OldFormatError


def _direct_writer(disk: Disk) -> DirectWriter | None:
    """Return what appends to the log without a thread, where that is possible."""
    # Except on ext4 and XFS, a direct write may allocate, or silently become a blocking one.
    if isinstance(disk, FileDisk) and disk.has_reliable_syncfs and not disk.copies_on_write:
        try:
            return DirectWriter()
        except OSError as error:
            log.info("commits use a thread instead of direct I/O: %s", error.strerror)
    return None
