"""The engine on `ConvertingObjects`.

Always holds: one row gives a suspect all its blocks, so a crash leaves it resolved or as it was.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping

import trio

from sheepfs.core.errors import ObjectNotFoundError, RetryableError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, format_oid
from sheepfs.core.withheld import is_tagged
from sheepfs.turns import Turn
from storaged.conversion.converter import BORROW
from storaged.engine.comparison import BLOCKS, digests, packed_among
from storaged.engine.converting import worker
from storaged.engine.converting.evidence import Evidence
from storaged.engine.converting.objects import ConvertingObjects, outline_of
from storaged.engine.objects import kept_name
from storaged.engine.segment_engine import SegmentEngine
from storaged.engine.sources import layout_of, places_of
from storaged.engine.waiting import ask, when_ready
from storaged.segments import rows
from storaged.segments.keys import SHELF
from storaged.segments.rows import Block, Contents, Table
from storaged.store.base_store import PutAside
from storaged.store.doubts import Ballot, Doubts
from storaged.store.entry import CORRUPT, Checked, Place
from storaged.store.format import SUMS, Sources
from storaged.store.patch import Difference, Patch, nothing_but_damage


class ConvertingEngine(SegmentEngine):
    """Adds what only suspects, bad headers and old files in quarantine need."""

    _store: ConvertingObjects

    def __init__(self, store: ConvertingObjects, work: worker.DiskWork) -> None:
        super().__init__(store, work)
        self._work, self._ledger = work, store.ledger
        store.worker.serve(work)

    def start(self, nursery: trio.Nursery, turn: worker.Turn) -> None:
        super().start(nursery, turn)
        nursery.start_soon(self._store.run, turn)

    async def _evidence(self, name: int, *, with_data: bool = True) -> Evidence | None:
        """Convert a name if it is old; return its evidence, if it has any."""
        await when_ready(self._store.ready, name)
        if not (note := self._ledger.notes.get(name)):
            return None
        try:
            own, wanted = await ask(self._segments.table, name), BLOCKS if with_data else ()
            read = await ask(self._segments.contents, note.evidence(name), lambda _: wanted)
        except ObjectNotFoundError:
            return None
        is_current = name in self._ledger.notes
        return Evidence(note.facts, own, read, self._store.packed) if is_current else None

    async def _from_files(
        self, oid: int, choose: Callable[[Table], Iterable[int]]
    ) -> Contents | None:
        """Read a good file as it is, if the conversion waits for room.

        So a full node can be drained, and a scrub leaves the reserve to writers (I14).
        """
        store, old = self._store, self._store.directory.old
        if not (old and store.worker.problem and (file := store.good_file(oid))):
            return None
        if not (meta := await self._work.read(old.meta, file)).is_trusted:
            return None
        table = outline_of(oid, meta)
        packed = packed_among(table, BLOCKS)
        wanted = sorted(n for n in choose(table) if table.checksums[n] and n not in packed)
        data = await self._work.read(old.verified_blocks, file, meta, wanted)
        if data is None or store.good_file(oid) != file:
            return None
        return Contents(table, data, {n: table.checksums[n] for n in data})

    async def _contents(self, oid: int, choose: Callable[[Table], Iterable[int]]) -> Contents:
        return await self._from_files(oid, choose) or await super()._contents(oid, choose)

    async def check(self, oid: int) -> Checked:
        read = await self._from_files(oid, lambda _: BLOCKS)
        if read and not any(map(is_tagged, read.table.checksums)):
            return Checked((), False, len(read.data) * BLOCK_SIZE, False)
        return await super().check(oid)

    async def places(self, oid: int) -> dict[int, Place]:
        return places_of(await when_ready(self._store.outline, oid))

    async def digests(self, oid: int, trusted: Mapping[int, Place] | None = None) -> bytes:
        if read := await self._from_files(oid, lambda _: BLOCKS):
            return SUMS[BLOCKS_PER_OBJECT].pack(*digests(read, trusted))
        if evidence := await self._evidence(oid):
            return SUMS[BLOCKS_PER_OBJECT].pack(*evidence.digests(trusted))
        return await super().digests(oid, trusted)

    async def difference(
        self,
        oid: int,
        digests: bytes,
        first: int = 0,
        end: int = BLOCKS_PER_OBJECT,
        salvage: bool = False,
    ) -> Difference:
        if salvage and (entry := self._store.get(oid)) and entry.state == CORRUPT:
            return nothing_but_damage(entry.version, entry.lineage, first, end)
        return await super().difference(oid, digests, first, end, salvage)

    async def ballot(self, oid: int) -> Ballot | None:
        evidence = await self._evidence(oid, with_data=False)
        if not evidence:
            return await super().ballot(oid)
        return None if oid in self._store.directory.lost_flushes else evidence.ballot()

    async def doubts(self, oid: int, agreed: bytes) -> Doubts | None:
        evidence = await self._evidence(oid)
        return evidence.doubts(agreed) if evidence else await super().doubts(oid, agreed)

    async def vouch(self, oid: int, doubts: Doubts) -> Difference:
        evidence = await self._evidence(oid)
        return evidence.vouch(doubts) if evidence else await super().vouch(oid, doubts)

    async def accept_unverified(
        self, oid: int, lineage: int, better: Patch | None, withhold: bool
    ) -> None:
        if not (evidence := await self._evidence(oid)):
            await super().accept_unverified(oid, lineage, better, withhold)
            return
        blocks = evidence.accepted(better, withhold)
        if withhold:
            await self._work.write(self._store.directory.allow_withheld)
        version = (better or evidence.read.table.stat).version
        await when_ready(self._resolve, evidence, (version, lineage), blocks)
        await ask(self._segments.commit)

    async def patch(self, oid: int, patch: Patch, floor: Callable[[], int]) -> None:
        if not (evidence := await self._evidence(oid, with_data=False)):
            await super().patch(oid, patch, floor)
            return
        blocks, addresses = evidence.patched(patch), evidence.read.table.addresses
        growth = sum(bool(b.data) - bool(addresses[n]) for n, b in blocks.items() if not b.holder)

        def attempt() -> None:
            least = floor()  # It may refuse the row.
            if growth > 0:
                self._store.check_room(growth * BLOCK_SIZE, least)
            self._resolve(evidence, (patch.version, patch.lineage), blocks)

        await when_ready(attempt)
        self._store.good(oid).damaged = patch.damaged

    def _resolve(
        self, evidence: Evidence, stamp: tuple[int, int], blocks: dict[int, Block]
    ) -> None:
        stat, _, checksums, _ = evidence.placeholder
        if stat.name not in self._ledger.notes:
            raise RetryableError(f"object {format_oid(stat.name)} was replaced meanwhile")
        blocks = {n: block for n, block in blocks.items() if block.checksum or checksums[n]}
        row = rows.Patch(*stat[:3], *stamp, blocks, max(1, int(time.time())))
        self._segments.now.change(row, BORROW)  # The evidence pays it back.
        self._segments.kin.note(stat.name)

    async def put_aside(self) -> list[PutAside]:
        # The files first, here and for packs: copies move from there to the store.
        files, turn = self._ledger.kept.copy(), Turn()
        listed = await super().put_aside()
        found = [item for item in listed if kept_name(item.oid, item.name) not in files]
        for name, file in files.items():
            text = f"{format_oid(file.oid)}.{file.kept_version:016x}.{name // SHELF}"
            found.append(PutAside(text, file.oid, file.kept_version))
            await turn.give_way()
        return found

    async def kept_content(self, oid: int, name: str, was_suspect: bool) -> Difference:
        if evidence := await self._evidence(kept_name(oid, name)):
            return evidence.kept_content(was_suspect)
        return await super().kept_content(oid, name, was_suspect)

    async def kept_layout(self, oid: int, name: str) -> Sources:
        evidence = await self._evidence(kept_name(oid, name), with_data=False)
        return layout_of(evidence.read.table) if evidence else await super().kept_layout(oid, name)

    async def kept_packs(self, is_wanted: Callable[[int], bool]) -> set[int]:
        packs, turn = set[int]().union(*self._ledger.dying.values()), Turn()
        for name in list(self._ledger.kept):
            if is_wanted(name % SHELF) and (meta := await self._store.worker.meta(name)):
                packs.update(meta.packs)
            await turn.give_way()
        return packs | await super().kept_packs(is_wanted)
