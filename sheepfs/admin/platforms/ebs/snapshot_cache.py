"""A cache of snapshots that stay open between block reads.

Always holds:
- An open snapshot stays readable while etcd is unreachable.
- Memory is bounded: a few are open, each with a part of its map.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from sheepfs.admin.base.records import SnapshotInfo
from sheepfs.core.errors import UnreachableError
from sheepfs.core.records import SnapshotRecord
from sheepfs.metadata.snapshot_records import Snapshot
from sheepfs.net.router import Router
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.volume.stored_image import Image

KNOWN_S = 30.0
"""Interval between checks that a snapshot still exists."""
MOST = 16


class _Open(NamedTuple):
    image: Image
    found_at: float


class Images:
    """Open snapshots by number; the least recently used one is evicted.

    Args:
        find: returns a snapshot; None: there is none.
    """

    def __init__(
        self, router: Router, find: Callable[[int], Awaitable[Snapshot | SnapshotInfo | None]]
    ) -> None:
        self._router = router
        self._find = find
        self._open: OrderedDict[int, _Open] = OrderedDict()

    async def get(self, snapshot: int) -> Image | None:
        """Return a snapshot's image; None if there is no such snapshot. Raises SheepError."""
        known = self._open.get(snapshot)
        if known is None or trio.current_time() - known.found_at > KNOWN_S:
            try:
                found = await self._find(snapshot)
            except UnreachableError:
                if known is None:
                    raise
                image = known.image
            else:
                if found is None:
                    self._open.pop(snapshot, None)
                    return None
                image = known.image if known else self.image(found.record)
            known = _Open(image, trio.current_time())
        self._open[snapshot] = known
        self._open.move_to_end(snapshot)
        if len(self._open) > MOST:
            self._open.popitem(last=False)
        return known.image

    def image(self, record: SnapshotRecord) -> Image:
        """Return the image of a snapshot record."""
        return Image(ObjectReader(self._router, record.vdi), record.size, record.map, record.maps)

    def nothing(self) -> Image:
        """Return an empty image to compare others with."""
        return Image(ObjectReader(self._router, 0), 0, 0, 0)
