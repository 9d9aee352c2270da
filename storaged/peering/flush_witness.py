"""Whether an object without a header was ever flushed: data is durable before a map names it (I3).

After a crash, a file that has lost its content looks just like one that was never flushed.
"""

from __future__ import annotations

import math

import trio

from sheepfs.core.errors import (
    CorruptError,
    ObjectNotFoundError,
    ProtocolError,
    RecoveringError,
    RetryableError,
)
from sheepfs.core.geometry import describe_oid, layer_of
from sheepfs.metadata.catalog import Catalog
from storaged.replica.last_copy import ASKED_S
from storaged.replica.replica import Replica
from storaged.scrub.mapreading import MapReading

PAUSE_S = 0.5
"""Before a failure is told: callers retry at once, and each try reads the object and etcd."""


class FlushWitness:
    """Asks the maps. For a map object etcd alone answers, so no map waits for itself."""

    def __init__(self, replica: Replica, catalog: Catalog) -> None:
        self._maps = MapReading(replica)
        self._catalog = catalog
        self._reason = ""
        self._waiting = 0
        self._failed_at = -math.inf

    def waits(self) -> list[str]:
        """Describe the object that last had to wait for the maps (I12)."""
        is_recent = trio.current_time() < self._failed_at + ASKED_S
        return [self._reason] if self._waiting and is_recent else []

    async def was_flushed(self, oid: int) -> bool:
        """Return whether a map may name an object. Raises RecoveringError: ask again."""
        try:
            is_named = await self._is_named(oid)
        except RetryableError as error:
            self._waiting, self._failed_at = oid, trio.current_time()
            self._reason = (
                f"{describe_oid(oid)} may have lost its content, and waits until its disk's maps"
                f" can be read: {error}"
            )
            await trio.sleep(PAUSE_S)
            raise RecoveringError(self._reason) from error
        if oid == self._waiting:
            self._waiting = 0
        return is_named

    async def _is_named(self, oid: int) -> bool:
        try:
            if (family := await self._catalog.layers.family_of(layer_of(oid))) is None:
                return False
            roots = await self._catalog.roots.of(family)
            try:
                return await self._maps.owner({family: roots}, oid) is not None
            except ObjectNotFoundError as error:
                if (await self._catalog.roots.of(family)).maps != roots.maps:
                    raise RecoveringError("they changed meanwhile") from error
                return True
        except (CorruptError, ProtocolError):
            return True  # Waiting may never end, and an error is better than wrong zeros.
