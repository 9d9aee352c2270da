"""Adoption and unpacking: moving the blocks of this node's objects into packs, and back.

Always holds:
- Only a `sync` member adopts, and only in the `changed` of the group in which it learned of the
  pack: from making it, or from another `sync` member (C4).
- A member's word is not enough to give up blocks: its directory may be an old copy, whose packs
  are gone. So all shards must be seen first.
- Heirs adopt before their base, so that they need no copy of its blocks, and an adoption that is
  interrupted is simply repeated.
- Each state is a valid one (C3).
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import chain

import trio

from sheepfs.core.errors import (
    NoSpaceError,
    RecoveringError,
    RetryableError,
)
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.core.room import NEARLY_FULL
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import FLAG_ORIGINS, FLAG_PACKS, Buffer, Header, Op
from storaged.cold.pack_reader import PackReader
from storaged.net.server import Client
from storaged.replica import comparison
from storaged.replica.layouts import Layout
from storaged.replica.replica import Replica
from storaged.replica.segment_sharing import Check, Places
from storaged.store.entry import Place, sibling
from storaged.store.format import SUMS, UNKNOWN_SUM
from storaged.store.packed import PackLostError
from storaged.store.patch import Difference, Patch, PatchBuilder
from storaged.store.rows import Packed
from storaged.store.tables import places_of

log = logging.getLogger(__name__)


class Adoption:
    """All methods raise SheepError, and may then be repeated."""

    def __init__(self, replica: Replica, reader: PackReader) -> None:
        self.reader = reader
        self._local = replica.local
        self._store = replica.store
        self._gate = replica.gate
        self._requests = replica.requests
        self._trust = replica.trust
        self._rebaser = replica.rebaser
        self._flush = replica.durability.flush

    @contextmanager
    def learning(self, oid: int) -> Iterator[Check]:
        """Enclose all from before this node learns of a pack until its objects name it."""
        gate, group = self._gate, self._gate.place_of(oid)
        changed = gate.group_of(oid).changed

        def check() -> None:
            if gate.node not in gate.sync_members(*group) or gate.group_of(oid).changed != changed:
                raise RecoveringError("the group changed meanwhile")

        check()
        with self._local.packs.arriving(group):
            yield check

    async def places(self, oid: int) -> dict[int, Place]:
        """Return where each block of a good object lies."""
        return places_of(await self._local.store.table(oid))

    async def adopt(
        self, oid: int, wanted: Packed, check: Check, bases: Places | None = None
    ) -> None:
        """See `SegmentSharing.adopt`."""
        await self._rebaser.adopt(oid, wanted, check, bases)

    async def unpack_to_bases(self, oid: int, wanted: Places, check: Check) -> None:
        """Unpack the blocks that are wanted in deleted bases, where other objects share them."""
        bases = {place.base for place in wanted.values() if place.base}
        for base in sorted(
            each for each in bases if not is_pack(each) and not self._store.has(each)
        ):
            needs = await self._to_unpack(oid, {i for i in wanted if wanted[i].base == base})
            async with self._local.packs.fetched(oid, needs), self._requests.holding(oid):
                # What was written meanwhile must reach no other object.
                now = await self.places(oid)
                blocks = {i for i in chain(*needs.values()) if i in now and is_pack(now[i].base)}
                patch = await trio.to_thread.run_sync(_patch_of, *await self.copy_out(oid, blocks))
                data = {i: block for i, block in patch.content().items() if block}
                await self._rebaser.move_to_base(oid, base, data, check)

    async def _to_unpack(self, oid: int, blocks: Collection[int]) -> dict[int, list[int]]:
        """Return pack -> those of some blocks that lie in it."""
        if self._store.room().used > NEARLY_FULL:
            raise NoSpaceError(f"node {self._gate.node} is too full to unpack")
        needs: dict[int, list[int]] = defaultdict(list)
        for block, place in (await self.places(oid)).items():
            if block in blocks and is_pack(place.base):
                needs[place.base].append(block)
        return needs

    async def copy_out(self, oid: int, blocks: Collection[int]) -> tuple[bytes, Difference]:
        """Read some blocks of an object; return them, and its table without them.

        Blocks that are written meanwhile are among them.
        """
        sums = (await self._store.table(oid)).checksums
        others = [UNKNOWN_SUM if i in blocks else each for i, each in enumerate(sums)]
        digests = SUMS[BLOCKS_PER_OBJECT].pack(*others)
        return digests, await self._local.packs.read(comparison.difference, oid, digests)

    async def unpack(self, oid: int, packs: Collection[int]) -> None:
        """Give an object its own copy of what it has in some packs, durably."""
        packed = await self._to_unpack(oid, range(BLOCKS_PER_OBJECT))
        needs = {pack: blocks for pack, blocks in packed.items() if pack in packs}
        blocks = set[int]().union(*needs.values())
        # In this order: writes wait while the object is held, and must not wait for shards (C7).
        async with self._local.packs.fetched(oid, needs), self._requests.holding(oid):
            patch = await trio.to_thread.run_sync(_patch_of, *await self.copy_out(oid, blocks))
            await self._local.patch(oid, patch)
            await self._flush()

    async def layout_at(self, node: int, oid: int) -> Layout:
        """Return where another `sync` member has an object's blocks; only within `learning`.

        Raises RetryableError: it names a pack that is new here, and is not whole.
        """
        peers = self._local.peers
        flags = FLAG_PACKS | FLAG_ORIGINS
        _, body = await peers.ask(peers.link(node), Op.LAYOUT, oid, flags=flags)
        layout = Layout.decode(body)
        for pack in sorted(layout.packs().difference(self._store.packs_of(oid))):
            await self.reader.check_whole(self._gate.place_of(oid)[1], pack)
        return layout

    def handle(self, client: Client, header: Header, payload: Buffer) -> None:
        """ALIGN: make an object name the packs that it names at node `span`, and no others."""
        self._requests.answer(client, header, self._align)

    async def _align(self, client: Client, header: Header) -> None:
        oid = header.oid
        self._gate.check_sync(header)
        self._gate.check_object(header)
        with self.learning(oid) as check:
            theirs = await self.layout_at(header.span, oid)
            wanted, bases = theirs.in_packs(), {}
            if self._store.packs_of(oid):
                names = theirs.names()
                for i, place in (await self.places(oid)).items():
                    if names[i] and not is_pack(names[i]) and is_pack(place.base):
                        bases[i] = Place(sibling(oid, names[i]), place.checksum)
            await self.adopt(oid, wanted, check, bases)
            with suppress(PackLostError):  # It is repaired below.
                await self.unpack_to_bases(oid, bases, check)
        kept = {place.base for place in bases.values()}.union(wanted.masks)
        if others := set(self._store.packs_of(oid)) - kept:
            if any(others.intersection(self._store.packs_of(base)) for base in kept):
                raise RetryableError("its base must be unpacked first")
            try:
                await self.unpack(oid, others)
            except PackLostError:
                await self._trust.repair(oid, header.span)
                await self._flush()
        client.reply(header)


def _patch_of(digests: bytes, found: Difference) -> Patch:
    builder = PatchBuilder(digests)
    builder.add(found.encode())
    return builder.patch(found.version, found.lineage)
