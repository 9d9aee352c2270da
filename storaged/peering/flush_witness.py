"""Whether an object without a header was ever flushed: data is durable before a map names it (I3).

After a crash, a file that has lost its content looks just like one that was never flushed.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from sheepfs.core.errors import CorruptError, ObjectNotFoundError, ProtocolError, RetryableError
from sheepfs.core.geometry import layer_of
from sheepfs.metadata.catalog import Catalog
from storaged.peering.peering import MAPS_PATIENCE_S
from storaged.replica.replica import Replica
from storaged.scrub.mapreading import MapReading

OUTAGE_GAP_S = 900.0
"""A failure so long after the last one is of another outage, which is waited for anew."""


class FlushWitness:
    """Asks the maps. `wait_s` returns the peer wait, during which a map's group may not serve."""

    def __init__(self, replica: Replica, catalog: Catalog, wait_s: Callable[[], float]) -> None:
        self._maps = MapReading(replica)
        self._catalog = catalog
        self._wait_s = wait_s
        self._give_up = self._failed_at = -math.inf

    async def was_flushed(self, oid: int) -> bool:
        """Return whether a map is known to name an object. Raises RetryableError: ask again."""
        try:
            if (family := await self._catalog.layers.family_of(layer_of(oid))) is None:
                return False
            families = {family: await self._catalog.roots.of(family)}
            return await self._maps.owner(families, oid) is not None
        except (CorruptError, ObjectNotFoundError, ProtocolError):
            return False
        except RetryableError:
            # One group that stays down must not keep the others from recovering.
            now = trio.current_time()
            if now > self._failed_at + OUTAGE_GAP_S:
                self._give_up = now + self._wait_s() + MAPS_PATIENCE_S
            self._failed_at = now
            if now < self._give_up:
                raise
            return False
