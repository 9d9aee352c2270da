"""The names that programs have just deleted in this mount.

A file that is created under such a name gets the snapshots and settings of the deleted one
(`sheepfs.metadata.replacement`). The notes are in memory on purpose: without one, snapshots keep
the name reserved, which is always safe.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import takewhile

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.records import RetiredRecord, VdiRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.replacement import Unlinked

RECREATED_WITHIN_S = 60.0
"""A program that rewrites a file needs less. A name that is used later may be another VM's."""


class UnlinkedNames:
    """Remembers each deletion for `RECREATED_WITHIN_S`."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._recent: dict[str, tuple[float, Unlinked]] = {}
        """By name, the oldest first: when the note ends, and the deleted VDI."""

    async def note(self, name: str, record: VdiRecord) -> None:
        """Note that a program has deleted a VDI."""
        now = trio.current_time()
        expired = takewhile(lambda each: self._recent[each][0] <= now, self._recent)
        for each in [*expired, name]:
            self._recent.pop(each, None)
        revision = 0
        # The deletion has succeeded, and must not be reported as failed.
        with suppress(SheepError):
            retired = await self._catalog.store.get(self._catalog.keys.retired_name(name))
            if retired is not None and RetiredRecord.decode(retired.value).vdi == record.id:
                revision = retired.create_revision
        self._recent[name] = now + RECREATED_WITHIN_S, Unlinked(record, revision)

    def get(self, name: str) -> Unlinked | None:
        """Return the VDI that had a name until just now."""
        until, unlinked = self._recent.get(name, (0.0, None))
        return unlinked if trio.current_time() < until else None
