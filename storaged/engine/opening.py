"""Opening a data directory with the engine that it needs."""

from __future__ import annotations

import os
from pathlib import Path

from sheepfs.core.errors import (
    UsageError,
)
from storaged.engine.directory import SegmentDirectory
from storaged.engine.objects import SegmentObjects
from storaged.store.base_store import BaseStore
from storaged.store.directory import DataDirectory
from storaged.store.disk import Disk
from storaged.store.objects import ObjectStore

VARIABLE = "SHEEPFS_ENGINE"
FILES, SEGMENTS = "files", "segments"


def chosen_engine() -> str:
    """Return the engine that the environment asks for. Raises UsageError."""
    engine = os.environ.get(VARIABLE) or FILES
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

    One that has a segment store keeps it, whatever `engine` or the environment says.
    """
    block = DataDirectory.superblock_of(path, disk)
    is_new = (engine or chosen_engine()) == SEGMENTS or (block and block.has_segments)
    directory = (SegmentDirectory if is_new else DataDirectory).open(
        path, cluster=cluster, create=True, disk=disk, reserve_bytes=reserve_bytes
    )
    try:
        if isinstance(directory, DataDirectory):
            return ObjectStore(directory)
        assert isinstance(directory, SegmentDirectory)
        return SegmentObjects(directory, pg_count)
    except BaseException:
        directory.close(clean=False)
        raise
