"""Changed block tracking: which blocks of a snapshot hold data, and which differ from another's.

Always holds:
- Data that no storage node can supply is an error, never zeros.
- No data is read to list blocks.
"""

from __future__ import annotations

from array import array
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from dataclasses import dataclass

import trio

from sheepfs.admin.platforms.ebs.pending_snapshots import BLOCK
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.volume.stored_image import Image

_PER_OBJECT = OBJECT_SIZE // BLOCK
_PIECES = BLOCK // BLOCK_SIZE


@dataclass(frozen=True, slots=True)
class Block:
    """A block of `BLOCK` bytes, and whether each of the two snapshots has data in it."""

    number: int
    is_in_older: bool
    is_in_newer: bool


@dataclass(frozen=True, slots=True)
class BlockPage:
    """Blocks in ascending order. A page may be short or empty without being the last."""

    blocks: tuple[Block, ...]
    next_start: int | None
    """The `start` of the next page; None: this is the last."""


_Objects = AsyncGenerator[tuple[int, list[Block]]]
"""Yields the index of an object, and its blocks that are listed."""


async def allocated_blocks(image: Image, start: int, most: int, within_s: float) -> BlockPage:
    """List up to `most` blocks that may hold data, from block `start` on.

    Args:
        within_s: the page ends with the first object that is finished after this time.

    Raises:
        SheepError: no storage node can supply the map or an object.
    """
    return await _page(_with_data(image, start // _PER_OBJECT), image, start, most, within_s)


async def changed_blocks(
    older: Image, newer: Image, start: int, most: int, within_s: float
) -> BlockPage:
    """List the blocks that differ between any two snapshots; otherwise as `allocated_blocks`."""
    return await _page(_changed(older, newer, start // _PER_OBJECT), newer, start, most, within_s)


async def read_block(image: Image, number: int) -> bytes:
    """Read a block, padded with zeros past the end of the disk. Raises SheepError."""
    return (await image.read(number * BLOCK, BLOCK)).ljust(BLOCK, b"\0")


async def _with_data(image: Image, start: int) -> _Objects:
    """Yield the blocks with data of each object, from object `start` on."""
    mask = (1 << _PIECES) - 1
    async with aclosing(image.bitmaps(start)) as objects:
        async for index, bitmap in objects:
            yield (
                index,
                [
                    Block(index * _PER_OBJECT + number, False, True)
                    for number in range(_PER_OBJECT)
                    if bitmap >> number * _PIECES & mask
                ],
            )


async def _changed(older: Image, newer: Image, start: int) -> _Objects:
    """Yield the blocks that differ in each object, from object `start` on."""

    def differing(index: int, new: array[int], old: array[int]) -> Iterator[Block]:
        for number in range(_PER_OBJECT):
            place = slice(number * _PIECES, (number + 1) * _PIECES)
            if new[place] != old[place]:
                yield Block(index * _PER_OBJECT + number, any(old[place]), any(new[place]))

    async with aclosing(newer.sums_beside(older, start)) as objects:
        async for index, new, old in objects:
            yield index, list(differing(index, new, old))


async def _page(
    objects: _Objects, image: Image, start: int, most: int, within_s: float
) -> BlockPage:
    found: list[Block] = []
    end, enough = -(-image.size // BLOCK), trio.current_time() + within_s
    async with aclosing(objects):
        async for index, blocks in objects:
            for block in blocks:
                if not start <= block.number < end:
                    continue
                if len(found) == most:
                    return BlockPage(tuple(found), block.number)
                found.append(block)
            if trio.current_time() > enough:
                return BlockPage(tuple(found), (index + 1) * _PER_OBJECT)
    return BlockPage(tuple(found), None)
