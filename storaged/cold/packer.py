"""Making packs: of an object's own blocks, or of what is still used of an older pack.

Always holds:
- A pack is adopted only once all its shards are durable (C2).
- Nothing is held while a pack is made. Blocks that are written meanwhile stay where they are.
"""

from __future__ import annotations

import secrets
from bisect import bisect_left
from collections import Counter
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import chain

import trio

from sheepfs.core.cold_records import ColdPoolRecord
from sheepfs.core.errors import RetryableError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE, layer_of
from sheepfs.core.pools import copies_in
from sheepfs.core.runs import bits_of, ranges
from sheepfs.core.splitting import doublings
from sheepfs.core.stripes import Code, is_pack
from storaged.cold.adoption import Adoption
from storaged.cold.isal import fastest_coder
from storaged.cold.pack_format import RANDOM_BITS, Codec, Origin, pack_id
from storaged.cold.packing import build
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_server import Frees, open_pool
from storaged.replica.pacing import Work
from storaged.replica.replica import Replica
from storaged.store.entry import Place
from storaged.store.format import block_sums, cluster_hash
from storaged.store.patch import Difference
from storaged.store.rows import NOT_PACKED, Packed

PRESSED = 0.75
"""A node whose disk is fuller needs the room."""

Users = Mapping[int, Collection[int]]
"""Object -> some of its blocks, the oldest object first."""


@dataclass(slots=True)
class Totals:
    """Since the start, shown in STATUS."""

    packs: int = 0
    packed_bytes: int = 0
    stored_bytes: int = 0
    """In the shards of those packs."""
    repacked: int = 0
    unpacked: int = 0


class Packer:
    """Changes this node's copies only. All methods raise SheepError, and may then be repeated."""

    def __init__(self, replica: Replica, client: ShardClient, adoption: Adoption) -> None:
        self.totals = Totals()
        self._gate = replica.gate
        self._pacer = replica.pacer
        self._store = replica.store
        self._cluster = cluster_hash(replica.directory.superblock.cluster)
        self._client = client
        self._adoption = adoption

    @property
    def is_pressed(self) -> bool:
        """Whether this node's disk is so full that packing comes first."""
        return self._store.room().used > PRESSED

    @asynccontextmanager
    async def _paced(self, users: Users) -> AsyncIterator[None]:
        size_bytes = BLOCK_SIZE * len(set[int]().union(*users.values()))
        await self._pacer.turn(size_bytes)
        async with self._pacer.piece(Work.MOVE if self.is_pressed else Work.PACK, size_bytes):
            yield

    async def pack(self, users: Users, pool: ColdPoolRecord, frees: Frees) -> tuple[int, int]:
        """Move blocks into a new pack. Objects that share a block have the same bytes there.

        Returns the pack's id, and how many blocks it has.
        """
        async with self._paced(users):
            return await self._pack(users, pool, frees)

    async def _pack(self, users: Users, pool: ColdPoolRecord, frees: Frees) -> tuple[int, int]:
        first = next(iter(users))
        copies, pg = self._gate.place_of(first)
        doubled = doublings(self._gate.map, copies)
        code = open_pool(self._gate.map, pool.id).code
        codec = Codec.ZSTD if pool.compress else Codec.NONE
        with self._adoption.learning(first) as check:
            parts: list[tuple[set[int], Difference]] = []
            have: set[int] = set()
            for oid, blocks in users.items():
                if more := set(blocks) - have:
                    parts.append((more, (await self._adoption.copy_out(oid, more))[1]))
                    have |= more
                    if len(users) > 1:
                        await self._check_still_packed(oid, more)
            pack = pack_id(pool.id, copies, secrets.randbits(RANDOM_BITS), doubled)
            origin = Origin(self._cluster, first, parts[0][1].version, parts[0][1].lineage)
            sums, files = await trio.to_thread.run_sync(_build, pack, origin, code, codec, parts)
            replicated_bytes = copies_in(copies) * BLOCK_SIZE * len(have)
            if frees is Frees.COPIES and sum(map(len, files)) >= replicated_bytes:
                frees = Frees.NOTHING
            await self._client.store_pack(pg, pack, files, frees)
            for oid, blocks in users.items():
                wanted = Packed({pack: bits_of(blocks)}, sums)
                await self._adoption.adopt(oid, wanted, check)
        self.totals.packs += 1
        self.totals.packed_bytes += BLOCK_SIZE * len(have)
        self.totals.stored_bytes += sum(map(len, files))
        return pack, len(sums) - sums.count(0)

    async def _check_still_packed(self, oid: int, blocks: set[int]) -> None:
        """A write with the old checksum, which a guest can craft, must reach no other disk."""
        places = await self._adoption.places(oid)
        if not all(i in places and is_pack(places[i].base) for i in blocks):
            raise RetryableError("an object was written while it was being repacked")

    async def unpack(self, users: Users, pack: int, frozen: Collection[int], spare: int) -> None:
        """Give the users of a pack their own copies; they inherit from older ones where they can.

        Args:
            frozen: layers that take no writes. A base that did would have to wait for its heirs.
            spare: the id for a retired base, which gets what only other layers share; or 0.
        """
        async with self._paced(users):
            await self._unpack(users, pack, frozen, spare)

    async def _unpack(self, users: Users, pack: int, frozen: Collection[int], spare: int) -> None:
        holders: dict[int, int] = {}
        uses = Counter(chain(*users.values()))
        for oid, blocks in users.items():
            if spare and layer_of(oid) not in frozen:
                holders = {i: spare for i in blocks if uses[i] > 1} | holders
            places = await self._adoption.places(oid)
            shared = (i for i in blocks if i in holders and i in places)
            if wanted := {i: Place(holders[i], places[i].checksum) for i in shared}:
                with self._adoption.learning(oid) as check:
                    await self._adoption.adopt(oid, NOT_PACKED, check, wanted)
                    await self._adoption.unpack_to_bases(oid, wanted, check)
            await self._adoption.unpack(oid, [pack])
            if layer_of(oid) in frozen:
                holders = dict.fromkeys(blocks, oid) | holders
        self.totals.unpacked += 1


def _build(
    pack: int,
    origin: Origin,
    code: Code,
    codec: Codec,
    parts: Sequence[tuple[set[int], Difference]],
) -> tuple[list[int], list[bytes]]:
    """Return the checksums of a new pack's blocks, and its shards.

    `parts`: the blocks to take of each object, and what was read of it, which may be more.
    """
    data = _whole_object(parts)
    sums = block_sums(data)
    return sums, build(pack, origin, code, codec, data, sums, fastest_coder())


def _whole_object(parts: Sequence[tuple[set[int], Difference]]) -> memoryview:
    """Return 4 MiB with the wanted blocks in their places, and zeros elsewhere."""
    wanted, part = parts[0]
    if len(wanted) == BLOCKS_PER_OBJECT and [*map(len, part.blocks)] == [OBJECT_SIZE]:
        return memoryview(part.blocks[0])
    whole = memoryview(bytearray(OBJECT_SIZE))
    for wanted, part in parts:
        data = memoryview(part.blocks[0] if len(part.blocks) == 1 else b"".join(part.blocks))
        filled = sorted(set(part.differs).difference(part.zero))
        for start, end in ranges(filter(wanted.__contains__, filled)):
            at, size = bisect_left(filled, start) * BLOCK_SIZE, (end - start) * BLOCK_SIZE
            whole[start * BLOCK_SIZE : end * BLOCK_SIZE] = data[at : at + size]
    return whole
