"""Querying the members of a group for their copies of an object, and having them resync.

Always holds:
- All answers of one comparison come from the membership with which it began.
- A verdict on whether data matches its table is only given for the version that was compared.
"""

from __future__ import annotations

import json
from dataclasses import dataclass

from xxhash import xxh3_128_hexdigest

from sheepfs.core.clustermap import PlacementGroup
from sheepfs.core.errors import (
    MALFORMED,
    CorruptError,
    ObjectNotFoundError,
    ProtocolError,
    RecoveringError,
)
from sheepfs.core.geometry import describe_oid, layer_of
from sheepfs.core.quoting import cause
from sheepfs.core.wire import FLAG_FORWARD, Header, Op
from sheepfs.net.link import Link
from sheepfs.net.object_lists import list_objects
from storaged.replica import comparison
from storaged.replica.replica import Replica
from storaged.scrub.schedule import BAD, MISSING, Copy, CopyState
from storaged.store.format import TABLE_SIZE
from storaged.store.tables import sums_of
from storaged.store.waiting import when_ready

CALL_TIMEOUT_S = 10.0
_WANT_DIGEST = 1
"""Flag of STAT."""


class NotNowError(Exception):
    """The group's membership changed during a comparison."""


@dataclass(frozen=True, slots=True)
class Group:
    """A placement group as it is while it is compared."""

    pool: int
    pg: int
    members: PlacementGroup


class Members:
    """Asks the members of a group, which may include this node."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._gate = replica.gate
        self._peers = replica.peers

    def check_unchanged(self, group: Group) -> None:
        """Raise NotNowError if the group has other members by now."""
        if self._gate.map.pools[group.pool][group.pg] != group.members:
            raise NotNowError("the group has changed")

    def _link(self, group: Group, node: int) -> Link:
        """Return the link to a member, provided the group has not changed."""
        self.check_unchanged(group)
        return self._peers.link(node)

    async def _ask(
        self, group: Group, node: int, op: int, oid: int, **fields: int
    ) -> tuple[Header, bytes]:
        link = self._link(group, node)
        return await self._peers.ask(link, op, oid, b"", timeout_s=CALL_TIMEOUT_S, **fields)

    async def list(self, group: Group, node: int) -> dict[int, tuple[int, int]]:
        """Return object -> (version, lineage) of all that a member has of the group.

        Raises:
            NotNowError: the group has changed.
            SheepError: the node does not answer, or is no longer a member. All methods raise these.
        """
        if node == self._gate.node:
            found = await self._replica.local.list_group(group.pool, group.pg)
            return {o.oid: (o.version, o.lineage) for o in found}
        epoch = self._gate.map.epoch
        rows = await list_objects(self._link(group, node), group.pool, group.pg, epoch)
        return {row.oid: (row.version, row.lineage) for row in rows}

    async def look(self, group: Group, oid: int) -> dict[int, Copy]:
        """Ask every member what it has of an object."""
        copies: dict[int, Copy] = {}
        for node in group.members.sync:
            try:
                if node == self._gate.node:
                    copies[node] = await self._look_here(oid)
                    continue
                header, table = await self._ask(group, node, Op.SUMS, oid)
                if len(table) != TABLE_SIZE:
                    raise ProtocolError(f"node {node} sent a table of {len(table)} bytes")
                digest = xxh3_128_hexdigest(table).encode()
                copies[node] = CopyState(header.version, header.span, digest)
            except ObjectNotFoundError:
                copies[node] = MISSING
            except CorruptError:
                copies[node] = BAD
        return copies

    async def _look_here(self, oid: int) -> Copy:
        return await when_ready(self._state_here, oid)

    def _state_here(self, oid: int) -> Copy:
        store = self._replica.store
        entry = store.get(oid)
        if entry is None:
            return MISSING
        digest = xxh3_128_hexdigest(sums_of(store.table_now(oid))).encode()
        return CopyState(entry.version, entry.lineage, digest)

    async def read(self, group: Group, oid: int, node: int, copy: Copy) -> Copy:
        """Find out whether the data of a copy is what its table says."""
        if not isinstance(copy, CopyState):
            return copy
        if node == self._gate.node:
            version, digest = await self._read_here(oid)
        else:
            header, body = await self._ask(group, node, Op.STAT, oid, flags=_WANT_DIGEST)
            try:
                version, digest = header.version, str(json.loads(body)["digest"])
            except MALFORMED as error:
                raise ProtocolError(f"node {node} sent a bad STAT reply: {cause(error)}") from error
        if version != copy.version:
            raise RecoveringError(f"{describe_oid(oid)} is being changed")
        return copy._replace(is_good=digest.encode() == copy.table)

    async def _read_here(self, oid: int) -> tuple[int, str]:
        """Return the version of this node's copy and the digest of its data, at one moment."""
        async with self._replica.requests.holding(oid):
            digests = await self._replica.local.packs.read(comparison.digests, oid)
            return self._replica.local.version(oid), xxh3_128_hexdigest(digests)

    async def repair(self, group: Group, oid: int, node: int, source: int) -> None:
        """Have a member take the source's copy, durably; a newer one of its own stays.

        Raises CorruptError: the source's copy is damaged, or being repaired.
        """
        if node == self._gate.node:
            await self._replica.trust.repair(oid, source)
        else:
            await self._ask(group, node, Op.REPAIR, oid, flags=FLAG_FORWARD, span=source)
        await self.flush(group, oid, node)

    async def expect(self, group: Group, oid: int, node: int, version: int) -> None:
        """Keep a joining node from joining with an older version than all `sync` members have."""
        if node == self._gate.node:
            await self._replica.trust.expect(oid, version)
        else:
            # The flag is for earlier releases, which ignore the version and copy the object now.
            await self._ask(group, node, Op.REPAIR, oid, flags=FLAG_FORWARD, version=version)
        await self.flush(group, oid, node)

    async def flush(self, group: Group, oid: int, node: int) -> None:
        """Make a member's copy durable."""
        if node == self._gate.node:
            await self._replica.durability.flush()
        else:
            await self._ask(group, node, Op.FLUSH, oid, version=layer_of(oid))
