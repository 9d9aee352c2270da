"""Purging expired items from the trash; done by the leader.

Always holds:
- Retention is measured by monotonic clocks (I13): a wrong clock, on the leader or on the host that
  deleted, purges nothing too early.
- An item that a program has open is not purged: its time starts again.
- The ages are saved each minute, so that a new leader continues from there.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import islice

import trio

from sheepfs.core.errors import HeldElsewhereError, StillHeldError, VdiNotFoundError
from sheepfs.core.names import PARTIAL
from sheepfs.metadata.catalog import Catalog
from storaged.space.ages import Ages

SAVE_EVERY_S = 60.0
MOST_SAVED = 20_000
"""Ages in one value of etcd. A new leader counts the younger items from 0."""
BURY_EVERY_S = 3600.0
LONGEST_GAP_S = 600.0
"""Of a longer pause between two looks, only this much counts. etcd may have been away, and mounts
then need time to say again what they have open."""


class TrashKeeper:
    """Tracks how long each item has been in the trash."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._ages = Ages()
        self._saved = float("-inf")
        self._bury_at = 0.0
        self._looked_at = float("-inf")
        self._counted_s = 0.0

    async def look(self) -> None:
        """Purge expired items. Raises SheepError: the rest stays for the next time."""
        await self._bury_partials()
        # A record that was restored and deleted again has another revision.
        items = {
            f"{record.id}.{at}": (record, at) for record, at in await self._catalog.trash.all()
        }
        if not items:
            return
        now = trio.current_time()
        saved = await self._catalog.trash.ages()
        self._counted_s += min(now - self._looked_at, LONGEST_GAP_S)
        self._looked_at = now
        self._ages.look(items.keys(), self._counted_s, saved)
        for name, (record, revision) in items.items():
            if self._ages.seconds[name] >= record.until - record.deleted:
                await self._expire(record.id, revision)
        if now >= self._saved + SAVE_EVERY_S:
            oldest = islice(self._ages.encoded().items(), MOST_SAVED)
            await self._catalog.trash.save_ages(dict(oldest))
            self._saved = now

    async def _expire(self, item: int, revision: int) -> None:
        with suppress(VdiNotFoundError):  # restored since it was read
            try:
                await self._catalog.trash.purge(item, revision)
            except StillHeldError:
                await self._catalog.trash.keep(item)

    async def _bury_partials(self) -> None:
        """Let the disks of killed restores expire also where no mount runs, as at a standby."""
        now = trio.current_time()
        self._bury_at = self._bury_at or now + BURY_EVERY_S
        if now < self._bury_at:
            return
        self._bury_at = now + BURY_EVERY_S
        for _, record in await self._catalog.vdis.deleted():
            if PARTIAL in record.attributes:
                with suppress(HeldElsewhereError):
                    await self._catalog.vdis.bury(record.id)
