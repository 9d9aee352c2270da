"""What a real data directory holds."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from ageing.site import Usage

INTENT_LOG, INTENT_LOG_BYTES = "intent.log", 65 << 20
"""It follows the load, up to a limit that would hide all other growth of a small cluster."""


def du(directory: Path) -> Usage:
    """Measure the files of a running node, but for its intent log."""
    sizes = {}
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                status = os.stat(f"{folder}/{name}")
                size = status.st_blocks * 512
                if name == INTENT_LOG:
                    assert size <= INTENT_LOG_BYTES, f"{folder}/{name} has {size:,} bytes"
                else:
                    sizes[status.st_ino] = size  # One that is being renamed may be met twice.
    return Usage(sum(sizes.values()), len(sizes))
