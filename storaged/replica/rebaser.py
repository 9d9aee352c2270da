"""Changing where the blocks of this node's objects lie, while requests on them wait.

Always holds: no byte, checksum or version changes, and an object keeps its age. Everything is
durable on return. All methods raise SheepError, and may then be repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from itertools import filterfalse

from sheepfs.core.errors import ObjectNotFoundError
from sheepfs.core.stripes import is_pack
from storaged.replica.durability import Durability
from storaged.replica.local import Local
from storaged.replica.requests import Requests
from storaged.store.entry import Place

Check = Callable[[], None]
"""Raises SheepError if an object must not be changed after all."""


class Rebaser:
    """The waiting that `Rebasing` leaves to its callers."""

    def __init__(self, local: Local, requests: Requests, durability: Durability) -> None:
        self._disk = local.disk
        self._store = local.store
        self._rebasing = local.store.rebasing
        self._requests = requests
        self._flush = durability.flush_objects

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

    async def shed(self, oid: int) -> None:
        """Do `Rebasing.shed` for a held object."""
        # A heir that is being patched must not be given copies meanwhile.
        while held := list(filter(self._requests.is_held, self._store.dependents(oid))):
            await self._requests.until_free(held[0])
        self._rebasing.shed(oid)
