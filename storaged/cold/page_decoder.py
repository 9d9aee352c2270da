"""Decoding a pack from damaged shards, for reads, repair and rescue. Pure; takes processor time.

Always holds:
- Each 4 KiB page is decoded by itself, from any k shards that have it intact. So more than m
  shards may be damaged, if in different places.
- A page is known only by a checksum: its own, its shard's, or those of the blocks that it gives.
- A block is returned only if it has the pack's checksum (C6).
- It holds one payload for each slot, however many files there are.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from itertools import groupby

from xxhash import xxh3_64_intdigest

from sheepfs.core.checksums import block_digests
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Buffer
from storaged.cold.galois import Multiply
from storaged.cold.pack_format import (
    CHUNK_BLOCKS,
    CHUNKS,
    NO_SUM,
    Extent,
    Pack,
    ShardHeader,
    decode_header,
    encode_shard,
)
from storaged.cold.packing import reconstruct, unpack
from storaged.store.format import block_sum


def pages_of(start: int, end: int) -> range:
    """Return the pages that a range of a payload touches."""
    return range(start // BLOCK_SIZE, -(-end // BLOCK_SIZE))


class PageDecoder:
    """The payloads of a pack's shards, as far as they are known.

    Attributes:
        lacking: the unknown pages of each slot. Past its end a shard is zeros, even an absent one.
    """

    def __init__(self, pack: Pack, multiply: Multiply) -> None:
        self.pack = pack
        self._multiply = multiply
        sizes = [pack.payload_size(slot) for slot in range(pack.code.shards)]
        self._data = [bytearray(size) for size in sizes]
        self.lacking = [set(pages_of(0, size)) for size in sizes]
        self._unproven: list[set[int]] = [set() for _ in sizes]
        """Pages that may be good, but whose checksums are lost."""

    def add(self, slot: int, payload: Buffer, header: ShardHeader | None) -> int:
        """Take a shard's unchecked payload; return how many pages are not seen to be good."""
        size = len(self._data[slot])
        if len(payload) != size:
            payload = bytes(payload[:size]).ljust(size, b"\0")
        # Every header has all digests, so this also saves a shard that has lost its own.
        if xxh3_64_intdigest(payload) == self.pack.digests[slot]:
            memoryview(self._data[slot])[:] = payload
            self.lacking[slot].clear()
            return 0
        found = block_digests(memoryview(payload))
        sums = header.page_sums if header and header.pack == self.pack else (NO_SUM,) * len(found)
        good = {page for page, each in enumerate(sums) if each == found[page]}
        unproven = {
            page
            for page, each in enumerate(sums)
            if each == NO_SUM and any(payload[page * BLOCK_SIZE : (page + 1) * BLOCK_SIZE])
        }
        self._copy(slot, payload, good | (unproven - self._unproven[slot]))
        self._unproven[slot] |= unproven
        self.lacking[slot] -= good
        return len(found) - len(good)

    def _copy(self, slot: int, payload: Buffer, pages: Iterable[int]) -> None:
        for page in self.lacking[slot].intersection(pages):
            part = slice(page * BLOCK_SIZE, (page + 1) * BLOCK_SIZE)
            self._data[slot][part] = payload[part]

    def derive(self, slots: Sequence[int]) -> bool:
        """Fill in all that the others tell of some slots; return whether these are whole now."""
        self._derive(slots)
        doubtful = [n for n, pages in enumerate(self._unproven) if pages & self.lacking[n]]
        for trusted in [[slot] for slot in doubtful] + [doubtful] * (len(doubtful) > 1):
            if any(self.lacking[slot] for slot in slots):
                self._prove(trusted)
                self._derive(slots)
        return not any(self.lacking[slot] for slot in slots)

    def _slots_with(self, page: int) -> list[int]:
        return [slot for slot, lacking in enumerate(self.lacking) if page not in lacking]

    def _derive(self, slots: Iterable[int]) -> None:
        needed = self.pack.code.data
        for slot in filter(self.lacking.__getitem__, slots):
            # Neighbours with the same sources are decoded at once: each call has its price.
            for known, group in groupby(pages_of(0, len(self._data[slot])), self._slots_with):
                if slot in known or len(known) < needed:
                    continue
                run = list(group)
                start = run[0] * BLOCK_SIZE
                end = min((run[-1] + 1) * BLOCK_SIZE, len(self._data[slot]))
                others = {each: self._read(Extent(each, start, end)) for each in known[:needed]}
                memoryview(self._data[slot])[start:end] = reconstruct(
                    self.pack, Extent(slot, start, end), others, self._multiply
                )
                self.lacking[slot].difference_update(run)

    def _prove(self, trusted: Iterable[int]) -> None:
        """Decode as if some slots' unproven pages were good, and keep what the blocks confirm."""
        pack, trial = self.pack, PageDecoder(self.pack, self._multiply)
        self._derive(range(pack.code.shards))
        trial._data = [each.copy() for each in self._data]
        trial.lacking = [each.copy() for each in self.lacking]
        for slot in trusted:
            trial.lacking[slot] -= self._unproven[slot]
        trial._derive(range(pack.code.data))
        for chunk in filter(pack.lengths.__getitem__, range(CHUNKS)):
            slot, start, end = pack.locate(chunk)
            if not self.lacking[slot].isdisjoint(pages := pages_of(start, end)):
                try:
                    unpack(pack, chunk, trial._read(Extent(slot, start, end)))
                except CorruptError:
                    trial.lacking[slot].update(pages)
        for slot in range(pack.code.data):
            self._copy(slot, trial._data[slot], self.lacking[slot] - trial.lacking[slot])
            self.lacking[slot] &= trial.lacking[slot]

    def _read(self, extent: Extent) -> bytes:
        return bytes(memoryview(self._data[extent.slot])[extent.start : extent.end])

    def blocks(self, wanted: Collection[int]) -> dict[int, bytes]:
        """Return those of some blocks that can be decoded."""
        pack, chunks = self.pack, {block // CHUNK_BLOCKS for block in wanted}
        self.derive(sorted({chunk % pack.code.data for chunk in chunks}))
        found: dict[int, bytes] = {}
        for chunk in chunks:
            found |= _good_blocks(pack, chunk, self._read(pack.locate(chunk)))
        return {block: found[block] for block in wanted if block in found}

    def file(self, slot: int) -> bytes:
        """Return a shard's file; a partial one if pages are lacking. Raises CorruptError."""
        self.derive([slot])
        return encode_shard(self.pack, slot, self._data[slot], self.lacking[slot])


def decoder_of(
    cluster: int, pack: int, files: Sequence[tuple[int, bytes]], multiply: Multiply
) -> PageDecoder | None:
    """Return a decoder of unchecked files, each with its slot; None if none has a good header."""
    headers = [_header(cluster, pack, *each) for each in files]
    described = next((header.pack for header in headers if header), None)
    if described is None:
        return None
    decoder = PageDecoder(described, multiply)
    for (slot, data), header in zip(files, headers, strict=True):
        if slot < described.code.shards:
            decoder.add(slot, memoryview(data)[described.header_size(slot) :], header)
    return decoder


def _header(cluster: int, pack: int, slot: int, data: bytes) -> ShardHeader | None:
    try:
        return decode_header(cluster, pack, slot, data)
    except CorruptError:
        return None


def _good_blocks(pack: Pack, chunk: int, stored: bytes) -> dict[int, bytes]:
    try:
        return unpack(pack, chunk, stored)
    except CorruptError:
        # If the chunk is not compressed, damage spares its other blocks.
        pieces = (stored[at : at + BLOCK_SIZE] for at in range(0, len(stored), BLOCK_SIZE))
        pairs = zip(pack.blocks_of(chunk), pieces, strict=False)
        return {block: data for block, data in pairs if block_sum(data) == pack.sums[block]}
