"""Opening a data directory with the engine that it needs."""

from __future__ import annotations

import logging
import os
from pathlib import Path

from sheepfs.core.errors import (
    UsageError,
)
from storaged.conversion.beginning import NoRoomToConvertError
from storaged.engine.converting.engine import ConvertingEngine
from storaged.engine.converting.ledger import stored_notes
from storaged.engine.converting.objects import ConvertingObjects
from storaged.engine.converting.worker import DiskWork
from storaged.engine.directory import SegmentDirectory, reading_the_store
from storaged.engine.objects import SegmentObjects
from storaged.engine.segment_engine import SegmentEngine
from storaged.store.base_store import BaseStore
from storaged.store.directory import DataDirectory
from storaged.store.disk import Disk
from storaged.store.objects import ObjectStore

log = logging.getLogger(__name__)
VARIABLE = "SHEEPFS_ENGINE"
FILES, SEGMENTS = "files", "segments"


def chosen_engine() -> str:
    """Return the engine that the environment asks for. Raises UsageError."""
    engine = os.environ.get(VARIABLE) or SEGMENTS
    if engine not in (FILES, SEGMENTS):
        raise UsageError(f"{VARIABLE} must be {FILES} or {SEGMENTS}, not {engine!r}")
    return engine


def open_store(
    path: Path,
    cluster: str,
    pg_count: int,
    *,
    engine: str = "",
    disk: Disk | None = None,
    reserve_bytes: int | None = None,
) -> BaseStore:
    """Open or create a data directory. Blocks. Raises as `Directory.open`.

    One that has a segment store keeps it, whatever `engine` or the environment says. One with
    object files gets one only if there is room to convert them.
    """
    block = DataDirectory.superblock_of(path, disk)
    is_new = (engine or chosen_engine()) == SEGMENTS or (block and block.has_segments)
    try:
        directory = (SegmentDirectory if is_new else DataDirectory).open(
            path, cluster=cluster, create=True, disk=disk, reserve_bytes=reserve_bytes
        )
    except NoRoomToConvertError as error:
        log.error("serving object files without converting them: %s", problem := str(error))
        store = open_store(
            path, cluster, pg_count, engine=FILES, disk=disk, reserve_bytes=reserve_bytes
        )
        files = store.directory.catalog
        store.status = lambda: {"conversion": {"files_left": len(files), "problem": problem}}
        return store
    try:
        if isinstance(directory, DataDirectory):
            return ObjectStore(directory)
        assert isinstance(directory, SegmentDirectory)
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
