"""Confirming the changes that a joining node misses, without a task for each.

Always holds:
- A miss is recorded on the same conditions as by `Resyncer.note_missed`, which takes over after
  any other answer.
- An object is held from the question to the answer, and released exactly once.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import trio

from sheepfs.core.errors import UnreachableError
from sheepfs.core.wire import Buffer, Header, Op
from sheepfs.net.link import Link, next_request
from storaged.net.server import Client
from storaged.replica.joining import Join
from storaged.replica.local import TIMEOUT_S, Local
from storaged.replica.requests import Requests
from storaged.replica.resync_from_peer import Resyncer


class MissedWrites:
    """Asks sync members for the versions that clients write."""

    def __init__(self, local: Local, requests: Requests, resyncer: Resyncer) -> None:
        self._local = local
        self._requests = requests
        self._resyncer = resyncer
        self._asked: dict[int, tuple[float, Link, int]] = {}
        """Object -> deadline, link and number of its STAT; the oldest first."""
        self._is_watched = False

    def confirm(self, client: Client, header: Header, payload: Buffer) -> None:
        """Judge a change again once a sync member has it; refuse it if none has in time."""
        local, requests, oid = self._local, self._requests, header.oid
        pool, pg = local.gate.place_of(oid)
        source = None
        with suppress(UnreachableError):
            source = local.peers.source(pool, pg)
        if source is None or requests.is_held(oid):
            requests.after(client, header, payload, self._resyncer.note_missed, oid, header.version)
            return
        requests.wait(client, header, payload)
        number = next_request()
        self._asked[oid] = trio.current_time() + TIMEOUT_S, source, number
        if not self._is_watched:
            self._is_watched = True
            requests.nursery.start_soon(self._time_out)
        source.request(
            Op.STAT, number, partial(self._answered, header, local.joins.of_group(pool, pg)),
            oid=oid, pool=pool, pg=pg, epoch=local.gate.map.epoch, version=header.version,
        )  # fmt: skip

    def _answered(
        self, change: Header, join: Join, link: Link, reply: Header | None, _: Buffer | None
    ) -> None:
        oid = change.oid
        del self._asked[oid]
        may_miss = self._local.joins.is_current(join) and not join.is_complete
        if may_miss and reply and not reply.status and reply.version >= change.version:
            join.miss(oid, reply.version)
            self._requests.release(oid)
        else:
            self._requests.release_after(oid, self._resyncer.note_missed, oid, change.version)

    async def _time_out(self) -> None:
        """Runs while any answer is due, so none arrives after the nursery has closed."""
        try:
            while self._asked:
                oid, (deadline, link, number) = next(iter(self._asked.items()))
                await trio.sleep_until(deadline)
                if self._asked.get(oid) == (deadline, link, number):
                    link.pending.pop(number, None)
                    del self._asked[oid]
                    error = UnreachableError(f"node {link.node} did not confirm a change in time")
                    self._requests.release_failed(oid, error)
        finally:
            self._is_watched = False
            for _, link, number in self._asked.values():
                link.pending.pop(number, None)
