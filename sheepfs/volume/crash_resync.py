"""Background resync of a VDI's replicas after its holder ended uncleanly.

Always holds:
- Until this is complete, the replicas of each object are resynced before its first read (I2).
- An object that no replica has is equal on all of them: it is lost, and holds up nothing else.
- It cannot end while a part of the map is lost; then those who wait for it get an error (I12).
- A holder that detaches before this is complete marks it as unclean, and the next holder begins
  again.
"""

from __future__ import annotations

import logging
from array import array
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence

import trio

from sheepfs.core.errors import CorruptError, ObjectNotFoundError, SheepError
from sheepfs.core.geometry import MAP_ENTRIES_PER_BLOCK, data_object, index_of, layer_of
from sheepfs.core.map_page import PAGES_PER_OBJECT, owned
from sheepfs.core.wire import MOST_STAT_IDS
from sheepfs.replication.object_writes import Group
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.tasks import for_each
from sheepfs.runtime.turns import Turn
from sheepfs.volume.vdimap import VdiMap

log = logging.getLogger(__name__)

PARALLEL_OPENS = 8
AGAIN_S = 1.0


class CrashResync:
    """A holder's one-time recovery from the unclean end of its predecessor.

    Attributes:
        end_is_clear: set when nothing lies beyond the VDI's end. The previous holder may have
            written there without saving the size, so the VDI must not grow until then.
        ended: set when all replicas are equal, or when the holder detaches first.
    """

    def __init__(self, replicator: Replicator) -> None:
        self.end_is_clear = trio.Event()
        self.ended = trio.Event()
        self._replicator = replicator
        self._scope = trio.CancelScope()
        self._lost_map = ""
        if replicator.is_resynced:
            self.stop()

    async def run(
        self,
        name: str,
        vdi_map: VdiMap,
        clear_end: Callable[[], Awaitable[None]],
        sweep: Callable[[], Awaitable[None]],
    ) -> None:
        """Run until done, stopped or fenced; failures are retried.

        Args:
            clear_end: makes holes of what is beyond the VDI's end (SheepError).
            sweep: removes what no map names; called when all replicas are equal.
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
                            log.error(
                                "%s cannot grow until the data that a crashed holder left beyond"
                                " its end is discarded: %s",
                                name,
                                error,
                            )
                        told = True
                        await self._rest(name, vdi_map)
                while not await resync_all(vdi_map, replicator):
                    if replicator.fenced:
                        return
                    await self._rest(name, vdi_map)
                await sweep()
                await trio.lowlevel.checkpoint_if_cancelled()
                replicator.is_resynced = True
                replicator.resyncer.flushes_first = False
        finally:
            if not self._scope.cancel_called:
                self.end_is_clear.set()
            self.ended.set()

    async def _rest(self, name: str, vdi_map: VdiMap) -> None:
        """Pause after a failure, and find out whether the map is its cause."""
        await trio.sleep(AGAIN_S)
        try:
            await vdi_map.load_all()
            self._lost_map = ""
        except SheepError as error:
            is_lost = isinstance(error, CorruptError | ObjectNotFoundError)
            self._lost_map = f"the map of {name} is damaged ({error})" if is_lost else ""

    async def wait(self, event: trio.Event) -> None:
        """Wait for `ended` or `end_is_clear`. Raises CorruptError: a part of the map is lost."""
        while True:
            with trio.move_on_after(AGAIN_S):
                return await event.wait()
            if self._lost_map:
                raise CorruptError(f"{self._lost_map}: see sheepctl cluster damage")

    def cancel(self) -> None:
        """Cancel the resync. If the end is not clear yet, growth waits until `stop`."""
        self._scope.cancel()
        self.ended.set()

    def stop(self) -> None:
        """Cancel the resync and wake all waiters."""
        self.cancel()
        self.end_is_clear.set()


async def resync_all(vdi_map: VdiMap, replicator: Replicator) -> bool:
    """Compare every object that the map names; return whether all replicas are equal now.

    Objects created meanwhile are equal from the start.

    Durability: what was resynced is in the next flush. Cancellation: safe at any point.
    """
    good = True

    async def resync_batch(oids: Sequence[int]) -> None:
        nonlocal good
        good = not replicator.fenced and await _resync_batch(vdi_map, replicator, oids) and good

    for map_index in vdi_map.stored_objects:
        numbers = range(map_index * PAGES_PER_OBJECT, (map_index + 1) * PAGES_PER_OBJECT)
        good = await _load(vdi_map, replicator, numbers) and good
        batches = await _batches(vdi_map, replicator, numbers)
        await for_each(resync_batch, batches, min(PARALLEL_OPENS, len(batches)))
        if replicator.fenced:
            return False
    return good


async def _load(vdi_map: VdiMap, replicator: Replicator, numbers: range) -> bool:
    """Load as many of these pages as can be read; return whether that is all of them."""
    good = True
    for number in numbers:
        try:
            if number not in vdi_map.pages:
                await vdi_map.load(number * MAP_ENTRIES_PER_BLOCK)
        except SheepError as error:
            log.error("disk %d: page %d of the map: %s", replicator.vdi, number, error)
            good = False
        if replicator.fenced:
            return False
    return good


async def _batches(vdi_map: VdiMap, replicator: Replicator, numbers: range) -> list[array[int]]:
    """Return the ids of the objects that these pages name, in batches of one group each."""
    groups: dict[Group, array[int]] = defaultdict(lambda: array("Q"))
    turn = Turn()
    for number, page in vdi_map.filled_pages():
        if number in numbers:
            for index, layer in owned(page, number * MAP_ENTRIES_PER_BLOCK):
                oid = data_object(layer, index)
                groups[replicator.router.map.place(oid)].append(oid)
            await turn.give_way()
    return [
        oids[start : start + MOST_STAT_IDS]
        for oids in groups.values()
        for start in range(0, len(oids), MOST_STAT_IDS)
    ]


async def _resync_batch(vdi_map: VdiMap, replicator: Replicator, oids: Sequence[int]) -> bool:
    """Make the replicas of some objects of one group equal; return whether that succeeded."""
    equal = await replicator.resyncer.find_equal(oids)
    good = True
    for oid in oids:
        # An object's state may know more, for example that a joining member has another copy.
        if oid in equal and oid not in replicator.objects:
            continue
        if replicator.fenced:
            return False
        # Otherwise a program has discarded or replaced the object meanwhile.
        if vdi_map.get(index_of(oid)) in (None, layer_of(oid)):
            good = await _open(replicator, oid) and good
    return good


async def _open(replicator: Replicator, oid: int) -> bool:
    known = oid in replicator.objects
    state = replicator.state(oid)
    try:
        await replicator.open(state)
    except ObjectNotFoundError:
        return True
    except SheepError as error:
        log.error("disk %d: %s", replicator.vdi, error)
        return False
    if not known and not replicator.in_use(state):
        # Evict it: a large VDI's states would fill memory, and the version can be fetched again.
        replicator.objects.pop(oid, None)
    return True
