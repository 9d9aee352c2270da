"""Takes disks that are open for writing under hand-over, before their first write.

Their programs take no locks. A disk that waited for a write to be attached would need etcd then.

Always holds:
- A reservation takes only a disk that certainly has no holder, and that no other mount has open
  for writing or locked against writers. So the target of a migration leaves it to the source.
- A mount follows all its waiting disks with one watch, and reads them in batches (I16).
Source: docs/internals/holding.md.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from sheepfs.cluster.open_volumes import OpenVolumes
from sheepfs.core.errors import HeldElsewhereError, SheepError, VdiNotFoundError
from sheepfs.core.kv import KeyValue
from sheepfs.core.names import HANDOVER, folder_of
from sheepfs.core.records import EntryRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.runtime.tasks import for_each
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)

PAUSE_S = 0.5
"""Before each batch. Most programs lock, write or close meanwhile, and so cost etcd nothing."""
BATCH = 40
"""Disks in one read of etcd: each takes three operations, and etcd allows 128."""
PARALLEL = 8
POLL_S = 30.0
RETRY_S = 5.0


@dataclass
class _Waiting:
    """A disk that is to be reserved.

    Attributes:
        is_on: hand-over is known to be on for it.
        refused: the holder's record that last kept it from being taken, and `refused_at` when.
    """

    is_on: bool = False
    refused: KeyValue | None = None
    refused_at: float = -math.inf


class Reservations:
    """The disks that one mount waits to reserve.

    Args:
        owner: names the mount.
        on_free: awaited with a disk that is borrowed, to keep it for the programs.
    """

    def __init__(
        self,
        catalog: Catalog,
        volumes: OpenVolumes,
        owner: str,
        nursery: trio.Nursery,
        on_free: Callable[[int], Awaitable[None]],
    ) -> None:
        self._catalog = catalog
        self._volumes = volumes
        self._owner = owner
        self._nursery = nursery
        self._on_free = on_free
        self._wanted: set[int] = set()
        self._waiting: dict[int, _Waiting] = {}
        """Those of `_wanted` that may have hand-over on."""
        self._is_running = False
        self._resting = trio.CancelScope()

    def want(self, vdi: int, *, is_wanted: bool) -> None:
        """Begin or end waiting for a disk."""
        if is_wanted == (vdi in self._wanted):
            return
        if is_wanted:
            self._wanted.add(vdi)
            self._waiting[vdi] = _Waiting()
        else:
            self._wanted.remove(vdi)
            self._waiting.pop(vdi, None)
        if is_wanted or not self._waiting:
            self._resting.cancel()
        if is_wanted and not self._is_running:
            self._is_running = True
            self._nursery.start_soon(self._run)

    async def _run(self) -> None:
        catalog = self._catalog
        while self._waiting:
            # A watch takes a thread, and most disks need none.
            await self._scan()
            if self._waiting:
                async with catalog.store.watch(catalog.keys.holders, poll_s=POLL_S) as hints:
                    while self._waiting:
                        with self._resting:
                            await hints.receive()
                        await self._scan()
        self._is_running = False

    async def _scan(self) -> None:
        """Reserve the waiting disks that are free."""
        self._resting = trio.CancelScope()
        vdis = list(self._waiting)
        for first in range(0, len(vdis), BATCH):
            await trio.sleep(PAUSE_S)
            try:
                await self._reserve_free(vdis[first : first + BATCH])
            except SheepError as error:
                await self._retry_later(error)

    async def _retry_later(self, error: SheepError) -> None:
        log.info("open disks are not reserved yet: %s", error)
        self._resting.cancel()
        await trio.sleep(RETRY_S)

    async def _reserve_free(self, vdis: list[int]) -> None:
        await for_each(self._read_switch, vdis, PARALLEL)
        keys, vdis = self._catalog.keys, [vdi for vdi in vdis if vdi in self._waiting]
        if not vdis:
            return
        wanted = [key(vdi) for vdi in vdis for key in (keys.lock, keys.holder)]
        reading = await self._catalog.store.read(wanted, list(map(keys.opener, vdis)), 0)
        found = {kv.key: kv for kv in reading.found}

        async def reserve(vdi: int) -> None:
            openers = [kv.key for kv in reading.changed if kv.key.startswith(keys.opener(vdi))]
            if keys.lock(vdi) not in found and openers == [keys.opener(vdi, self._owner)]:
                await self._reserve(vdi, found.get(keys.holder(vdi)))

        await for_each(reserve, vdis, PARALLEL)

    async def _read_switch(self, vdi: int) -> None:
        waiting = self._waiting.get(vdi)
        if waiting is None or waiting.is_on:
            return
        try:
            waiting.is_on = await has_handover(self._catalog, vdi)
        except VdiNotFoundError:
            log.debug("disk %d is deleted, so only a write attaches it", vdi)
        if not waiting.is_on and self._waiting.get(vdi) is waiting:
            del self._waiting[vdi]

    async def _reserve(self, vdi: int, holder: KeyValue | None) -> None:
        """Reserve a disk that has no lock, unless its last holder may be alive."""
        waiting, volume = self._waiting.get(vdi), self._volumes.get(vdi)
        if waiting is None or not isinstance(volume, Volume):
            return
        if holder == waiting.refused and trio.current_time() < waiting.refused_at + POLL_S:
            return
        try:
            # Unlike a writer's attach, this takes nothing from a holder that has lost its lock.
            await volume.borrow()
            try:
                await self._on_free(vdi)
            finally:
                with trio.CancelScope(shield=True):
                    await volume.give_back()
        except (HeldElsewhereError, VdiNotFoundError) as error:
            log.debug("%s is not reserved: %s", volume.name, error)
            waiting.refused, waiting.refused_at = holder, trio.current_time()
        except SheepError as error:
            # Not raised, because that would cancel the attaches of other disks.
            await self._retry_later(error)


async def has_handover(catalog: Catalog, vdi: int) -> bool:
    """Return whether hand-over is on: for the disk itself, else for its nearest folder."""
    name, record, _ = await catalog.vdis.find(vdi)
    value = record.attributes.get(HANDOVER)
    while value is None and name:
        name = folder_of(name)
        folder = await catalog.records.get(catalog.keys.entry(name), EntryRecord)
        value = None if folder is None else folder.attributes.get(HANDOVER)
    return value == "on"
