"""What a real data directory holds."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from ageing.site import Usage

LOGS_MIB = {"intent.log": 65, "dirty.log": 2, "changes": 1, "tokens.log": 1, "tokens.second": 1}
"""They grow up to limits that would hide all else in a small cluster, so each has its own check."""


def du(directory: Path) -> Usage:
    """Measure the files of a running node, but for its logs."""
    sizes = {}
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                status = os.stat(f"{folder}/{name}")
                size = status.st_blocks * 512
                if name in LOGS_MIB:
                    assert size <= LOGS_MIB[name] << 20, f"{folder}/{name} has {size:,} bytes"
                else:
                    sizes[status.st_ino] = size  # One that is being renamed may be met twice.
    return Usage(sum(sizes.values()), len(sizes))
