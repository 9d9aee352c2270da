"""Digests of images, made of the block checksums that nodes keep. Ids repeat; contents do not.

Always holds:
- A digest depends on the bytes and their offsets alone: not on holes, layers, packs or clusters.
- It is the XOR of a hash for each object, so a change costs only the objects that it touches.
- A snapshot's digest is noted in its own record, so a rollback of etcd cannot part the two.
- Digests are stored in backups: their definition never changes.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Mapping
from contextlib import aclosing, suppress
from functools import reduce
from operator import xor

from xxhash import xxh3_64_intdigest

from sheepfs.admin.transfer.access import IN_FLIGHT, Access, ImageInfo
from sheepfs.core import withheld
from sheepfs.core.checksums import block_digests
from sheepfs.core.errors import CorruptError, ObjectNotFoundError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE, split
from sheepfs.core.names import DIGEST as DIGEST
from sheepfs.core.runs import ranges, set_bits
from sheepfs.core.wire import Buffer
from sheepfs.runtime.tasks import for_each
from sheepfs.volume.stored_image import Image

PAGE_OBJECTS = 256
"""Each GiB, a page of a backup's index, has a digest of its own."""
WHOLE_PAGE = (1 << PAGE_OBJECTS) - 1
SUM_BYTES = 8
EMPTY_TABLE = bytes(SUM_BYTES * BLOCKS_PER_OBJECT)
UNKNOWN = (1).to_bytes(SUM_BYTES, "little")
"""In a table: nobody knows what the block holds."""
UNREADABLE: tuple[type[CorruptError], type[ObjectNotFoundError]] = (
    CorruptError,
    ObjectNotFoundError,
)
_TABLE = struct.Struct(f"<{BLOCKS_PER_OBJECT}Q")
_ZEROS = bytes(BLOCK_SIZE)
_OF_ZEROS = xxh3_64_intdigest(_ZEROS)


def sums_of(data: Buffer) -> bytes:
    """Return the checksums that a node would have for up to 4 MiB, padded to whole blocks."""
    if short := -len(data) % BLOCK_SIZE:
        data = bytes(data) + bytes(short)
    view = memoryview(data)
    # A guest can make other data with the hash of zeros.
    sums = [
        0 if each == _OF_ZEROS and bytes(view[at : at + BLOCK_SIZE]) == _ZEROS else each or 1
        for at, each in zip(range(0, len(view), BLOCK_SIZE), block_digests(view), strict=True)
    ]
    return struct.pack(f"<{len(sums)}Q", *sums)


def of_tables(tables: Mapping[int, bytes]) -> int:
    """Return the digest of some objects, given their tables of checksums by index."""
    with_data = ((index, table) for index, table in tables.items() if table != EMPTY_TABLE)
    return reduce(xor, (xxh3_64_intdigest(table, index) for index, table in with_data), 0)


def total(pages: Mapping[int, int]) -> str:
    """Return the digest of an image, given those of its pages."""
    return f"{reduce(xor, pages.values(), 0):016x}"


def unequal(one: Mapping[int, int], other: Mapping[int, int]) -> set[int]:
    """Return the pages whose digests differ. One that is left out is zeros."""
    return {page for page in {*one, *other} if one.get(page, 0) != other.get(page, 0)}


class Hasher:
    """Computes digests from data that comes in order, each part from the start of a block."""

    def __init__(self) -> None:
        self._pages: dict[int, int] = defaultdict(int)
        self._index = 0
        self._table = bytearray(EMPTY_TABLE)

    def add(self, offset: int, data: Buffer) -> None:
        """Take the next data; what was skipped is zeros."""
        rest = memoryview(data)
        for index, within, length in split(offset, len(data)):
            if index != self._index:
                self.finish()
                self._index = index
            sums, at = sums_of(rest[:length]), within // BLOCK_SIZE * SUM_BYTES
            self._table[at : at + len(sums)] = sums
            rest = rest[length:]

    def finish(self) -> dict[int, int]:
        """Return the digest of each page."""
        self._pages[self._index // PAGE_OBJECTS] ^= of_tables({self._index: bytes(self._table)})
        self._table[:] = EMPTY_TABLE
        return self._pages


# -- stored images --------------------------------------------------------------------------


async def touched(image: Image, older: Image | None = None) -> dict[int, int]:
    """Return by page a bit for each object that may differ from `older`, or else from zeros."""
    masks: dict[int, int] = defaultdict(int)
    async with aclosing(image.indexes(older)) as indexes:
        async for index in indexes:
            masks[index // PAGE_OBJECTS] |= 1 << index % PAGE_OBJECTS
    return masks


async def tables_of(image: Image, page: int, mask: int = WHOLE_PAGE) -> dict[int, bytes]:
    """Return the tables of a page's objects, by index and in order. Raises UNREADABLE."""
    tables = {page * PAGE_OBJECTS + bit: EMPTY_TABLE for bit in set_bits(mask)}

    async def fetch(index: int) -> None:
        tables[index] = await _table(image, index)

    inside = [index for index in tables if index * OBJECT_SIZE < image.size]
    await for_each(fetch, [index for index in inside if await image.owner(index)], IN_FLIGHT)
    return tables


async def _table(image: Image, index: int) -> bytes:
    """Return an object's checksums. Blocks are read where a node's entry may be something else."""
    start = index * OBJECT_SIZE
    whole, rest = divmod(min(image.size - start, OBJECT_SIZE), BLOCK_SIZE)
    stored = await image.table(index)
    table = bytearray(stored[: whole * SUM_BYTES].ljust(len(stored), b"\0"))
    doubtful = []
    if UNKNOWN in table or withheld.TAG in table:
        entries = enumerate(_TABLE.unpack(table))
        doubtful = [block for block, entry in entries if entry == 1 or withheld.is_tagged(entry)]
    # The checksum of the last block also covers bytes beyond the end.
    for first, stop in ranges([*doubtful, whole] if rest else doubtful):
        data = await image.read(start + first * BLOCK_SIZE, (stop - first) * BLOCK_SIZE)
        table[first * SUM_BYTES : stop * SUM_BYTES] = sums_of(data)
    return bytes(table)


async def scan(image: Image, older: Image | None = None) -> dict[int, int]:
    """Return the digest of each page; with `older`, its XOR with that one's. Raises UNREADABLE."""
    pages = {}
    for page, mask in (await touched(image, older)).items():
        pages[page] = of_tables(await tables_of(image, page, mask))
        if older:
            pages[page] ^= of_tables(await tables_of(older, page, mask))
    return pages


# -- snapshots ------------------------------------------------------------------------------


async def of_snapshot(access: Access, snapshot: ImageInfo) -> str:
    """Return a snapshot's digest, which is computed only once. Raises UNREADABLE."""
    noted = (await access.find(snapshot.name, snapshot.tag)).attributes.get(DIGEST)
    return noted or await compute(access, snapshot)


async def compute(access: Access, snapshot: ImageInfo, base: ImageInfo | None = None) -> str:
    """Compute and note a snapshot's digest. Raises UNREADABLE.

    Args:
        base: a related snapshot. Unless it is damaged, only objects that differ are asked for.
    """
    image, digest = await access.image(snapshot), ""
    if base:
        with suppress(*UNREADABLE):
            before = await of_snapshot(access, base)
            change = total(await scan(image, await access.image(base)))
            digest = f"{int(before, 16) ^ int(change, 16):016x}"
    digest = digest or total(await scan(image))
    await remember(access, snapshot, digest)
    return digest


async def remember(access: Access, snapshot: ImageInfo, digest: str) -> None:
    """Note a snapshot's digest, unless its attributes have no room."""
    if snapshot.attributes.get(DIGEST) != digest:
        with suppress(UsageError):
            await access.annotate(snapshot, {DIGEST: digest})


async def may_hold(access: Access, snapshot: ImageInfo, digest: str) -> bool:
    """Return False if a snapshot is known to have another digest. Old backups have none."""
    try:
        return not digest or await of_snapshot(access, snapshot) == digest
    except UNREADABLE:
        return True  # Callers look for damage themselves, and check their results.


class MismatchError(CorruptError):
    """What was restored is not what was backed up."""


async def check(access: Access, digest: str, base: ImageInfo | None, restored: ImageInfo) -> None:
    """Raise MismatchError unless a restored snapshot has its source's digest, if that is known."""
    if digest:
        compare(await compute(access, restored, base), digest)


def compare(found: str, digest: str) -> None:
    """Raise MismatchError unless restored data has its source's digest."""
    if found != digest:
        raise MismatchError(
            f"the restored data has the digest {found}, but its source had {digest}:"
            " nothing was changed"
        )
