"""Changing where the blocks of this node's objects lie, while requests on them wait.

Always holds: no byte, checksum or version changes, and an object keeps its age. Everything is
durable on return. All methods raise SheepError, and may then be repeated.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from itertools import filterfalse

from sheepfs.core.errors import ObjectNotFoundError, SheepError
from sheepfs.core.geometry import describe_oid
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Buffer
from storaged.replica.durability import Flushing
from storaged.replica.local import Local
from storaged.replica.requests import Requests
from storaged.store.entry import Place, base_named
from storaged.store.format import Sources, block_sum
from storaged.store.objects import ObjectStore
from storaged.store.patch import Patch

log = logging.getLogger(__name__)

Check = Callable[[], None]
"""Raises SheepError if an object must not be changed after all."""
MakeWay = Callable[[int], Awaitable[bool]]
"""Takes a base that lacks blocks of an heir; returns whether it has removed that object."""
FLUSH_TRIES = 8


class Rebaser:
    """The waiting that `Rebasing` leaves to its callers."""

    def __init__(self, local: Local, requests: Requests, durability: Flushing) -> None:
        self._disk = local.disk
        self._gate = local.gate
        self._has_files = isinstance(local.store, ObjectStore)
        if self._has_files:
            self._store = local.files
            self._rebasing = local.files.rebasing
        self._requests = requests
        self._flush_objects = durability.flush_objects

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
        """Let a held object inherit blocks from a base, which gets them if need be; return those.

        They must stem from a common origin: what a client wrote must reach no other object.
        """
        store, group = self._store, self._gate.place_of(oid)
        async with self._requests.holding(base):
            if not store.has(base):
                store.retired.due[base] = group  # In case that nothing comes to name it.
            filled = await self._disk.read(store.shared.fill, base, group, blocks)
            if wanted := {i: Place(base, block_sum(blocks[i])) for i in filled}:
                await self.rebase(oid, wanted, check, filled)
        return filled

    async def share(
        self,
        oid: int,
        patch: Patch,
        sources: Callable[[], Awaitable[Sources]],
        make_way: MakeWay | None = None,
    ) -> None:
        """Let a held object that a patch made whole share the blocks that its original does.

        If that fails, as with a peer of an earlier release, it only takes more space.
        """
        if not self._has_files:
            return
        try:
            (numbers, layers), content = await sources(), patch.content()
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
