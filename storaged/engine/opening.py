"""Opening a data directory."""

from __future__ import annotations

from pathlib import Path

from storaged.engine.directory import SegmentDirectory, reading_the_store
from storaged.engine.objects import SegmentObjects
from storaged.store.disk import Disk


def open_store(
    path: Path,
    cluster: str,
    pg_count: int,
    *,
    disk: Disk | None = None,
    reserve_bytes: int | None = None,
    recorded: int = 0,
) -> SegmentObjects:
    """Open or create a data directory. Blocks. Raises as `Directory.open`, and OldFormatError."""
    directory = SegmentDirectory.open(
        path,
        cluster=cluster,
        create=True,
        disk=disk,
        reserve_bytes=reserve_bytes,
        recorded=recorded,
    )
    try:
        with reading_the_store(directory.health):
            return SegmentObjects(directory, pg_count)
    except BaseException:
        directory.close(clean=False)
        raise
