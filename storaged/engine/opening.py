"""Opening a data directory, with what its conversion needs if it has had object files."""

from __future__ import annotations

from pathlib import Path

from storaged.engine.converting.engine import ConvertingEngine
from storaged.engine.converting.ledger import stored_notes
from storaged.engine.converting.objects import ConvertingObjects
from storaged.engine.converting.worker import DiskWork
from storaged.engine.directory import SegmentDirectory, reading_the_store
from storaged.engine.objects import SegmentObjects
from storaged.engine.segment_engine import SegmentEngine
from storaged.store.disk import Disk


def open_store(
    path: Path,
    cluster: str,
    pg_count: int,
    *,
    disk: Disk | None = None,
    reserve_bytes: int | None = None,
) -> SegmentObjects:
    """Open or create a data directory. Blocks. Raises as `Directory.open`, and `create_beside`."""
    directory = SegmentDirectory.open(
        path, cluster=cluster, create=True, disk=disk, reserve_bytes=reserve_bytes
    )
    try:
        with reading_the_store(directory.health):
            if directory.old or any(stored_notes(directory)):
                return ConvertingObjects(directory, pg_count)
            return SegmentObjects(directory, pg_count)
    except BaseException:
        directory.close(clean=False)
        raise


def segment_engine(store: SegmentObjects, work: DiskWork) -> SegmentEngine:
    """Return the engine for what `open_store` has returned."""
    if isinstance(store, ConvertingObjects):
        return ConvertingEngine(store, work)
    return SegmentEngine(store, work)
