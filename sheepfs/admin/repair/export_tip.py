"""The end of the newest generation in a directory of exports, where increments are appended.

Always holds:
- An increment is appended only where the intact ones end, under the directory's lock.
- The increments of a generation take at most `MIN_LIMIT_BYTES`, or as much as its export.

All functions block, and raise OSError.
"""

from __future__ import annotations

import errno
import json
import os
from dataclasses import dataclass, field, replace
from pathlib import Path

from sheepfs.admin.repair import export_directory
from sheepfs.core import export_increments
from sheepfs.core.errors import MALFORMED, ProtocolError
from sheepfs.core.export_increments import Increment
from sheepfs.core.seen import LastWrite
from sheepfs.runtime import durable

MIN_LIMIT_BYTES = 16 << 20
_HEADER_LINES = (b' "created": ', b' "revision": ', b'  "fencing": ', b' "checksum": ')
"""As `Export.encode` writes them. Parsing all of a large export would take seconds."""


@dataclass(frozen=True, slots=True)
class Tip:
    """How far a generation reaches.

    Attributes:
        name: of the export's file.
        created: the export's field.
        fencing: the export's record; empty if it has none.
        revision, last_write: of the last increment. Without any, the revision is the export's.
        increments_bytes: where the intact increments end.
    """

    name: str
    created: float
    fencing: bytes
    export_bytes: int
    revision: int
    last_write: LastWrite = field(default_factory=LastWrite)
    increments_bytes: int = 0

    def after(self, increment: Increment, end: int) -> Tip:
        """Return the tip with one more increment, which ends at this offset."""
        return replace(
            self, revision=increment.revision, last_write=increment.last_write, increments_bytes=end
        )


def find(directory: Path, known: Tip | None = None) -> Tip | None:
    """Return the tip; None if there is no export, or the newest cannot be continued.

    Args:
        known: an earlier result. If it still holds, no file is read.
    """
    paths = export_directory.generations(directory)
    if not paths:
        return None
    file = export_directory.increments_of(paths[-1])
    size = file.stat().st_size if file.exists() else 0
    if known and (known.name, known.increments_bytes) == (paths[-1].name, size):
        return known
    try:
        tip = _read_header(paths[-1])
        data = file.read_bytes() if size else b""
        for increment, end in export_increments.parse(data, tip.created, tip.revision):
            tip = tip.after(increment, end)
    except ProtocolError:
        return None
    return tip


def _read_header(path: Path) -> Tip:
    with path.open("rb") as file:
        lines = [line.rstrip(b",\n") for line in file if line.startswith(_HEADER_LINES)]
    try:
        fields = json.loads(b"{%b}" % b",".join(lines))
        if "checksum" not in fields:
            raise ProtocolError(f"{path} is cut short")
        fencing = fields.get("fencing", "").encode()
        created, revision = float(fields["created"]), int(fields["revision"])
    except MALFORMED as error:
        raise ProtocolError(f"{path} is damaged") from error
    return Tip(path.name, created, fencing, path.stat().st_size, revision)


def check_unchanged(directory: Path, tip: Tip | None) -> None:
    """Raise BlockingIOError if another program has written since `find` returned `tip`."""
    if find(directory, tip) != tip:
        raise BlockingIOError(errno.EAGAIN, "another program writes exports there")


def append(directory: Path, tip: Tip, increment: Increment) -> Tip | None:
    """Add an increment durably, and return the new tip; None if the generation is too large for it.

    Raises:
        BlockingIOError: another program is in the way. Call `find` and try again.
    """
    line = increment.encode()
    end = tip.increments_bytes + len(line)
    if end > max(MIN_LIMIT_BYTES, tip.export_bytes):
        return None
    path = export_directory.increments_of(directory / tip.name)
    with export_directory.locked(directory):
        check_unchanged(directory, tip)
        export_directory.check_room(directory, len(line))
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW
        with os.fdopen(os.open(path, flags, 0o600), "ab", buffering=0) as file:
            file.truncate(tip.increments_bytes)  # A power cut may have left half a line.
            try:
                if file.write(line) != len(line):
                    raise OSError(errno.ENOSPC, "its drive is full")
                durable.sync(path)
                if not tip.increments_bytes:
                    durable.sync_name(path)
            except OSError:
                # Otherwise `find` would read the line from the cache, and take it for durable.
                file.truncate(tip.increments_bytes)
                raise
    return tip.after(increment, end)
