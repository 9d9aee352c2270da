"""Going on with the changes that the previous process of this mount had acknowledged.

They are in the mount's journal: the map's entries and the size (unstored.py), and the cached writes
(write_back.py).
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import OBJECT_SIZE, data_object
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.write_cache import WriteCache
from sheepfs.volume.recording import LiveRecord
from sheepfs.volume.unstored import Unstored
from sheepfs.volume.vdimap import VdiMap
from sheepfs.volume.write_back import WriteBack

log = logging.getLogger(__name__)

RETRY_S = 1.0


@dataclass(eq=False)
class Succession:
    """The parts of a new attach that take over from the previous process."""

    name: str
    replicator: Replicator
    map: VdiMap
    live: LiveRecord
    write_back: WriteBack
    cache: WriteCache

    async def take(self, unstored: Unstored, open_layer: int, former_layer: int) -> None:
        """Adopt the changes.

        Args:
            former_layer: differs from `open_layer` if an interrupted snapshot left it open too.

        Raises:
            SheepError: another mount took the VDI over meanwhile.
        """
        for index, layer in list(unstored.names()):
            await self._load_surely(index)
            # Even if the stored page has the entry: that page may not be durable yet.
            self.map.replace(index, layer)
        if unstored.size is not None:
            self.live.size = unstored.size
        for write in self.write_back.unfinished(self.live.size):
            await self._load_surely(write.offset // OBJECT_SIZE)
        self._resume_writes(open_layer, former_layer)

    def _resume_writes(self, open_layer: int, former_layer: int) -> None:
        """Replay the cached writes that the previous process left incomplete."""
        writes = self.write_back.unfinished(self.live.size)
        if writes:
            log.info("%s: replaying %d writes of the previous process", self.name, len(writes))
        for write in writes:
            index = write.offset // OBJECT_SIZE
            layer = self.map.get(index) or 0
            if makes := not layer and self.cache.is_first(write):
                layer = open_layer
            if self.cache.has_failed(write) or layer not in (open_layer, former_layer):
                self.write_back.lose(write.place)
            else:
                state = self.replicator.state(data_object(layer, index))
                self.write_back.resume(state, write, makes=makes)

    async def _load_surely(self, index: int) -> None:
        while self.map.get(index) is None:
            try:
                await self.map.load(index)
            except SheepError as error:
                if self.replicator.fenced:
                    raise
                log.error("%s waits for its map: %s", self.name, error)
                await trio.sleep(RETRY_S)
