"""Where each node's data directory was at its last start.

Always holds:
- The place has a key of its own: a daemon of 0.1.0 does not start if `nodes/` has unknown fields.
- A place in `nodes/` is the newer one: only 0.2.0 writes it there, and `put_place` removes it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from sheepfs.core.records import NodeRecord
from sheepfs.metadata.followed import Followed
from sheepfs.metadata.transactions import Draft, Records


class Places:
    """The places of all nodes. A caller that asks again reads only the changes."""

    def __init__(self, records: Records) -> None:
        self._sources = [
            Followed(records, prefix, lambda kv: NodeRecord.decode(kv.value))
            for prefix in (records.keys.places, records.keys.nodes)
        ]

    async def all(self) -> list[NodeRecord]:
        """Return the nodes whose place is known. Raises UnreachableError."""
        places: dict[int, NodeRecord] = {}
        for source in self._sources:
            places |= {node.id: node for node in await source.all() if node.host}
        return list(places.values())


async def read_places(records: Records) -> list[NodeRecord]:
    """Read the places once. Raises UnreachableError."""
    return await Places(records).all()


async def put_place(
    records: Records, node: int, host: str, directory: str, mount_point: str, **drive: Any
) -> None:
    """Record a node's place. Raises UnreachableError; calling again is safe.

    Args:
        drive: `unit`, `device`, `model`, `serial` and `encryption`, as far as they are known.
    """
    keys = records.keys

    async def decide(draft: Draft) -> None:
        if known := await draft.get(keys.node(node), NodeRecord):
            placed = replace(
                known, host=host, directory=directory, mount_point=mount_point, **drive
            )
            if placed != await draft.get(keys.place(node), NodeRecord):
                draft.put(keys.place(node), placed)
            if known.host:
                draft.put(keys.node(node), replace(known, host="", directory="", mount_point=""))

    await records.commit(decide)
