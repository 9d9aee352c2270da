"""Fetching blocks of packs: from the data shard that has them, or decoded from k others.

Always holds:
- A block is lost only if the good pages of all shards on all nodes that are up do not give it, and
  the stripe's other nodes could not make up k shards. Out of reach is not lost (C6).
- Unless this node's own disk hangs, a fetch ends within `PATIENCE_S`, and says why (I12).
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

import trio

from sheepfs.core.errors import (
    CorruptError,
    DiskError,
    ObjectNotFoundError,
    RetryableError,
    SheepError,
)
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.core.splitting import stripe_of
from sheepfs.core.stripes import Code, ColdPool, Stripe
from sheepfs.runtime.tasks import gather
from storaged.cold.isal import fastest_coder
from storaged.cold.pack_format import CHUNK_BLOCKS, pool_of_pack
from storaged.cold.page_decoder import PageDecoder
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_search import Place, Salvage, ShardSearch
from storaged.cold.shards import ShardName
from storaged.cold.slices import IN_LOOP, NO_DATA, Slice, Span, blocks_in, reconstruct
from storaged.replica.local import RETRY_DELAY_S, Local
from storaged.store.packed import Fetched, Needs

log = logging.getLogger(__name__)

HEDGE_S = 0.2
"""If the data shard's node is silent for so long, the others are asked too."""
PATIENCE_S = 2.0
WAITED_S = 10.0
"""How long a fetch that gave up is reported."""
DECODED_S = 1.0
"""How long the pack that was last decoded by page serves other reads."""


@dataclass(slots=True)
class _Search:
    """The slices of one span, by slot; `needed` of them do, or the data shard's.

    Attributes:
        wanted: the span's blocks that are to be read.
        places: where shards were found, whatever the map says.
        salvaged: blocks that were decoded by page, for lack of good slices.
    """

    pg: int
    pack: int
    span: Span
    needed: int
    wanted: Sequence[int] = ()
    found: dict[int, Slice] = field(default_factory=dict)
    bad: set[int] = field(default_factory=set)
    silent: set[int] = field(default_factory=set)
    places: Sequence[Place] = ()
    salvaged: dict[int, bytes] = field(default_factory=dict)

    @property
    def is_done(self) -> bool:
        return self.span.slot in self.found or len(self.found) >= self.needed


class PackReader:
    """Reads packs for one node. `degraded` counts the spans that lacked their data shard."""

    def __init__(self, local: Local, client: ShardClient) -> None:
        self.degraded = 0
        self._local = local
        self._gate = local.gate
        self._client = client
        self._anywhere = ShardSearch(local, client)
        self._decoding = trio.Lock()
        """One pack at a time is decoded by page: it takes all its shards in memory."""
        self._decoded: tuple[float, Salvage, PageDecoder | None] | None = None
        self._waited: tuple[float, str] = (-WAITED_S, "")
        self._hurried: dict[int, float] = {}

    def hurry(self, packs: Sequence[int]) -> None:
        """Let fetches that begin now ask all shards at once: a batch has waited for one already."""
        now = trio.current_time()
        self._hurried = {pack: until for pack, until in self._hurried.items() if until > now}
        self._hurried |= dict.fromkeys(packs, now + HEDGE_S)

    def waits(self) -> list[str]:
        """Say why packed blocks cannot be read (I12)."""
        at, why = self._waited
        return [why] if why and trio.current_time() < at + WAITED_S else []

    async def fetch(self, pg: int, needs: Needs) -> list[Fetched]:
        """Return what an operation needs. Raises RetryableError: too few shards answer."""
        if len(needs) == 1:
            return [await self._fetch(pg, pack, blocks) for pack, blocks in needs.items()]
        found = await gather(lambda pack: self._fetch(pg, pack, needs[pack]), list(needs))
        return [fetched for _, fetched in found]

    async def size(self, pg: int, pack: int) -> int:
        """Return how many blocks a pack has; 0 if it is lost. Raises RetryableError."""
        pg = stripe_of(self._gate.map, pg, pack)
        slices = await self._search(_Search(pg, pack, Span(NO_DATA), self._pool(pack).code.data))
        return sum(map(bool, slices[min(slices)].sums)) if slices else 0

    async def check_whole(self, pg: int, pack: int) -> None:
        """Raise RetryableError unless all shards of a pack are there now."""
        pg = stripe_of(self._gate.map, pg, pack)
        stripe = self._pool(pack).stripes[pg]
        search = _Search(pg, pack, Span(NO_DATA, 0, 1), len(stripe.slots))
        await gather(partial(self._ask, search, stripe), list(range(len(stripe.slots))))
        if not search.is_done:
            raise RetryableError(f"pack {pack:016x} lacks shards")

    def _pool(self, pack: int) -> ColdPool:
        pool = self._gate.map.cold.get(pool_of_pack(pack))
        if pool is None:
            raise RetryableError(f"this node knows no cold pool {pool_of_pack(pack)}")
        return pool

    async def _fetch(self, pg: int, pack: int, blocks: Sequence[int]) -> Fetched:
        pg = stripe_of(self._gate.map, pg, pack)
        pool = self._pool(pack)
        if not blocks:
            slices = await self._search(_Search(pg, pack, Span(NO_DATA), 1))
            return Fetched(
                pack, {}, slices[min(slices)].sums if slices else [0] * BLOCKS_PER_OBJECT
            )
        code, spans = pool.code, _spans(pool.code, blocks)
        found: dict[int, bytes | None] = dict.fromkeys(blocks)

        async def read(span: Span) -> None:
            wanted = [block for block in blocks if block // CHUNK_BLOCKS % code.data == span.slot]
            found.update(await self._blocks(code, _Search(pg, pack, span, code.data, wanted)))

        if len(spans) == 1:
            await read(spans[0])
        else:
            await gather(read, spans)
        return Fetched(pack, found)

    async def _blocks(self, code: Code, search: _Search) -> dict[int, bytes]:
        span, slices = search.span, await self._search(search)
        if not slices:
            self.degraded += bool(search.salvaged)
            return search.salvaged
        own = slices.get(span.slot)
        self.degraded += own is None and code.data > 1
        if own is None and not fastest_coder.cache_info().currsize:
            await trio.to_thread.run_sync(fastest_coder)

        def decode() -> dict[int, bytes]:
            return blocks_in(code, span, own or reconstruct(code, span, slices, fastest_coder()))

        return (
            decode() if span.end - span.first <= IN_LOOP else await trio.to_thread.run_sync(decode)
        )

    async def _search(self, search: _Search) -> dict[int, Slice]:
        """Return enough slices; none if there is only `salvaged`. Raises RetryableError."""
        with trio.move_on_after(PATIENCE_S):
            while True:
                stripe = self._pool(search.pack).stripes[search.pg]
                await self._ask_all(search, stripe)
                if search.is_done or await self._look_further(search, stripe):
                    return search.found if search.is_done else {}
                await trio.sleep(RETRY_DELAY_S)
        silent = {slot.holder for n, slot in enumerate(stripe.slots) if n not in search.found}
        why = (
            f"node {self._gate.node} cannot read cold data: it waits for shards of node"
            f" {', '.join(map(str, sorted(search.silent or filter(None, silent))))}"
        )
        self._waited = trio.current_time(), why
        raise RetryableError(why)

    async def _look_further(self, search: _Search, stripe: Stripe) -> bool:
        """Try shards wherever they lie, then their single pages; return whether that is final."""
        found = Salvage(search.pg, search.pack)
        await self._anywhere.locate(found, stripe)
        search.places = sorted(found.places)
        # Also where the map expects them: a shard that has just gone there was missed so far.
        await self._ask_all(search, stripe)
        if search.is_done:
            return True
        slots = {place.slot for place in found.places}
        # Fewer than k shards still give the good pages of a data shard, and all of a tiny pack.
        may_help = len(slots) >= search.needed or bool(search.wanted and search.bad)
        if may_help and await self._salvage(search, found):
            return True
        search.silent |= found.silent
        out_of_reach = len(stripe.slots) - len(search.bad | search.found.keys())
        if found.silent or (out_of_reach and len(slots) + out_of_reach >= search.needed):
            return False
        log.error("pack %016x: shards %s are lost", search.pack, sorted(search.bad))
        return True

    async def _salvage(self, search: _Search, found: Salvage) -> bool:
        """Decode by page; return whether that gives all that is wanted."""
        async with self._decoding:
            if (decoder := await self._decode(found)) is None:
                return False
            if search.wanted:
                search.salvaged |= await trio.to_thread.run_sync(decoder.blocks, search.wanted)
                return search.salvaged.keys() >= set(search.wanted)
        # Only the description is wanted, and one good header has it.
        search.found[NO_DATA] = Slice.of(decoder.pack, search.span, b"")
        return True

    async def _decode(self, found: Salvage) -> PageDecoder | None:
        if self._decoded:
            until, last, decoder = self._decoded
            is_same = (last.pack, set(last.files)) == (found.pack, found.places)
            if is_same and trio.current_time() < until:
                return decoder
        places = sorted(found.places)
        await gather(partial(self._anywhere.fetch, found), places)
        # A shard that has just moved is found by the next attempt.
        found.silent.update(place.node for place in places if place not in found.places)
        decoder = await self._anywhere.decode(found)
        self._decoded = trio.current_time() + DECODED_S, found, decoder
        return decoder

    async def _ask_all(self, search: _Search, stripe: Stripe) -> None:
        """Ask the best slot, and all others once that has failed or is late."""
        search.bad, search.silent = set(), set()
        slots = [n for n in range(len(stripe.slots)) if n not in search.found]
        own = [n for n in slots if stripe.slots[n].holder == self._gate.node and search.needed == 1]
        best = own[0] if own else search.span.slot if search.span.slot in slots else slots[0]
        if search.pack not in self._hurried or self._hurried[search.pack] < trio.current_time():
            with trio.move_on_after(HEDGE_S):
                await self._ask(search, stripe, best)
                slots.remove(best)

        async def ask(slot: int) -> None:
            await self._ask(search, stripe, slot)
            if search.is_done:
                nursery.cancel_scope.cancel()

        if not search.is_done:
            async with trio.open_nursery() as nursery:
                for slot in slots:
                    nursery.start_soon(ask, slot)

    async def _ask(self, search: _Search, stripe: Stripe, index: int) -> None:
        """Get one slot's slice, or find that it is bad, or neither."""
        slot, name = stripe.slots[index], ShardName(search.pg, search.pack, index)
        is_bad = True
        others = [p.node for p in search.places if p.slot == index and p.node != slot.node]
        # The slot's node last: the others delete a shard only once that one has it.
        for node in dict.fromkeys((*others, slot.former, slot.node)):
            if node is None or node not in self._gate.map.nodes:
                continue
            try:
                search.found[index] = await self._client.slice(node, name, search.span, stripe)
                return
            except (CorruptError, ObjectNotFoundError):
                continue
            except SheepError as error:
                if isinstance(error, DiskError):
                    self._local.disk.failed(error)
                search.silent.add(node)
                is_bad = False
        if is_bad:
            search.bad.add(index)


def _spans(code: Code, blocks: Sequence[int]) -> list[Span]:
    """Return a span for each data shard that has some of these blocks, which are in order."""
    chunks: dict[int, list[int]] = {}
    for chunk in dict.fromkeys([block // CHUNK_BLOCKS for block in blocks]):
        chunks.setdefault(chunk % code.data, []).append(chunk)
    return [Span(slot, its[0], its[-1] + 1) for slot, its in chunks.items()]
