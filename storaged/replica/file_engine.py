"""The engine with a file for each object: its store's blocking methods, in threads."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial

import trio

from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
)
from sheepfs.core.wire import Buffer
from storaged.engine.engine import Engine
from storaged.replica.diskwork import DiskWork
from storaged.store import put_aside
from storaged.store.base_store import PutAside
from storaged.store.doubts import Ballot, Doubts
from storaged.store.entry import Place
from storaged.store.format import (
    Sources,
)
from storaged.store.objects import ObjectStore
from storaged.store.patch import Difference, Patch
from storaged.store.reader import Checked


class FileEngine(Engine):
    """`place_of` returns an object's pool and group."""

    def __init__(
        self, store: ObjectStore, disk: DiskWork, place_of: Callable[[int], tuple[int, int]]
    ) -> None:
        self._store = store
        self._disk = disk
        self._place_of = place_of

    async def read(self, oid: int, offset: int, length: int) -> Sequence[Buffer]:
        return (
            await self._disk.read(partial(self._store.read, wait=True), oid, offset, length) or ()
        )

    async def sums(self, oid: int) -> bytes:
        return await self._disk.read(self._store.sums, oid)

    async def extents(self, oid: int) -> bytes:
        return await trio.to_thread.run_sync(self._store.extents, oid)

    async def layout(self, oid: int) -> Sources:
        return await self._disk.read(self._store.layout, oid)

    async def places(self, oid: int) -> dict[int, Place]:
        return await self._disk.read(self._store.rebasing.places, oid)

    async def check(self, oid: int) -> Checked:
        return await trio.to_thread.run_sync(self._store.check, oid)

    async def withheld(self, oid: int) -> dict[int, int]:
        return await self._disk.read(self._store.withheld, oid)

    async def digests(self, oid: int, trusted: Mapping[int, Place] | None = None) -> bytes:
        return await self._disk.read(self._store.digests, oid, trusted)

    async def difference(
        self,
        oid: int,
        digests: bytes,
        first: int = 0,
        end: int = BLOCKS_PER_OBJECT,
        salvage: bool = False,
    ) -> Difference:
        return await self._disk.read(
            partial(self._store.difference, salvage=salvage), oid, digests, first, end
        )

    async def ballot(self, oid: int) -> Ballot | None:
        return await self._disk.read(self._store.ballot, oid)

    async def doubts(self, oid: int, agreed: bytes) -> Doubts | None:
        return await self._disk.read(self._store.doubts, oid, agreed)

    async def vouch(self, oid: int, doubts: Doubts) -> Difference:
        return await self._disk.read(self._store.vouch, oid, doubts)

    async def accept_unverified(
        self, oid: int, lineage: int, better: Patch | None, withhold: bool
    ) -> None:
        await self._disk.read(self._store.accept_unverified, oid, lineage, better, withhold)

    async def before_patches(self, oids: Sequence[int]) -> None:
        if to_mark := [oid for oid in oids if not self._store.is_marked(oid)]:
            await self._disk.write(self._store.mark, to_mark)

    async def patch(
        self, oid: int, patch: Patch, floor: Callable[[], int], data_first: bool
    ) -> None:
        store = self._store
        if (entry := store.get(oid)) and patch.version < entry.version:
            await self._revoke_logged(oid)
        if store.dependents(oid):
            await self._disk.read(store.open_heirs, oid)
        if not store.is_marked(oid):
            await self._disk.write(store.mark, [oid])
        pool, pg = self._place_of(oid)
        job = store.begin_patch(oid, patch, pool=pool, pg=pg, floor=floor())
        job.data_first = store.health if data_first else None
        try:
            await self._disk.write(job.run)
        except BaseException:
            store.leave_patch(job)
            raise
        store.end_patch(job)

    async def _revoke_logged(self, oid: int) -> None:
        """Flush an object before it goes back: under its log entries it would look stale."""
        with trio.CancelScope(shield=True):
            job = self._store.begin_objects(oid)
            while job is not None:
                await self._disk.write(job.run)
                job = self._store.end_flush(job)

    async def inventory(
        self, layers: Collection[int] | None, after: int, count: int, charges: bool
    ) -> Sequence[tuple[int, int, int, int]]:
        def page() -> Sequence[tuple[int, int, int, int]]:
            found = self._store.inventory(layers, after, count, charges=False)
            charged = self._store.retired.bytes_charged_to
            return [
                (oid, version, own + (charged(oid) // BLOCK_SIZE if charges else 0), data)
                for oid, version, own, data in found
            ]

        return await trio.to_thread.run_sync(page)

    async def put_aside(self) -> list[PutAside]:
        return await self._disk.read(self._store.put_aside)

    async def kept_content(self, oid: int, name: str, was_suspect: bool) -> Difference:
        return await self._disk.read(
            partial(put_aside.content, was_suspect=was_suspect), self._store, oid, name
        )

    async def kept_layout(self, oid: int, name: str) -> Sources:
        return await self._disk.read(put_aside.sources_of, self._store, oid, name)

    async def kept_packs(self, is_wanted: Callable[[int], bool]) -> set[int]:
        return await self._disk.read(put_aside.named_packs, self._store, is_wanted)
