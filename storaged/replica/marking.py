"""Marking objects in the dirty log before their first change.

Always holds:
- A request waits until its object's mark is durable. One sync serves all that wait.
- A table that is not in the page cache is read in a thread.
- Only absent objects are marked ahead: any other mark costs a resync after a crash.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from itertools import compress, filterfalse

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.wire import FLAG_COPY, FLAG_CREATE, Buffer, Header
from sheepfs.turns import Turn, in_turns
from storaged.replica.checkpoints import Checkpoints
from storaged.replica.local import Local
from storaged.replica.requests import Requests
from storaged.server import Client

AHEAD = 32
"""Objects in a span. Its absent ones are marked together when one of them is created."""
REGION = 1024
BUSY_SPANS = 3
"""So are the absent objects of a region in which this many spans grow at once."""


class Marking:
    """Marks objects for one node."""

    def __init__(self, local: Local, requests: Requests, checkpoints: Checkpoints) -> None:
        self._gate = local.gate
        self._store = local.files
        self._disk = local.disk
        self._requests = requests
        self._checkpoints = checkpoints
        self._waiting: list[int] = []
        self._growing: set[int] = set()
        """The first ids of spans in which objects are about to be created."""
        self._wanted = trio.Event()

    def mark_first(self, client: Client, header: Header, payload: Buffer) -> None:
        """Carry out a request once its object is marked."""
        oid = header.oid
        self._requests.wait(client, header, payload)
        self._waiting.append(oid)
        if header.flags & (FLAG_CREATE | FLAG_COPY):
            self._growing.add(oid - oid % AHEAD)
        self._wanted.set()

    async def run(self) -> None:
        """Mark what waits; runs as long as the daemon."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._wanted.wait()
                await self._checkpoints.make_room()
                self._wanted = trio.Event()
                await self._mark_waiting(nursery)

    async def _mark_waiting(self, nursery: trio.Nursery) -> None:
        oids, self._waiting = self._waiting, []
        growing, self._growing = self._growing, set()
        near = sorted(self._store.unmarked(_around(growing)).difference(oids))
        absent = list(compress(near, await in_turns(self._may_come, near)))
        try:
            cold = await self._disk.write(self._mark, oids, absent)
        except SheepError as error:
            for oid in oids:
                self._requests.release_failed(oid, error)
            return
        self._store.spare_marks(absent)
        if cold:
            nursery.start_soon(self._load, cold)
        await self._release(filterfalse(set(cold).__contains__, oids))

    def _mark(self, oids: list[int], absent: list[int]) -> list[int]:
        """Mark all of these; return those of `oids` whose tables are still being read. Blocks."""
        self._store.mark(oids + absent)
        return self._store.open_cached(oids)

    def _may_come(self, oid: int) -> bool:
        """Return whether an object belongs here and is absent: marking it creates no suspect."""
        return not self._store.has(oid) and self._gate.node in self._gate.map.group(oid).members

    async def _load(self, oids: list[int]) -> None:
        """Read the tables of marked objects, which their changes need, and carry those out."""
        await self._disk.read(self._store.open_all, oids)
        await self._release(oids)

    async def _release(self, oids: Iterable[int]) -> None:
        turn = Turn()
        for oid in oids:
            self._requests.release(oid)
            if turn.is_over:
                await turn.give_way()


def _around(spans: Collection[int]) -> Iterator[int]:
    """Yield the ids of these spans, and of the regions that have many of them."""
    for first in spans:
        yield from range(first, first + AHEAD)
    for first, count in Counter(span - span % REGION for span in spans).items():
        if count >= BUSY_SPANS:
            yield from range(first, first + REGION)
