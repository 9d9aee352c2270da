"""How many blocks each of a node's objects has, for reports of space."""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice
from typing import NamedTuple

from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.runtime.turns import Turn
from storaged.store.store import Store


class BlockCount(NamedTuple):
    """An object with the number of its `own` blocks, and of all its blocks that hold `data`."""

    oid: int
    version: int
    own: int
    data: int


async def inventory(
    store: Store, layers: Collection[int] | None, after: int, count: int, charges: bool
) -> list[BlockCount]:
    """Count the blocks of the next `count` objects of some layers, above the id `after`.

    With `charges`, the blocks of a deleted base count for the heir that has taken them over, so
    that the sum is what the node stores.
    """
    found: list[BlockCount] = []
    turn = Turn()
    for oids in store.ids(after, layers):
        entries = list(islice(filter(None, map(store.get, oids)), count - len(found)))
        # For an object that owns all its blocks, the entry tells enough.
        asked = [each.oid for each in entries if not charges or each.blocks < BLOCKS_PER_OBJECT]
        holdings = await store.holdings(asked) if asked else {}
        for entry in entries:
            own = data = entry.blocks
            if has := holdings.get(entry.oid):
                own = (has.owned if charges else has.owned & ~has.inherited).bit_count()
                data = (has.owned | has.inherited).bit_count()
            found.append(BlockCount(entry.oid, entry.version, own, data))
        if len(found) == count:
            break
        await turn.give_way()
    return found
