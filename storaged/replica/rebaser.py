"""Changing where the blocks of this node's object files lie, while requests on them wait.

Always holds: no byte, checksum or version changes, and an object keeps its age. Everything is
durable on return. All methods raise SheepError, and may then be repeated.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from itertools import filterfalse

import trio

from sheepfs.core.errors import CorruptError, ObjectNotFoundError, RetryableError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, describe_oid
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Buffer
from sheepfs.net.pack_usage import ObjectUse
from storaged.replica.durability import Flushing
from storaged.replica.layouts import Layout
from storaged.replica.local import Local
from storaged.replica.requests import Requests
from storaged.replica.sharing import AskLayout, BlockSharing, Check, MakeWay, uncounted
from storaged.store.entry import Place, base_named
from storaged.store.format import block_sum
from storaged.store.packed import UNKNOWN_PACK
from storaged.store.patch import Patch

log = logging.getLogger(__name__)

FLUSH_TRIES = 8


class Rebaser(BlockSharing):
    """The waiting that `Rebasing` leaves to its callers."""

    def __init__(self, local: Local, requests: Requests, durability: Flushing) -> None:
        super().__init__(local, requests, durability)
        self._disk = local.disk
        self._gate = local.gate
        self._store = local.files
        self._rebasing = local.files.rebasing

    async def _flush(self, oid: int, *bases: int) -> None:
        """Flush until a held object is clean: each overlapping flush writes its header again."""
        for _ in range(FLUSH_TRIES):
            await self._flush_objects(oid, *bases)
            if not self._rebasing.is_unclean(oid):
                return

    async def rebase(
        self, oid: int, wanted: Mapping[int, Place], check: Check, filled: Collection[int] = ()
    ) -> float:
        """Do `Rebasing.rebase` for a held object; return when it had last changed."""
        bases = {place.base for place in wanted.values()}
        await self._flush(oid, *filterfalse(is_pack, bases))
        changed = await self._disk.read(self._rebasing.prepare, oid, bases)
        check()
        self._rebasing.rebase(oid, wanted, filled)
        await self._flush(oid)
        self._rebasing.keep_age(oid, changed)
        return changed

    async def follow(
        self, heir: int, moves: Mapping[int, tuple[int, Place]], check: Check = lambda: None
    ) -> None:
        """Let an heir follow blocks that have moved: block -> its former base and new place."""
        with suppress(ObjectNotFoundError):
            async with self._requests.holding(heir):
                bases = await self._disk.read(self._rebasing.bases_of, heir, moves)
                if wanted := {i: new for i, (old, new) in moves.items() if bases[i] == old}:
                    await self.rebase(heir, wanted, check)

    async def move_to_base(
        self, oid: int, base: int, blocks: Mapping[int, Buffer], check: Check = lambda: None
    ) -> set[int]:
        store, group = self._store, self._gate.place_of(oid)
        async with self._requests.holding(base):
            if not store.has(base):
                store.retired.due[base] = group  # In case that nothing comes to name it.
            filled = await self._disk.read(store.shared.fill, base, group, blocks)
            if wanted := {i: Place(base, block_sum(blocks[i])) for i in filled}:
                await self.rebase(oid, wanted, check, filled)
        return filled

    async def share(
        self, oid: int, patch: Patch, layout: AskLayout, make_way: MakeWay | None = None
    ) -> None:
        try:
            (numbers, layers), content = (await layout()).sources, patch.content()
            if layers and self._store.dependents(oid):
                # Merged here and not there: each heir would get a copy of a block that moves.
                uses = await self._disk.read(self._store.shared.uses, [oid])
                content |= dict.fromkeys(set[int]().union(*uses.get(oid, {}).values()))
            for number, layer in enumerate(layers, 1):
                base = base_named(oid, layer)
                blocks = {i: data for i, data in content.items() if data and numbers[i] == number}
                if blocks and layer and not is_pack(base) and base != oid:
                    rest = await self._share_with(oid, base, blocks)
                    if rest and make_way is not None and await make_way(base):
                        await self._share_with(oid, base, rest)
        except SheepError as error:
            self._store.health.check()
            log.info("%s keeps its own copy of shared blocks: %s", describe_oid(oid), error)

    async def _share_with(
        self, oid: int, base: int, blocks: Mapping[int, Buffer]
    ) -> dict[int, Buffer]:
        """Move blocks to a base and free them here; return those that it does not take."""
        if moved := await self.move_to_base(oid, base, blocks):
            await self.shed(oid, moved)
        return {i: data for i, data in blocks.items() if i not in moved}

    async def shed(self, oid: int, moved: Collection[int] = ()) -> None:
        """Do `Rebasing.shed` for a held object."""
        # A heir that is being patched must not be given copies meanwhile.
        while held := list(filter(self._requests.is_held, self._store.dependents(oid))):
            await self._requests.until_free(held[0])
        self._rebasing.shed(oid, moved)

    async def make_placeholder(self, oid: int, layout: AskLayout) -> bool:
        theirs, store, disk = await layout(), self._store, self._disk
        # A layout may name layer 0, which does not exist, and so has no group (lost_sources.py).
        parents = [base_named(oid, n) for n in theirs.sources.layers if n and not is_pack(n)]
        equal = {each for each in parents if not store.get(each) or self._local.is_in_sync(each)}
        if not (equal or theirs.table) or store.get(oid) is not None:
            return False
        copy = await disk.read(store.compose, oid, theirs.sources, equal, theirs.table)
        if copy.overlay is None:
            return False
        await disk.write(store.mark, [oid])
        # One that is being trimmed may lose blocks after they were compared.
        while held := list(filter(self._requests.is_held, store.retired.among(copy.overlay.bases))):
            await self._requests.until_free(held[0])
        pool, pg = self._local.gate.place_of(oid)
        store.inherit(oid, copy, pool=pool, pg=pg, floor=self._local.resync_floor(pool, pg, oid))
        return True

    async def shared_patch(
        self, oid: int, patch: Patch, layout: AskLayout, first: Layout | None
    ) -> Patch:
        """Write inherited blocks where all heirs find them, and leave them out."""
        own, shared, disk = self._store.get(oid), self._store.shared, self._local.disk
        if own is None or not own.bases or not patch.size:
            return patch
        if not (lacking := await disk.read(shared.lacking, oid, patch)):
            return patch
        # Asked after the pull: what a client has written meanwhile must reach no other heir.
        theirs, content = (await layout()).sources.sources, patch.content()
        group = own.pool, own.pg
        floor = self._local.resync_floor(*group, oid)
        filled: set[int] = set()
        for base in sorted(set(lacking.values())):
            inherited = (i for i in lacking if lacking[i] == base and theirs[i])
            if blocks := {i: data for i in inherited if (data := content[i])}:
                async with self._requests.holding(base):
                    filled |= await disk.read(shared.fill, base, group, blocks, floor)
        return patch.without(filled) if filled else patch

    def most_charged(self, oid: int) -> int:
        if (entry := self._store.get(oid)) is None:
            return 0
        return BLOCKS_PER_OBJECT if self._store.retired.charged_to(oid) else entry.blocks

    async def charged(self, oid: int) -> tuple[dict[int, int], int]:
        places, retired = await self._local.engine.places(oid), self._store.retired
        bases = {0, *retired.charged_to(oid)}
        own = {i: place.checksum for i, place in places.items() if place.base in bases}
        # Even a few blocks of a large base: its other heirs have their turn after this one.
        return own, max(len(own), retired.bytes_charged_to(oid) // BLOCK_SIZE)

    async def changed_at(self, oids: Sequence[int]) -> Mapping[int, float]:
        return await self._disk.read(self._rebasing.changed_at, oids)

    async def adopt(self, oid: int, wanted: Mapping[int, Place], check: Check) -> None:
        store = self._store
        bases = await self._local.disk.read(store.rebasing.bases_of, oid, wanted)
        # A retired base adopts nothing itself, so all its heirs follow the first one.
        retired = set(store.retired.among(set(bases.values())))
        moves = {i: (bases[i] if bases[i] in retired else oid, new) for i, new in wanted.items()}
        heirs = {
            heir for base in {old for old, _ in moves.values()} for heir in store.dependents(base)
        }
        for heir in sorted(heirs - {oid}):
            try:
                await self.follow(heir, moves, check)
            except (RetryableError, CorruptError) as error:
                log.info("%s does not follow its base's blocks: %s", describe_oid(heir), error)
        async with self._requests.holding(oid):
            changed = await self.rebase(oid, wanted, check)
            await self.shed(oid)
            store.rebasing.keep_age(oid, changed)

    async def has_heirs(self, base: int) -> bool:
        return bool(self._store.dependents(base))

    async def uses(self, layers: Collection[int], after: int, count: int) -> list[ObjectUse]:
        return await trio.to_thread.run_sync(self._uses, layers, after, count)

    def _uses(self, layers: Collection[int], after: int, count: int) -> list[ObjectUse]:
        found = self._store.inventory(layers, after, count)
        times = self._store.rebasing.changed_at([oid for oid, _, own, _ in found if own])
        return [
            self._counted(ObjectUse(oid, version, own, data, times.get(oid, 0.0), {}))
            for oid, version, own, data in found
        ]

    def _counted(self, use: ObjectUse) -> ObjectUse:
        """Add what lies in each pack."""
        if not self._store.directory.catalog.bases(use.oid):
            return use
        packs = set(self._store.packs_of(use.oid)) - {UNKNOWN_PACK}
        use = use._replace(packed=dict.fromkeys(packs, 0))
        try:
            places = self._store.rebasing.places(use.oid).values()
        except SheepError as error:
            return uncounted(use, error)
        blocks = Counter(place.base for place in places)
        return use._replace(data=len(places), packed={pack: blocks[pack] for pack in packs})
