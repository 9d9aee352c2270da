"""The records that say which rack a node is in."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from sheepfs.core.racks import RackRecord
from sheepfs.metadata.transactions import Draft, Records


async def change_racks(records: Records, nodes: Iterable[int], **changes: Any) -> dict[int, str]:
    """Change fields of the nodes' records; return their racks. Raises UnreachableError."""
    return {node: await _change(records, node, changes) for node in nodes}


async def _change(records: Records, node: int, changes: dict[str, Any]) -> str:
    key = f"{records.keys.racks}{node}"

    async def decide(draft: Draft) -> str:
        old = await draft.get(key, RackRecord) or RackRecord(node)
        new = replace(old, **changes)
        if new != old:
            draft.put(key, new)
        return new.rack

    return await records.commit(decide)
