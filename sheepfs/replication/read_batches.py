"""Reads of single blocks that begin together share one READS frame for each node.

Always holds:
- Nothing waits for company: a batch leaves after the current round of requests.
- Each read ends exactly once: with its block, or by a call of `retry`.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from itertools import compress
from typing import Any

from sheepfs import poller
from sheepfs.core.backend import ReadDone
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import MAX_READS, READS_ROW, Header, Op
from sheepfs.net.link import Answer as LinkAnswer
from sheepfs.net.link import Link, next_request
from sheepfs.replication.local_segments import Answer

Later = Callable[[Callable[[], Coroutine[Any, Any, None]], Callable[[int], None]], None]
"""Runs a coroutine function in a task; its error goes to the callback as an errno."""
Retry = Callable[[int, int, int, ReadDone, Later, int], None]
"""Reads (oid, offset, length, done, later) the slow way, from the given node first if not 0."""
Route = tuple[Link, int, int, int]
"""What the reads of a frame have in common: link, epoch, token, flags."""

_READS = int(Op.READS)
_pack_row = READS_ROW.pack
_BLOCKS = [slice(i * BLOCK_SIZE, (i + 1) * BLOCK_SIZE) for i in range(MAX_READS)]
_BITS = [1 << i for i in range(MAX_READS)]


class _Frame:
    """One READS request, until each of its rows is served or declined."""

    __slots__ = ("_left", "_request", "rows")
    rows: list[bytes]

    def send(self, route: Route, vdi: int, unreported: int = 0) -> None:
        link, epoch, token, flags = route
        self._left = (1 << len(self.rows)) - 1
        self._request = next_request()
        link.request(
            _READS, self._request, self._answer, b"".join(self.rows),
            flags=flags, epoch=epoch, vdi=vdi, token=token, span=unreported,
        )  # fmt: skip

    def resume(self, request: int, left: int) -> LinkAnswer:
        """Return what takes the replies to a frame that the read lane has sent.

        Args:
            left: the mask of the rows that have no answer yet.
        """
        self._request, self._left = request, left
        return self._answer

    def _answer(self, link: Link, header: Header | None, payload: memoryview | None) -> None:
        served, declined = 0, self._left
        if header is not None and payload is not None and not header.status:
            named = header.version | header.prev
            is_new = named and not named & ~self._left and not header.version & header.prev
            if is_new and len(payload) == header.version.bit_count() * BLOCK_SIZE:
                served, declined = header.version, header.prev
        self._left ^= served | declined
        if self._left:
            link.pending[self._request] = self._answer
        self._deliver(link, header, payload, served, declined)

    def _deliver(
        self, link: Link, header: Header | None, payload: Any, served: int, declined: int
    ) -> None:
        raise NotImplementedError


class Burst(_Frame):
    """Reads that came together, by key, and are answered together."""

    __slots__ = ("_keys", "_reply")

    def __init__(self, rows: dict[int, bytes], answer: Answer) -> None:
        self._keys, self.rows, self._reply = list(rows), list(rows.values()), answer

    def _deliver(
        self, link: Link, header: Header | None, payload: Any, served: int, declined: int
    ) -> None:
        keys = compress(self._keys, map(served.__and__, _BITS))
        data = dict(zip(keys, map(payload.__getitem__, _BLOCKS), strict=False)) if served else {}
        left = list(compress(self._keys, map(declined.__and__, _BITS))) if declined else ()
        self._reply(data, left)


class _Batch(_Frame):
    """Reads that have a callback each."""

    __slots__ = ("_retry", "reads")

    def __init__(self, retry: Retry) -> None:
        self.rows = []
        self.reads: list[tuple[int, int, ReadDone, Later]] = []
        self._retry = retry

    def _deliver(
        self, link: Link, header: Header | None, payload: Any, served: int, declined: int
    ) -> None:
        start = 0
        for oid, offset, done, later in self.reads:
            if served & 1:
                done(0, (payload[start : start + BLOCK_SIZE],))
                start += BLOCK_SIZE
            elif declined & 1:
                self._retry(oid, offset, BLOCK_SIZE, done, later, link.node if header else 0)
            served >>= 1
            declined >>= 1


class ReadBatches:
    """Gathers and sends the single-block reads of one VDI."""

    def __init__(self, vdi: int, retry: Retry) -> None:
        self._vdi = vdi
        self._retry = retry
        self._gathered: dict[Route, _Batch] = {}
        self._is_due = False

    def add(
        self, route: Route, oid: int, pool: int, pg: int, offset: int, done: ReadDone, later: Later
    ) -> None:
        """Read the block at `offset`; its buffer is valid during `done` only."""
        batch = self._gathered.get(route)
        if batch is None:
            batch = self._gathered[route] = _Batch(self._retry)
            if not self._is_due:
                self._is_due = True
                if running := poller.current():
                    running.call_soon(self._send)
                else:
                    later(self._send_from_task, lambda code: None)
        batch.rows.append(_pack_row(oid, pool, pg, offset))
        batch.reads.append((oid, offset, done, later))
        if len(batch.reads) == MAX_READS:
            self._gathered.pop(route).send(route, self._vdi)

    def _send(self) -> None:
        self._is_due = False
        gathered, self._gathered = self._gathered, {}
        for route, batch in gathered.items():
            batch.send(route, self._vdi)

    async def _send_from_task(self) -> None:
        self._send()
