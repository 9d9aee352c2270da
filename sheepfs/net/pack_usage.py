"""Paged replies to PACK_USAGE: what one node has in packs and shards.

All functions raise ProtocolError for a bad reply, and else as `Link.call`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from sheepfs.core.errors import MALFORMED, ProtocolError
from sheepfs.core.wire import Op
from sheepfs.net.link import Link

PAGE = 250
"""Objects or packs in one reply: each may cost a read of its header."""
DEEP_PAGE = 16
TIMEOUT_S = 30.0

_Row = TypeVar("_Row")


class ObjectUse(NamedTuple):
    """One copy of an object. Sizes are in blocks.

    Attributes:
        own: in its own file.
        data: all that are no holes.
        changed: when its file last changed, by the node's clock; 0 if it has no own blocks.
        packed: pack -> how many of them lie there.
        is_counted: False: it is unreadable, so `data` and the counts in `packed` are too low.
        in_doubt: it names packs, and can be counted once it is compared with its peers.
    """

    oid: int
    version: int
    own: int
    data: int
    changed: float
    packed: Mapping[int, int]
    is_counted: bool = True
    in_doubt: bool = False


class PackSize(NamedTuple):
    """The blocks in a pack, and the bytes of all its shards."""

    pack: int
    blocks: int
    size: int


class StripeUse(NamedTuple):
    """A node's shards of one stripe, their bytes, and about how many blocks their packs hold."""

    pg: int
    shards: int
    size: int
    blocks: int


class Remains(NamedTuple):
    """How often a node's objects name packs of a pool, and how many of its shards the node has."""

    named: int
    shards: int


async def _rows(link: Link, parse: Callable[[Any], _Row], **question: object) -> list[_Row]:
    answer = await link.call_json(Op.PACK_USAGE, question, timeout_s=TIMEOUT_S)
    try:
        return [parse(row) for row in answer]
    except MALFORMED as error:
        raise ProtocolError(f"node {link.node} sent a bad PACK_USAGE reply: {error}") from error


def _object(row: Any) -> ObjectUse:
    oid, version, own, data, changed, packed, *flags = row
    packs = {int(pack): int(blocks) for pack, blocks in packed.items()}
    sizes = int(own), int(data)
    return ObjectUse(int(oid), int(version), *sizes, float(changed), packs, *map(bool, flags[:2]))


async def objects_of(link: Link, layers: Collection[int]) -> list[ObjectUse]:
    """Return a node's objects of some layers."""
    found: list[ObjectUse] = []
    while True:
        after = found[-1].oid if found else -1
        found += (page := await _rows(link, _object, what="objects", layers=[*layers], after=after))
        if len(page) < PAGE:
            return found


async def pack_sizes(link: Link, shards: Sequence[tuple[int, int, int]]) -> list[PackSize]:
    """Return the sizes of packs, for each (pg, pack, slot) that the node has."""
    found: list[PackSize] = []
    for first in range(0, len(shards), PAGE):
        page = shards[first : first + PAGE]
        found += await _rows(link, lambda row: PackSize(*map(int, row)), what="packs", shards=page)
    return found


async def good_shards(link: Link, shards: Sequence[tuple[int, int, int]], deep: bool) -> set[int]:
    """Return the packs of those (pg, pack, slot) that a node has; `deep`: without a bad byte."""
    found: set[int] = set()
    step, verify = (DEEP_PAGE, "deep") if deep else (PAGE, "header")
    for first in range(0, len(shards), step):
        question = {"what": "packs", "shards": shards[first : first + step], "verify": verify}
        found.update(await _rows(link, lambda row: int(row[0]), **question))
    return found


async def stripes_of(link: Link, pool: int) -> list[StripeUse]:
    """Return what a node has of each stripe of a pool."""
    found: list[StripeUse] = []
    while page := await _rows(
        link, lambda row: StripeUse(*map(int, row)), what="stripes", pool=pool, first=len(found)
    ):
        found += page
    return found


async def remains_of(link: Link, pool: int, epoch: int) -> Remains:
    """Return what a node has of a pool. RetryableError: it does not know that epoch yet."""
    question = {"what": "remains", "pool": pool, "epoch": epoch}
    if rows := await _rows(link, lambda row: Remains(*map(int, row)), **question):
        return rows[0]
    raise ProtocolError(f"node {link.node} sent an empty PACK_USAGE reply")


async def pools_on_disk(link: Link) -> list[int]:
    """Return the pools that ever had a shard on a node."""
    return await _rows(link, int, what="pools")
