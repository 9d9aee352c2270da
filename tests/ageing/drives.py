"""What a data directory holds."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from pathlib import Path

from ageing.site import Usage
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.disk import Disk, DiskHealth, FileDisk
from storaged.store.segments import store
from storaged.store.segments.files import Files
from storaged.store.segments.manifest import Manifests

LOGS_MIB = {"tokens.log": 1, "tokens.second": 1, "history": 36}
"""They grow up to limits that would hide all else in a small cluster, so each has its own check."""
STORE = ("log", "manifest", "segments/", "tables/")
"""The paths of a segment store begin so."""


def with_store(usage: Usage, disk: Disk, store_bytes: int, with_gaps: bool = True) -> Usage:
    """Count a segment store's files by the blocks and pages that its last checkpoint uses.

    Its log and its pools would hide all else. Free blocks that it keeps allocated beyond their
    limits count too, unless `with_gaps` is false.
    """
    with closing(Files(disk, DiskHealth(), 0, is_read_only=True)) as files:
        files.drop_caches = lambda: None
        found = Manifests(files).load()
    used = sum(each.used for each in (*found.segments, *found.tables, *found.tables)) * BLOCK_SIZE
    if with_gaps:
        used = max(used, store_bytes - 5 * found.log * BLOCK_SIZE)
    lag_s = (store._CHECKPOINT_TICKS + 4) * store.TICK_S
    return Usage(usage.bytes - store_bytes + used, usage.files, lag_s)


def du(directory: Path, with_gaps: bool = True) -> Usage:
    """Measure the files of a running node, but for its logs."""
    sizes, store_bytes = {}, 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                status = os.stat(f"{folder}/{name}")
                size = status.st_blocks * 512
                if name in LOGS_MIB:
                    assert size <= LOGS_MIB[name] << 20, f"{folder}/{name} has {size:,} bytes"
                else:
                    sizes[status.st_ino] = size  # One that is being renamed may be met twice.
                if os.path.relpath(f"{folder}/{name}", directory).startswith(STORE):
                    store_bytes += size
    usage = Usage(sum(sizes.values()), len(sizes))
    is_made = (directory / "tables/0").exists()
    return with_store(usage, FileDisk(directory), store_bytes, with_gaps) if is_made else usage
