"""How far the log has come, noted in another file. That exposes a log that went back in time.

Always holds: it names only what is durable already. So it needs no sync, and may be old or absent.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from typing import NamedTuple

from xxhash import xxh3_64_digest

from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.disk import Disk, fits, read_file, write_all
from storaged.store.segments.files import Files

NAME = "watermark"
_FIELDS = struct.Struct("<QQQ")


class Watermark(NamedTuple):
    """Positions that the log and the manifests have reached. All methods block.

    `stopped`: the nonce of a run that has ended with no row behind `tail`.
    """

    confirmed: int = 0
    tail: int = 0
    stopped: int = 0

    @classmethod
    def read(cls, disk: Disk) -> Watermark:
        """Return the stored one, or one that says nothing."""
        with suppress(OSError):
            data = read_file(disk, NAME)
            if data.startswith(xxh3_64_digest(data[: _FIELDS.size]), _FIELDS.size):
                return cls._make(_FIELDS.unpack_from(data))
        return cls()

    def write(self, files: Files) -> None:
        """Replace the stored one, if the drive has room. Raises OSError."""
        if files.watermark is not None:
            fields = _FIELDS.pack(*self)
            block = (fields + xxh3_64_digest(fields)).ljust(BLOCK_SIZE, b"\0")
            fits(write_all, files.disk, files.watermark, block, 0)

    def store(self, files: Files) -> None:
        """Like `write`, but durably, and also if the file is new."""

        def attempt() -> None:
            files.watermark = files.open(NAME, create=files.watermark is None)
            self.write(files)
            files.sync_file(files.watermark)

        fits(attempt)
