"""The cluster's record of how far each node's log has come: the keys below `positions/`.

A node whose log ends before its recorded position has lost acknowledged data, and is *behind*.
The leader records the positions that it polls, many nodes to a key. A node that cannot wait for
the next poll writes a key of its own. The higher of the two counts.

Always holds:
- A position is recorded only once it is durable on its node, and never decreases.
- Only a log that has grown causes a request to etcd, so an idle cluster stays idle (I16).
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace

from sheepfs.core.errors import ProtocolError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue, Put, Transaction, Unchanged
from sheepfs.core.record_format import Record
from sheepfs.core.records import NodeRecord
from sheepfs.metadata.store import Store

log = logging.getLogger(__name__)

NODES_PER_PAGE = 128
"""Part of the format: it decides which key has a node's position."""


@dataclass(frozen=True, slots=True)
class PositionsRecord(Record):
    """`positions/page/<number>` and `positions/node/<id>`."""

    positions: dict[str, str]
    """Node id -> log position, both decimal."""

    def of(self, node: int) -> int:
        """Return a node's position; 0 if it has none."""
        return int(self.positions.get(str(node), "0"))


def _decoded(found: KeyValue) -> PositionsRecord:
    """Take an unreadable record for an empty one, or none of its nodes could start or rejoin."""
    try:
        record = PositionsRecord.decode(found.value)
        if not all(position.isdecimal() for position in record.positions.values()):
            raise ProtocolError("a position is not a number")
    except ProtocolError as error:
        log.error("ignoring the unreadable log positions in %s: %s", found.key, error)
        return PositionsRecord({})
    return record


class LogPositions:
    """Reads and raises the record. All methods raise SheepError, and are safe to repeat."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._prefix = keys.positions
        self._saved: dict[int, int] = {}
        """Node -> a position that the record is known to have reached."""

    async def recorded(self, node: int, uuid: str = "") -> int:
        """Return the position that a node's log must reach; 0 if none was recorded.

        Args:
            uuid: of the data directory. On another timeline, its id may be another directory's.
        """
        owner_key = self._keys.node(node)
        wanted = self._page_key(node), self._own_key(node), owner_key
        found = {kv.key: kv for kv in (await self._store.read(wanted, (), 0)).found}
        owner = found.pop(owner_key, None)
        if uuid and owner and NodeRecord.decode(owner.value).uuid != uuid:
            return 0
        return max((_decoded(kv).of(node) for kv in found.values()), default=0)

    async def record_polled(self, positions: Mapping[int, int]) -> None:
        """Record the positions of many nodes, as the leader."""
        pages: dict[str, dict[int, int]] = defaultdict(dict)
        for node, position in positions.items():
            pages[self._page_key(node)][node] = position
        for key, page in pages.items():
            await self._raise(key, page)

    async def record_own(self, node: int, position: int) -> None:
        """Record the position of the node that calls."""
        await self._raise(self._own_key(node), {node: position})

    async def _raise(self, key: str, positions: Mapping[int, int]) -> None:
        while news := {n: at for n, at in positions.items() if at > self._saved.get(n, 0)}:
            found = await self._store.get(key)
            record = _decoded(found) if found else PositionsRecord({})
            higher = {str(n): str(at) for n, at in news.items() if at > record.of(n)}
            put = Put(key, replace(record, positions=record.positions | higher).encode())
            change = Transaction([Unchanged(key, found.mod_revision if found else 0)], [put])
            if not higher or await self._store.commit(change) is not None:
                self._saved |= news

    def _page_key(self, node: int) -> str:
        return f"{self._prefix}page/{node // NODES_PER_PAGE}"

    def _own_key(self, node: int) -> str:
        return f"{self._prefix}node/{node}"
