"""Shared and packed blocks in the segment store, for resync and packing (I18, C3).

Always holds:
- Moving a block changes no byte, checksum or version, and its object keeps its age.
- A method that has raised SheepError may be repeated.
- A new copy does not exist until it is whole: what it shares is only left out of the pull.
- Origins and packs are taken from a layout that is later than the pull. So what a client wrote
  meanwhile reaches no other heir, and a pack's name arrives in one short step (C4).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress, repeat
from operator import eq

from sheepfs.core.errors import CorruptError, ObjectNotFoundError, RetryableError, SheepError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, describe_oid, is_map_object, layer_of
from sheepfs.core.runs import bit_ranges, bits_equal, bits_of, bits_where, set_bits
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import WITHHELD_HOLE
from sheepfs.net.pack_usage import ObjectUse
from sheepfs.runtime.turns import Turn
from storaged.replica import patching
from storaged.replica.inventory import inventory
from storaged.replica.layouts import Layout
from storaged.replica.local import Local
from storaged.replica.patching import Blocks
from storaged.replica.requests import Requests
from storaged.replica.segment_flushing import SegmentFlushing
from storaged.store import rows
from storaged.store.entry import Place, is_vague, sibling
from storaged.store.format import EMPTY_TABLE, SUMS
from storaged.store.patch import Patch
from storaged.store.rows import MOST_PACKS, NOT_PACKED, Block, Holdings, Packed, Table
from storaged.store.tables import BLOCKS, packed_among

log = logging.getLogger(__name__)

_ALL = SUMS[BLOCKS_PER_OBJECT]
Places = Mapping[int, Place]
Check = Callable[[], None]
"""Raises SheepError if an object must not be changed after all."""
AskLayout = Callable[[], Awaitable[Layout]]
"""Asks for the layout of the copy that is the source."""


class SegmentSharing:
    """A block that moves changes only slots; the sweeper frees what nothing names any more."""

    def __init__(self, local: Local, requests: Requests, durability: SegmentFlushing) -> None:
        self._local = local
        self._requests = requests
        self._flush = durability.flush
        self._store = local.store

    # -- resync -----------------------------------------------------------------------------

    async def at_hand(
        self, oid: int, layout: AskLayout, trusts_index: Callable[[int], bool] = lambda name: False
    ) -> tuple[bytes, Layout | None]:
        """Return the checksums of what an absent object need not pull, and the layout it used.

        `trusts_index` tells of a relative whether its data need not be read and verified.
        """
        if (first := await _if_any(oid, layout)) is None or first.is_own:
            return EMPTY_TABLE, first
        packed, layers = first.in_packs(), first.layers()
        sums = [0] * BLOCKS_PER_OBJECT
        for start, end in bit_ranges(packed.blocks):
            sums[start:end] = packed.checksums[start:end]
        sought = dict(compress(enumerate(zip(layers, repeat(0))), layers)) if any(layers) else {}
        # These are pulled, and shared only if a relative has the same bytes.
        if vague := {layer for layer in set(layers) if is_vague(oid, layer)}:
            sought = {n: each for n, each in sought.items() if each[0] not in vague}
        with self._store.keep_addresses():
            held = (await self._store.relatives(oid, sought)).held if sought else {}
            for holder, slots in held.items():
                if trusts_index(holder):
                    intact = {n: checksum for n, (_, checksum, _) in slots.items()}
                else:
                    intact = await patching.intact_held(self._store, holder, slots)
                for n, checksum in intact.items():
                    sums[n] = checksum
        return _ALL.pack(*sums), first

    async def shared_patch(
        self, oid: int, patch: Patch, layout: AskLayout, first: Layout | None
    ) -> Patch:
        """Return a pulled patch so that it stores nothing twice. `first` is from `at_hand`."""
        if first is None:
            last = await _if_any(oid, layout) if patch.size else None
            return patch._replace(origins=_origins(oid, last)) if last else patch
        if first.is_own:
            return patch._replace(origins=(layer_of(oid),) * BLOCKS_PER_OBJECT)
        last = await layout()
        gone = set(filter(is_pack, first.sources.layers)).difference(last.sources.layers)
        origins, table = _origins(oid, last), _ALL.unpack(patch.table)
        packed = last.packed() if gone else {}
        for n, name in enumerate(first.names()):
            if not name or n in patch.differs:
                continue
            if name not in gone:
                origins[n] = name
            elif n in packed and packed[n].checksum == table[n]:
                origins[n] = packed[n].base
            else:
                raise RetryableError(f"{describe_oid(oid)} was unpacked while it was copied")
        if first.table:
            await self._allow_packs()
        return patch._replace(origins=origins)

    async def share(self, oid: int, patch: Patch, layout: AskLayout) -> None:
        """Let a held object that a patch made whole share the blocks that its original does.

        If that fails, it only takes more space.
        """
        try:
            if (theirs := await _if_any(oid, layout)) is None:
                return
            origins, table = _origins(oid, theirs), await self._store.table(oid)
            sent = {n: data for n, data in patch.content().items() if data and table.addresses[n]}
            blocks = {n: Block(data, table.checksums[n], origins[n]) for n, data in sent.items()}
            with self._store.keep_addresses():
                shared, like = await patching.from_relatives(self._store, oid, blocks)
                renamed = (n for n in blocks if table.sources[n] == layer_of(oid) != origins[n])
                if moved := {n: Block(source=origins[n], holder=oid) for n in renamed} | shared:
                    await self._put(table, moved, like)
        except SheepError as error:
            self._store.health.check()
            log.info("%s keeps its own copy of shared blocks: %s", describe_oid(oid), error)

    # -- packing ----------------------------------------------------------------------------

    def most_charged(self, oid: int) -> int:
        """Return at least the number of blocks in `charged`, without waiting."""
        entry = self._store.get(oid)
        return entry.blocks if entry and entry.pack_count < MOST_PACKS else 0

    async def charged(self, oid: int) -> int:
        """Return a bit for each block that an object is to pack, and thereby frees."""
        table, has = await self._store.table(oid), await self._holdings(oid)
        return has.owned & ~bits_equal(table.addresses, 0)

    async def changed_at(self, oids: Sequence[int]) -> Mapping[int, float]:
        """Return when objects last changed, in seconds since 1970, as far as is known."""
        found = await self._store.holdings(oids)
        return {oid: each.changed for oid, each in found.items()}

    async def adopt(
        self, oid: int, wanted: Packed, check: Check, bases: Places | None = None
    ) -> None:
        """Move those of an object's blocks that have the wanted checksums, and free their space.

        Its heirs go first. It forgets the packs that none of its blocks is in. The packed blocks
        in `bases` leave their packs, if they can be shared with those relatives.
        Durability: all of it, on return. Ordering: each object is held while it is changed.
        """
        with self._store.keep_addresses():
            await self._adopt(oid, wanted, check, bases or {})
        await self._flush()

    async def _adopt(self, oid: int, wanted: Packed, check: Check, to_bases: Places) -> None:
        store, table, has = self._store, await self._store.table(oid), await self._holdings(oid)
        if not_private := (has.owned | has.inherited) & ~has.private:
            not_private &= _to_packs(table, wanted).blocks
        # What it inherits from a base that is here goes when that base adopts.
        bases = {source for source in set(table.sources) if store.has(sibling(oid, source))}
        bases.discard(layer_of(oid))
        addresses = {
            n: table.addresses[n]
            for n in set_bits(not_private)
            if table.addresses[n]
            if has.owned >> n & 1 or table.sources[n] not in bases
        }
        origins, turn = {layer_of(oid), *map(table.sources.__getitem__, addresses)}, Turn()
        heirs = await store.sharers(oid, origins, addresses) if addresses else []
        for heir in filter(oid.__ne__, heirs):
            await turn.give_way()
            try:
                with suppress(ObjectNotFoundError):
                    await self._rebase(heir, wanted, check, {}, addresses)
            except (RetryableError, CorruptError) as error:
                log.info("%s does not follow its base's blocks: %s", describe_oid(heir), error)
        await self._rebase(oid, wanted, check, to_bases)

    async def _rebase(
        self,
        oid: int,
        wanted: Packed,
        check: Check,
        bases: Places,
        addresses: Mapping[int, int] | None = None,
    ) -> None:
        """Move blocks to packs, and packed ones to relatives; or only those at some addresses."""
        async with self._requests.holding(oid):
            table = await self._store.table(oid)
            if addresses is not None:
                same = [n for n in addresses if table.addresses[n] == addresses[n]]
                wanted = wanted.among(bits_of(same))
            if (moves := _to_packs(table, wanted)).masks:
                await self._allow_packs()
            unpacked = {
                n: Block(None, table.checksums[n], layer_of(bases[n].base))
                for n in packed_among(table, bases)
                if self._store.has(bases[n].base)
            }
            shared, like = await patching.from_relatives(self._store, oid, unpacked, packed=moves)
            shared = await patching.only_intact(self._store, shared)
            await self._put(table, shared, like, check, moves)

    async def move_to_base(
        self, oid: int, base: int, blocks: Mapping[int, Buffer], check: Check
    ) -> set[int]:
        """Let a held object inherit blocks from a base, which gets them if need be; return those.

        They must stem from a common origin: what a client wrote must reach no other object.
        """
        table, origin = await self._store.table(oid), layer_of(base)
        own = {n: Block(data, table.checksums[n], origin) for n, data in blocks.items()}
        # Or else two heirs that unpack at once would both find nothing to share.
        async with self._requests.holding(base):
            with self._store.keep_addresses():
                shared, like = await patching.from_relatives(self._store, oid, own)
                await self._put(table, own | shared, like, check)
        await self._flush()
        return set(blocks)

    async def has_heirs(self, base: int) -> bool:
        """Return whether an absent object's blocks are still in use."""
        sought = dict.fromkeys(BLOCKS, (layer_of(base), 0))
        return bool((await self._store.relatives(base, sought)).held)

    async def uses(self, layers: Collection[int], after: int, count: int) -> list[ObjectUse]:
        """Return what the next objects of some layers have here and in packs."""
        found, turn = await inventory(self._store, layers, after, count, True), Turn()
        times, uses = await self.changed_at([oid for oid, _, own, _ in found if own]), []
        for oid, version, own, data in found:
            await turn.give_way()
            packs = dict.fromkeys(self._store.packs_of(oid), 0)
            use = ObjectUse(oid, version, own, data, times.get(oid, 0.0), packs)
            try:
                sources = (await self._store.table(oid)).sources if packs else ()
                uses.append(use._replace(packed={pack: sources.count(pack) for pack in packs}))
            except SheepError as error:
                in_doubt = bool(packs) and isinstance(error, RetryableError)
                uses.append(use._replace(is_counted=False, in_doubt=in_doubt))
        return uses

    # -- parts ------------------------------------------------------------------------------

    async def _holdings(self, oid: int) -> Holdings:
        return (await self._store.holdings([oid])).get(oid, Holdings(0, 0, 0, 0))

    async def _allow_packs(self) -> None:
        if not self._local.directory.superblock.has_packs:
            await self._local.disk.write(self._local.directory.raise_format, "has_packs")

    async def _put(
        self,
        table: Table,
        blocks: Blocks,
        like: tuple[int, ...],
        check: Check = lambda: None,
        packed: Packed = NOT_PACKED,
    ) -> None:
        oid, version, lineage, *_ = table.stat
        row = rows.Patch(oid, version, lineage, version, lineage, blocks, like=like, packed=packed)
        await patching.put(self._store, row, partial(_checked_floor, check))


def _checked_floor(check: Check) -> int:
    check()
    return 0


async def _if_any(oid: int, layout: AskLayout) -> Layout | None:
    """Return the layout of a data object; PULL tells why there is none."""
    with suppress(ObjectNotFoundError, CorruptError):
        return None if is_map_object(oid) else await layout()
    return None


def _origins(oid: int, layout: Layout) -> list[int]:
    """Return the layer that each block stems from, if its data is sent."""
    return layout.layers(layer_of(oid))


def _to_packs(table: Table, wanted: Packed) -> Packed:
    """Return those of the wanted blocks that can move to their packs."""
    stat, _, checksums, sources = table
    movable = bits_where(map(eq, checksums, wanted.checksums))
    movable &= ~(bits_equal(checksums, 0) | bits_equal(checksums, WITHHELD_HOLE))
    for pack in wanted.masks.keys() & stat.packs:
        movable &= ~(wanted.masks[pack] & bits_equal(sources, pack))
    moves = wanted.among(movable)
    if len(wanted.masks.keys() | stat.packs) > MOST_PACKS:
        moved = moves.blocks
        after = {sources[n] for n in BLOCKS if not moved >> n & 1}.union(moves.masks)
        if sum(map(is_pack, after)) > MOST_PACKS:
            return moves.among(sum(mask for pack, mask in moves.masks.items() if pack in sources))
    return moves
