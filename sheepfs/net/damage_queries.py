"""DAMAGE: what a node has on record as damaged, and which blocks of an object it cannot read.

All functions raise ProtocolError for a bad reply, UsageError if the node runs an older version,
and else as `Link.call`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from sheepfs.core.errors import MALFORMED, ProtocolError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.core.wire import Op
from sheepfs.net.link import Link

TIMEOUT_S = 10.0
ACCEPT_TIMEOUT_S = 3600.0
"""A node with blocks that an earlier release has tagged searches all its objects first."""
ALL_BLOCKS = (1 << BLOCKS_PER_OBJECT) - 1
WHOLE_GROUP = 0
"""In place of an id: the group has more damage than the record has room for."""


class Entry(NamedTuple):
    """An object or a pack on record, and the replicated group that it belongs to."""

    what: str
    id: int
    pool: int
    pg: int


class BadBlocks(NamedTuple):
    """Bit masks of the blocks that are bad in a node's own files, in lost packs, or withheld."""

    corrupt: int = 0
    packed: int = 0
    outdated: int = 0


def parse_entries(rows: Any) -> list[Entry]:
    """Parse a JSON list of entries. Raises one of `MALFORMED`."""
    return [Entry(str(what), int(ident), int(pool), int(pg)) for what, ident, pool, pg in rows]


async def entries_of(link: Link) -> list[Entry]:
    """Return a node's record."""
    answer = await link.call_json(Op.DAMAGE, {}, timeout_s=TIMEOUT_S)
    try:
        return parse_entries(answer)
    except MALFORMED as error:
        raise ProtocolError(f"node {link.node} sent a bad record of damage: {error}") from error


async def tell(link: Link, entries: Sequence[Entry]) -> None:
    """Have a node examine some objects and packs in the background."""
    await link.call_json(Op.DAMAGE, {"suspect": entries}, timeout_s=TIMEOUT_S)


async def forget_outdated(link: Link) -> None:
    """Have a node serve its data although that may lack flushed writes."""
    await link.call_json(Op.DAMAGE, {"accept": "outdated"}, timeout_s=ACCEPT_TIMEOUT_S)


async def bad_blocks(link: Link, address: Mapping[str, int]) -> BadBlocks:
    """Have a `sync` member read all of an object. Raises ObjectNotFoundError: it has none."""
    answer = await link.call_json(Op.DAMAGE, {"examine": True}, timeout_s=TIMEOUT_S, **address)
    try:
        return BadBlocks(*(int(mask, 16) & ALL_BLOCKS for mask in answer[:3]))
    except MALFORMED as error:
        raise ProtocolError(f"node {link.node} sent a bad list of blocks: {error}") from error
