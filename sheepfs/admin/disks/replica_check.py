"""Do all replicas of a VDI agree? Asks every sync member for each object's checksums.

Always holds:
- Nothing is changed; a member that reads a corrupt block repairs it on its own.
- An object of a VDI in use may change between two answers. A difference counts only if it persists
  for `ATTEMPTS` polls; polls that see a new version count only after `IN_USE_S`.
- Replicas that could not be compared never count as equal, even if their errors match.
"""

from __future__ import annotations

import json
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import trio
from xxhash import xxh3_64_hexdigest

from sheepfs.admin.base.session import Session
from sheepfs.admin.cold.shard_check import check_shards
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import (
    MALFORMED,
    CorruptError,
    ObjectNotFoundError,
    ProtocolError,
    RetryableError,
    SheepError,
    UnreachableError,
)
from sheepfs.core.geometry import (
    OBJECT_SIZE,
    data_object,
    describe_oid,
    map_object,
    pool_of,
    pool_of_layer,
)
from sheepfs.core.pools import copies_in
from sheepfs.core.records import VdiRecord
from sheepfs.core.runs import set_bits
from sheepfs.core.stored_map import stored_entries
from sheepfs.core.wire import Op
from sheepfs.net.link import Link
from sheepfs.net.object_lists import list_objects
from sheepfs.runtime.tasks import for_each, gather

ATTEMPTS = 20
PAUSE_S = 0.25
IN_USE_S = 60.0
"""How long to keep polling an object that changes constantly."""
WORKERS = 32
DEEP_WORKERS = 8
"""Each worker holds all copies of one object in memory."""
CALL_TIMEOUT_S = 10.0
WANT_DIGEST = 1
"""Flag of STAT: compute the checksum of the object's checksum table."""


class Answer(NamedTuple):
    """The state of one member's replica.

    Attributes:
        text: human-readable; if `is_good`, equal data gives equal text.
        version: 0 if it has none or reported none.
        is_good: the answer covers all bytes of this version.
    """

    text: str
    version: int = 0
    is_good: bool = False


MISSING = Answer("missing")


@dataclass
class Report:
    """What the check found. `differences`: object -> member -> what it has."""

    objects: int = 0
    replicas: int = 0
    joining_groups: int = 0
    differences: dict[str, dict[int, str]] = field(default_factory=dict)
    unanswered: dict[int, str] = field(default_factory=dict)
    """Nodes that could not be asked, and why."""
    shards: dict[str, list[str]] = field(default_factory=dict)
    """Packs that lack good shards, and which."""
    lacking_copies: int = 0
    """Objects that have fewer copies than the VDI shows."""

    @property
    def agree(self) -> bool:
        """True when every sync member was asked, all answers match, and no copy or shard lacks."""
        return not (self.differences or self.unanswered or self.shards or self.lacking_copies)


class Checker:
    """Compares the replicas of one VDI; `deep` reads every byte instead of trusting tables."""

    def __init__(self, session: Session, record: VdiRecord, deep: bool) -> None:
        self.report = Report()
        self._session = session
        self._record = record
        self._deep = deep
        self._links: dict[int, Link] = {}
        self._map = ClusterMap(0, session.config.cluster)

    async def run(self) -> Report:
        """Check all objects.

        Raises:
            UnreachableError: no node answers.
            SheepError: the VDI's map cannot be read from any member.
        """
        self._map = await self._session.cluster_map()
        async with AsyncExitStack() as stack:
            for node in self._map.nodes.values():
                try:
                    self._links[node.id] = await stack.enter_async_context(
                        self._session.connect(node.address, self._session.config.cluster)
                    )
                except SheepError as error:
                    if any(node.id in g.sync for pool in self._map.pools.values() for g in pool):
                        self.report.unanswered[node.id] = str(error)
            if self._record.pool in self._map.pools:
                await self._check_all()
        return self.report

    async def _check_all(self) -> None:
        if not self._links:
            raise UnreachableError("no storage daemon answers: sheepctl cluster status tells more")
        named = set(await self._named_objects())
        present = await self._present_objects()
        pools = {pool_of(oid) for oid in named}
        self.report.joining_groups = sum(
            bool(group.joining) for pool in pools for group in self._map.pools[pool]
        )
        shown = self._record.copies
        self.report.lacking_copies = sum(copies_in(pool_of(oid)) < shown for oid in named)
        self.report.objects = len(named | present)
        workers = DEEP_WORKERS if self._deep else WORKERS
        await for_each(partial(self._compare, named), sorted(named | present), workers)
        if self._map.cold:
            self.report.shards = await check_shards(self._session, self._record, named, self._deep)

    async def _named_objects(self) -> list[int]:
        """All objects that the VDI's map names: map objects, and data objects of any layer."""
        layer, maps = self._record.map, self._record.maps
        entries = stored_entries(self, layer, maps)
        data = [data_object(owner, index) async for index, owner in entries]
        return [map_object(layer, number) for number in set_bits(maps)] + data

    async def fetch(self, oid: int, offset: int, length: int) -> bytes:
        """See `Objects`."""
        return await self._call_any(oid, Op.READ, offset, length)

    async def extents(self, oid: int) -> bytes:
        """See `Objects`."""
        return await self._call_any(oid, Op.EXTENTS, 0, 0)

    async def _call_any(self, oid: int, op: Op, offset: int, span: int) -> bytes:
        """Return the answer of the first member that gives one."""
        problem: SheepError = ObjectNotFoundError(f"{describe_oid(oid)}: no member can be asked")
        for _ in range(ATTEMPTS):
            for node in self._asked(oid):
                try:
                    return await self._call(self._links[node], oid, op, offset, span)
                except SheepError as error:
                    problem = error
            await self._pause()
        raise problem

    async def _read(self, link: Link, oid: int) -> bytes:
        return await self._call(link, oid, Op.READ, 0, OBJECT_SIZE)

    async def _call(self, link: Link, oid: int, op: Op, offset: int, span: int) -> bytes:
        where = self._map.address(oid)
        _, body = await link.call(
            op, b"", offset=offset, span=span, timeout_s=CALL_TIMEOUT_S, **where
        )
        return body

    async def _present_objects(self) -> set[int]:
        """Objects of the VDI's active layer that any member has, named or not."""
        present: set[int] = set()

        async def ask(node: int) -> None:
            for layer in {self._record.layer, self._record.next, self._record.map} - {0}:
                for pg, group in enumerate(self._map.pools[pool_of_layer(layer)]):
                    if node in group.sync:
                        present.update(await self._list(self._links[node], layer, pg))

        await gather(ask, list(self._links))
        return present

    async def _list(self, link: Link, layer: int, pg: int) -> list[int]:
        try:
            rows = await list_objects(link, pool_of_layer(layer), pg, self._map.epoch, layer=layer)
            return [row.oid for row in rows]
        except RetryableError:
            # The group changed meanwhile. Objects that the map names are still compared.
            return []

    def _asked(self, oid: int) -> list[int]:
        """Return the sync members that can be asked."""
        return [node for node in self._map.group(oid).sync if node in self._links]

    async def _compare(self, named: set[int], oid: int) -> None:
        answers: dict[int, Answer] = {}
        left = ATTEMPTS
        newest = 0
        patience = trio.current_time() + IN_USE_S
        while left:
            # Ask concurrently: the best chance to see a busy object at the same version.
            answers = dict(await gather(partial(self._ask, oid), self._asked(oid)))
            found = set(answers.values())
            if found <= {MISSING} and oid not in named:
                # Deleted while we looked.
                return
            if len(found) == 1 and all(answer.is_good for answer in found):
                self.report.replicas += len(answers)
                return
            seen = max((answer.version for answer in found), default=0)
            if seen == newest or trio.current_time() > patience:
                left -= 1
            newest = max(newest, seen)
            await self._pause()
        self.report.differences[describe_oid(oid)] = {
            node: answer.text for node, answer in sorted(answers.items())
        }

    async def _ask(self, oid: int, node: int) -> Answer:
        link = self._links[node]
        try:
            version, digest = await self._stat(link, oid)
            if not self._deep:
                return Answer(f"version {version:x} checksum {digest}", version, is_good=True)
            data = await self._read(link, oid)
            again, _ = await self._stat(link, oid, flags=0)
            if again != version:
                return Answer(f"version {version:x} became {again:x} while it was read", again)
        except ObjectNotFoundError:
            return MISSING
        except CorruptError:
            return Answer("corrupt")
        except SheepError as error:
            return Answer(str(error))
        digest += " " + xxh3_64_hexdigest(data)
        return Answer(f"version {version:x} checksum {digest}", version, is_good=True)

    async def _stat(self, link: Link, oid: int, flags: int = WANT_DIGEST) -> tuple[int, str]:
        """Return an object's version, and the checksum of its checksum table if that is wanted."""
        where = self._map.address(oid)
        header, body = await link.call(Op.STAT, b"", flags=flags, timeout_s=CALL_TIMEOUT_S, **where)
        try:
            return header.version, str(json.loads(body)["digest"]) if flags else ""
        except MALFORMED as error:
            raise ProtocolError(f"node {link.node} sent a bad STAT reply: {error!r}") from error

    async def _pause(self) -> None:
        await trio.sleep(PAUSE_S)
        self._map = await self._session.cluster_map()
