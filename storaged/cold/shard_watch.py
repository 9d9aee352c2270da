"""Noticing shard files that go or come behind a running daemon's back.

Always holds: it looks only when asked, lists only directories that have changed, and takes at most
one part in `REST_FACTOR` of a thread's time (I16).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from pathlib import Path

import trio

from sheepfs.core.errors import DiskError, SheepError
from sheepfs.core.wire import Buffer, Header
from storaged.cold.shards import ShardStore, directory_of
from storaged.cold.usage import SETTLED_S
from storaged.net.server import Client, Handler
from storaged.replica.replica import Replica

PATIENCE_S = 0.3
"""How long a request waits for a look: a disk that hangs must not silence STATUS."""
REST_FACTOR = 20


class ShardWatch:
    """Has the store count its stripes; `on_looked` then takes its surprises."""

    def __init__(self, replica: Replica, store: ShardStore, on_looked: Callable[[], None]) -> None:
        self._replica = replica
        self._store = store
        self._on_looked = on_looked
        self._root = replica.directory.disk.root
        self._times: dict[tuple[int, int], float | None] = {}
        self._began = self._rests_until = -inf
        self._done = trio.Event()

    def look_soon(self) -> None:
        """Begin a look, unless one runs or has just ended."""
        if self._replica.gate.map.cold and (now := trio.current_time()) >= self._rests_until:
            self._began, self._rests_until, self._done = now, inf, trio.Event()
            self._replica.requests.nursery.start_soon(self._look)

    def before(self, tell_status: Handler) -> Handler:
        """Return a handler of STATUS that looks first."""

        async def answer(client: Client, header: Header) -> None:
            with trio.move_on_at(self._began + PATIENCE_S):
                await self._done.wait()
            tell_status(client, header, b"")

        def handle(client: Client, header: Header, payload: Buffer) -> None:
            if payload or not self._replica.gate.map.cold:
                tell_status(client, header, payload)
            else:
                self.look_soon()
                self._replica.requests.answer(client, header, answer)

        return handle

    async def _look(self) -> None:
        disk, pools = self._replica.local.disk, self._replica.gate.map.cold
        groups = [(n, pg) for n, pool in pools.items() for pg in range(len(pool.stripes))]
        try:
            for group, changed in await disk.read(self._changed, groups):
                await disk.read(self._store.recount, *group)
                self._times[group] = changed
        except SheepError as error:
            if isinstance(error, DiskError):
                disk.failed(error)
        self._on_looked()
        self._rests_until = self._began + REST_FACTOR * (trio.current_time() - self._began)
        self._done.set()

    def _changed(self, groups: list[tuple[int, int]]) -> list[tuple[tuple[int, int], float | None]]:
        times = ((group, self._time_of(group)) for group in groups)
        return [(group, at) for group, at in times if at is None or at != self._times.get(group)]

    def _time_of(self, group: tuple[int, int]) -> float | None:
        """Return when a directory changed; None if only a listing can tell."""
        with suppress(OSError):
            if self._root:
                changed = Path(self._root, directory_of(*group)).stat().st_mtime
                return changed if abs(time.time() - changed) > SETTLED_S else None
        return None if self._store.expected(*group) else -inf
