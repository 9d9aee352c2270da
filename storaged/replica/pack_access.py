"""All that a replica knows of cold pools: how to get packed blocks, and when it learns of a pack.

Always holds:
- Shards are awaited in the event loop, never in a disk thread (C7).
- A pack's name reaches this node only within `arriving`, so a census can tell (C5).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from typing import TypeVar, TypeVarTuple

from sheepfs.core.errors import RetryableError
from sheepfs.core.geometry import describe_oid
from sheepfs.core.wire import Buffer
from storaged.replica.damage import LOST_PACK, DamageRecord
from storaged.replica.gate import Gate
from storaged.store.packed import Fetched, Needs, PacksNeededError
from storaged.store.store import Store

_Result = TypeVar("_Result")
_Arguments = TypeVarTuple("_Arguments")

FETCHES = 4
"""For one operation: its object may get other packs meanwhile."""

Fetch = Callable[[int, Needs], Awaitable[Sequence[Fetched]]]
"""Takes the number of a placement group. Raises RetryableError: the shards are out of reach."""
PackedRow = tuple[int, int, int, int, int]
"""The caller's number for a block, its placement group, pack, number in that, and checksum."""
BlocksDone = Callable[[dict[int, Buffer], list[int]], None]
"""Gets verified blocks, which are valid during the call, and the rows that need `read_range`."""


def _hand_back(rows: Sequence[PackedRow], done: BlocksDone) -> None:
    done({}, [row[0] for row in rows])


async def _no_cold_pools(pg: int, needs: Needs) -> Sequence[Fetched]:
    raise RetryableError("this node cannot read cold pools")


class PackAccess:
    """One node's use of packs.

    Attributes:
        fetch: set by whoever can read shards.
        start_blocks: likewise. It reads up to 64 blocks, and reports each in one call of `done`.
        begun, under_way: group -> how often `arriving` was entered, and is not left yet.
    """

    def __init__(self, store: Store, gate: Gate, damage: DamageRecord) -> None:
        self.fetch: Fetch = _no_cold_pools
        self.start_blocks: Callable[[Sequence[PackedRow], BlocksDone], None] = _hand_back
        self.begun = Counter[tuple[int, int]]()
        self.under_way = Counter[tuple[int, int]]()
        self._store = store
        self._gate = gate
        self._damage = damage

    @contextmanager
    def arriving(self, group: tuple[int, int]) -> Iterator[None]:
        """Enclose asking a peer for names of packs, or making a pack, until objects name them."""
        self.begun[group] += 1
        self.under_way[group] += 1
        try:
            yield
        finally:
            self.under_way[group] -= 1

    async def _fetch_for(self, oid: int, needs: Needs) -> Sequence[Fetched]:
        group = self._gate.place_of(oid)
        parts = await self.fetch(group[1], needs)
        for part in parts:
            if not all(part.blocks.values()):
                self._damage.examine_soon(part.pack, LOST_PACK, group)
        return parts

    @asynccontextmanager
    async def fetched(self, oid: int, needs: Needs) -> AsyncIterator[None]:
        """Let the store have parts of an object's packs in the block. Raises RetryableError."""
        parts = await self._fetch_for(oid, needs)
        with self._store.packed.lent(parts):
            yield

    async def read_range(self, oid: int, offset: int, length: int, needs: Needs) -> bytes:
        """Finish a read that has raised PacksNeededError. Raises as `Store.read`."""
        async with self.fetched(oid, needs):
            return await self.read(Store.read, oid, offset, length)

    async def read(
        self,
        work: Callable[[Store, int, *_Arguments], Awaitable[_Result]],
        oid: int,
        *arguments: *_Arguments,
    ) -> _Result:
        """Call `work(store, oid, ...)`, and fetch the packed blocks that it asks for."""
        async with AsyncExitStack() as loans:
            for _ in range(FETCHES):
                try:
                    return await work(self._store, oid, *arguments)
                except PacksNeededError as error:
                    needs = error.needs
                await loans.enter_async_context(self.fetched(oid, needs))
        raise RetryableError(f"{describe_oid(oid)} changes too fast to be read")
