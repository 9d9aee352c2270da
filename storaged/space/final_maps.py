"""Reading maps for reclaim: an entry that a map lacks must not come back after a failure.

A holder may have died during its last write to its map. That write may then have reached only some
nodes, or none of their drives, and a failure would undo it. If reclaim had deleted the object that
the write replaced, the map would name a missing object (I3).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import NamedTuple

import trio

from sheepfs.core.errors import RecoveringError
from sheepfs.core.geometry import describe_oid, map_object, pool_of
from sheepfs.core.runs import set_bits
from storaged.recovery.activation import request_to_end_mark
from storaged.replica.joining import JoinedGroup
from storaged.replica.replica import Replica
from storaged.scrub.mapreading import MapReading
from storaged.scrub.members import Group, Members, NotNowError
from storaged.scrub.schedule import CopyState


class _Wait(NamedTuple):
    """A former member's incarnation and `down_since`, and when it first held up a reading."""

    state: tuple[int, float] | None
    since: float


class FinalMaps:
    """Reads maps like `MapReading`, and makes what it has read final. Only for the leader.

    Args:
        end_marks: has the next cluster map end the claims of groups (storaged.recovery.activation).
        peer_wait_s: returns the setting.
    """

    def __init__(
        self,
        replica: Replica,
        end_marks: Callable[[list[JoinedGroup]], Awaitable[None]],
        peer_wait_s: Callable[[], float],
    ) -> None:
        self._gate = replica.gate
        self._reading = MapReading(replica)
        self._members = Members(replica)
        self._end_marks = end_marks
        self._peer_wait_s = peer_wait_s
        self._waits: dict[int, _Wait] = {}

    async def pages(self, layer: int, maps: int, settled: bool) -> AsyncIterator[tuple[int, bytes]]:
        """As `MapReading.pages`. The pages count only if the iteration ends without an error.

        Raises SheepError: a copy cannot be read, or one that was not read may still be used.
        """
        gate = self._gate
        oids = [] if settled else [map_object(layer, number) for number in set_bits(maps)]
        groups = {
            oid: Group(*gate.place_of(oid), gate.group_of(oid))
            for oid in oids
            if pool_of(oid) in gate.map.pools  # Otherwise the reading fails.
        }
        async for page in self._reading.pages(layer, maps, settled):
            yield page
        try:
            for oid, group in groups.items():
                await self._make_final(oid, group)
        except NotNowError as error:
            raise RecoveringError("the nodes of a map have changed") from error

    async def _make_final(self, oid: int, group: Group) -> None:
        for node in group.members.sync:
            await self._members.flush(group, oid, node)
        self._members.check_unchanged(group)
        await self._check_unclaimed(group)
        if group.members.joining:
            # A joining node serves no reads, but its copy counts once it has joined.
            version = await self._oldest_version(oid, group)
            for node in group.members.joining:
                await self._members.expect(group, oid, node, version)
            self._members.check_unchanged(group)

    async def _oldest_version(self, oid: int, group: Group) -> int:
        copies = (await self._members.look(group, oid)).values()
        versions = [copy.version for copy in copies if isinstance(copy, CopyState)]
        if len(versions) < len(copies):
            raise RecoveringError(f"a copy of {describe_oid(oid)} is missing or damaged")
        return min(versions)

    async def _check_unclaimed(self, group: Group) -> None:
        """Raise RecoveringError while a former member could take the group over with its own copy.

        Its claim is ended only after the peer wait, because hosts often lose power seconds apart.
        The `sync` members have just answered, so the group does not need that member now.
        """
        if not (former := self._gate.map.mark(group.pool, group.pg).nodes):
            return
        if min(map(self._waited_s, former)) >= self._peer_wait_s():
            await self._end_marks([request_to_end_mark(self._gate.map, (group.pool, group.pg))])
        raise RecoveringError(f"node {former[0]} may come back with an older copy of a map")

    def _waited_s(self, node: int) -> float:
        """Return for how long a node's claim has held up readings since it last left or started."""
        known, now = self._gate.map.nodes.get(node), trio.current_time()
        state = (known.incarnation, known.down_since) if known else None
        if node not in self._waits or self._waits[node].state != state:
            self._waits[node] = _Wait(state, now)
        return now - self._waits[node].since
