"""After a holder's unclean end: making all replicas of its VDI equal, behind the first reads.

Always holds:
- Until this is complete, the replicas of each object are made equal before its first read (I2).
- An object that no replica has is equal on all of them: it is lost, and holds up nothing else.
- A holder that lets the VDI go before this is complete marks it as unclean, and the next holder
  begins again.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Awaitable, Callable

import trio

from sheepfs.core.errors import ObjectNotFoundError, SheepError
from sheepfs.core.geometry import MAP_ENTRIES_PER_BLOCK, data_object
from sheepfs.core.map_page import PAGES_PER_OBJECT, owned
from sheepfs.replication.replicator import Replicator
from sheepfs.tasks import for_each
from sheepfs.volume.vdimap import VdiMap

log = logging.getLogger(__name__)

PARALLEL_OPENS = 8
AGAIN_S = 1.0


class CrashResync:
    """What one holder does, once, about the unclean end of the holder before it.

    Attributes:
        end_is_clear: set when nothing lies beyond the VDI's end. Something may, since the former
            holder had not saved its size: the VDI does not grow over it.
        ended: set when all replicas are equal, and when the holder lets the VDI go before that.
    """

    def __init__(self, replicator: Replicator) -> None:
        self.end_is_clear = trio.Event()
        self.ended = trio.Event()
        self._replicator = replicator
        self._scope = trio.CancelScope()
        if replicator.is_resynced:
            self.stop()

    async def run(
        self,
        name: str,
        vdi_map: VdiMap,
        clear_end: Callable[[], Awaitable[None]],
        sweep: Callable[[], Awaitable[None]],
    ) -> None:
        """Work until all is done, `stop` or another holder; what fails is tried again.

        Args:
            clear_end: makes holes of what is beyond the VDI's end (SheepError).
            sweep: has removed what no map names; called when all replicas are equal.
        """
        replicator = self._replicator
        try:
            with self._scope:
                told = False
                while not self.end_is_clear.is_set():
                    try:
                        await clear_end()
                        self.end_is_clear.set()
                    except SheepError as error:
                        if replicator.fenced:
                            return
                        if not told:
                            log.error("%s cannot grow, its end is not clear yet: %s", name, error)
                        told = True
                        await trio.sleep(AGAIN_S)
                while not await resync_all(vdi_map, replicator):
                    if replicator.fenced:
                        return
                    await trio.sleep(AGAIN_S)
                await sweep()
                await trio.lowlevel.checkpoint_if_cancelled()
                replicator.is_resynced = True
        finally:
            self.end_is_clear.set()
            self.ended.set()

    def stop(self) -> None:
        """End it; whoever waits goes on."""
        self._scope.cancel()
        self.end_is_clear.set()
        self.ended.set()


async def resync_all(vdi_map: VdiMap, replicator: Replicator) -> bool:
    """Open every object that the map names; return whether all replicas are equal now.

    Objects created meanwhile are equal from the start.

    Durability: what was made equal is in the next flush. Cancellation: safe at any point.
    """
    good = True

    async def open_one(oid: int) -> None:
        nonlocal good
        good = await _open(replicator, oid) and good

    for map_index in vdi_map.stored_objects:
        for number in range(map_index * PAGES_PER_OBJECT, (map_index + 1) * PAGES_PER_OBJECT):
            base = number * MAP_ENTRIES_PER_BLOCK
            try:
                if number not in vdi_map.pages:
                    await vdi_map.load(base)
            except SheepError as error:
                log.error("VDI %d: page %d of the map: %s", replicator.vdi, number, error)
                good = False
            # There is none if another map has just taken the place of this one.
            page = vdi_map.pages.get(number, array("Q"))
            oids = [data_object(layer, index) for index, layer in owned(page, base)]
            await for_each(open_one, oids, min(PARALLEL_OPENS, len(oids)))
            if replicator.fenced:
                return False
    return good


async def _open(replicator: Replicator, oid: int) -> bool:
    known = oid in replicator.objects
    state = replicator.state(oid)
    try:
        await replicator.open(state)
    except ObjectNotFoundError:
        return True
    except SheepError as error:
        log.error("VDI %d: %s", replicator.vdi, error)
        return False
    if not known and not replicator.in_use(state):
        # Who wants it asks for its version again; a large VDI's states would fill the memory.
        replicator.objects.pop(oid, None)
    return True
