"""Unmarking idle objects, so that a crash does not excuse their damage.

After a crash, a bad block of a marked object may be an interrupted write, and the last copy has to
accept it. In an unmarked object it is damage, and stays an error.

Always holds:
- A mark goes soon after its object is clean and idle. A suspect's stays until it is resolved.
- Marking again costs a sync. A quiet layer pays for at most `BUSY_OBJECTS` in `QUIET_S`, a busy one
  for one per object in `BUSY_S`.
- An idle node ends without marked objects, and then writes nothing (I16).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import layer_of
from storaged.replica.local import Local

EVERY_S = 1.0
QUIET_S = 4.0
BUSY_S = 60.0
BUSY_OBJECTS = 16
"""A layer is busy if more of its objects became dirty within `QUIET_S`."""
REST = 20.0
"""After a trim, pause for this multiple of the time that it took: flushes share the disk."""


class MarkExpiry:
    """Expires one node's marks. `flush` makes the given objects durable in their files."""

    def __init__(self, local: Local, flush: Callable[..., Awaitable[None]]) -> None:
        self._store = local.files
        self._marks = local.files.directory.marks
        self._disk = local.disk
        self._flush = flush
        self._record_bad_headers = local.record_bad_headers
        self._used_at: dict[int, float] = {}

    async def run(self) -> None:
        """Trim the dirty log of idle objects; runs as long as the daemon."""
        took_s = 0.0
        try:
            while True:
                await trio.sleep(min(max(EVERY_S, REST * took_s), BUSY_S))
                now = trio.current_time()
                self._record_bad_headers()  # On this timer, so that an idle node needs no other.
                if (used := self._marks.take_used()) or self._used_at:
                    await self._expire(used, now)
                took_s = trio.current_time() - now
        except SheepError as error:
            self._disk.failed(error)

    async def _expire(self, used: set[int], now: float) -> None:
        # Nobody flushes a repair, or the last writes of a holder that died.
        if abandoned := await trio.to_thread.run_sync(self._trim, used, now):
            await self._flush(*abandoned)

    def _trim(self, used: set[int], now: float) -> list[int]:
        """Unmark what is clean and idle; return what has been dirty for long. Blocks."""
        store = self._store
        self._used_at = used_at = {
            oid: at
            for oid, at in (self._used_at | dict.fromkeys(used, now)).items()
            if store.is_marked(oid) and (oid not in store.suspects or now - at < BUSY_S)
        }
        with self._marks.lock:
            unclean = store.directory.tracker.unclean()
        recent = Counter(layer_of(oid) for oid, at in used_at.items() if now - at < QUIET_S)
        idle = {
            oid
            for oid, at in used_at.items()
            if now - at >= (BUSY_S if recent[layer_of(oid)] > BUSY_OBJECTS else QUIET_S)
            and oid not in store.suspects
        }
        if idle - unclean:
            store.trim_marks(idle - unclean)
        return [oid for oid in idle & unclean if now - used_at[oid] >= BUSY_S]
