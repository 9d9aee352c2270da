"""Decoding a pack from whatever shards some data directories have.

Always holds:
- Each 4 KiB page is decoded by itself, from any k shards that have it intact. So more than m
  shards may be damaged, if in different places.
- A block is returned only if it has the pack's checksum (C6). For all others there is a reason.
- It holds at most one payload for each slot, however many files there are.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import groupby

from xxhash import xxh3_64_intdigest

from sheepfs.core.checksums import block_digests
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.cold import galois
from storaged.cold.pack_format import CHUNK_BLOCKS, Extent, Pack
from storaged.cold.packing import reconstruct, unpack
from storaged.offline.shard_files import ShardFiles, StoredShard
from storaged.store.format import block_sum


def _pages(start: int, end: int) -> range:
    return range(start // BLOCK_SIZE, -(-end // BLOCK_SIZE))


def _good_blocks(pack: Pack, chunk: int, stored: bytes) -> dict[int, bytes]:
    try:
        return unpack(pack, chunk, stored)
    except CorruptError:
        # If the chunk is not compressed, damage spares its other blocks.
        pieces = (stored[at : at + BLOCK_SIZE] for at in range(0, len(stored), BLOCK_SIZE))
        pairs = zip(pack.blocks_of(chunk), pieces, strict=False)
        return {block: data for block, data in pairs if block_sum(data) == pack.sums[block]}


class _Payloads:
    """The payloads of a pack's shards, as far as they are known.

    Attributes:
        lacking: the unknown pages of each slot. Past its end a shard is zeros, even an absent one.
    """

    def __init__(self, pack: Pack) -> None:
        self._pack = pack
        sizes = [pack.payload_size(slot) for slot in range(pack.code.shards)]
        self._data = [bytearray(size) for size in sizes]
        self.lacking = [set(_pages(0, size)) for size in sizes]

    def add(self, slot: int, payload: bytes, pages: Iterable[int]) -> None:
        """Take these pages of a payload, which are good."""
        for page in self.lacking[slot].intersection(pages):
            part = slice(page * BLOCK_SIZE, (page + 1) * BLOCK_SIZE)
            self._data[slot][part] = payload[part]
            self.lacking[slot].remove(page)

    def slots_with(self, page: int) -> list[int]:
        """Return the slots of which a page is known."""
        return [slot for slot, lacking in enumerate(self.lacking) if page not in lacking]

    def derive(self) -> None:
        """Fill in each page of the data shards that k others have."""
        needed = self._pack.code.data
        for slot in range(needed):
            pages = _pages(0, len(self._data[slot]))
            # Neighbours with the same sources are decoded at once: each call has its price.
            for known, group in groupby(pages, self.slots_with):
                if slot in known or len(known) < needed:
                    continue
                run = list(group)
                start = run[0] * BLOCK_SIZE
                end = min((run[-1] + 1) * BLOCK_SIZE, len(self._data[slot]))
                others = {each: self.read(Extent(each, start, end)) for each in known[:needed]}
                self._data[slot][start:end] = reconstruct(
                    self._pack, Extent(slot, start, end), others, galois.multiply
                )
                self.lacking[slot].difference_update(run)

    def read(self, extent: Extent) -> bytes:
        """Return a range, with zeros where it is not known."""
        return bytes(self._data[extent.slot][extent.start : extent.end])


class FoundPack:
    """The shards of one pack in all directories.

    Attributes:
        pack: None if no shard has a good header.
        problems: one line for each shard that was found damaged.
    """

    def __init__(self, directories: Iterable[ShardFiles], pg: int, id: int) -> None:
        """Read the headers of the shards."""
        self._id = id
        found = [(files, shard) for files in directories for shard in files.of_pack(pg, id)]
        self._shards = sorted(found, key=lambda each: each[1].name.slot)
        self.pack = next((shard.header.pack for _, shard in found if shard.header), None)
        self.problems = [
            f"{files.path_of(shard.name)}: {shard.problem}"
            for files, shard in found
            if shard.problem
        ]

    def decode(self, blocks: Collection[int]) -> dict[int, bytes]:
        """Return those of some blocks that the shards give."""
        pack = self.pack
        if pack is None or not blocks:
            return {}
        payloads = _Payloads(pack)
        for files, shard in self._shards:
            if sum(not lacking for lacking in payloads.lacking) >= pack.code.data:
                break
            if shard.name.slot < pack.code.shards and payloads.lacking[shard.name.slot]:
                payloads.add(shard.name.slot, *self._read(pack, files, shard))
        payloads.derive()
        found: dict[int, bytes] = {}
        for chunk in {block // CHUNK_BLOCKS for block in blocks}:
            found |= _good_blocks(pack, chunk, payloads.read(pack.locate(chunk)))
        return {block: found[block] for block in blocks if block in found}

    def _read(self, pack: Pack, files: ShardFiles, shard: StoredShard) -> tuple[bytes, list[int]]:
        """Return a shard's payload, and its good pages."""
        slot = shard.name.slot
        payload = files.unchecked(shard.name, pack.payload_size(slot), pack.header_size(slot))
        # Every header has all digests, so this also saves a shard that has lost its own.
        if xxh3_64_intdigest(payload) == pack.digests[slot]:
            return payload, list(_pages(0, len(payload)))
        if shard.header is None:
            return payload, []
        sums = shard.header.page_sums if shard.header.pack == pack else ()
        pairs = zip(block_digests(memoryview(payload)), sums, strict=False)
        good = [page for page, (found, expected) in enumerate(pairs) if found == expected]
        pages = len(_pages(0, len(payload)))
        self.problems.append(
            f"{files.path_of(shard.name)}: checksum mismatch in {pages - len(good)} of its"
            f" {pages} pages"
        )
        return payload, good

    def why_lost(self, block: int, checksum: int) -> str:
        """Return why `decode` did not give a block with this checksum."""
        name, count = f"pack {self._id:016x}", len({s.name.slot for _, s in self._shards})
        if not count:
            return f"{name}: no shard found"
        found = f"{name}: {count} shard{'s' * (count > 1)} found"
        if self.pack is None:
            return f"{found}, but no readable header"
        code = self.pack.code
        if count < code.data:
            return f"{found}, {code.data} of {code.shards} needed"
        if self.pack.sums[block] != checksum:
            return f"{name}: it has other data than the object's table says"
        return f"{found}, but fewer than the {code.data} needed are intact here"
