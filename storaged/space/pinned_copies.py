"""Copies in quarantine that an earlier release has kept for an operator's decision.

Releases up to 64228979 listed them in the notes `diverged` and `overruled`. Nothing adds to those
any more. A node's quarantine does not expire until `diverged` is empty, and a copy in `overruled`
stays as long as a map names its object (I4).
Source: docs/internals/on-disk.md.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection
from typing import Any

from xxhash import xxh3_64_hexdigest

from sheepfs.core.errors import MALFORMED
from sheepfs.monitoring.logs import fields
from storaged.store.directory import Directory

log = logging.getLogger(__name__)

Copy = tuple[int, int]
"""Object and version."""


class PinnedCopies:
    """One node's. Making one blocks, and raises DiskError.

    Attributes:
        reported: those that health reports, each with the rest of its row.
        listed: those that only `sheepctl cluster check` shows.
    """

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self.reported = self._read("diverged")
        self.listed = self._read("overruled")
        if self.reported:
            log.error(
                "an earlier release has kept %d diverged copies here: see sheepctl cluster check",
                len(self.reported),
                extra=fields(event="diverged"),
            )

    def __bool__(self) -> bool:
        return bool(self.reported or self.listed)

    def keep_only(self, copies: Collection[Copy]) -> None:
        """Unpin all others, durably. Blocks. Raises NoSpaceError, DiskError."""
        self.reported = self._reduced("diverged", self.reported, copies)
        self.listed = self._reduced("overruled", self.listed, copies)

    def _read(self, name: str) -> dict[Copy, Any]:
        found = {}
        for file in (name, f"{name}.second"):
            if note := self._directory.note(file):
                try:
                    body, check = note.splitlines()
                    if check.decode() != xxh3_64_hexdigest(body):
                        raise ValueError("wrong checksum")
                    for oid, version, rest in json.loads(body)["content"]:
                        found[int(oid), int(version)] = rest
                except MALFORMED as error:
                    log.error("the file %s is damaged, and ignored: %s", file, error)
        return found

    def _reduced(
        self, name: str, pinned: dict[Copy, Any], copies: Collection[Copy]
    ) -> dict[Copy, Any]:
        left = {copy: rest for copy, rest in pinned.items() if copy in copies}
        if left != pinned:
            rows = [(*copy, rest) for copy, rest in left.items()]
            body = json.dumps({"format": 1, "content": rows}).encode()
            note = b"%b\n%b\n" % (body, xxh3_64_hexdigest(body).encode())
            for file in (name, f"{name}.second"):
                self._directory.write_note(file, note)
        return left
