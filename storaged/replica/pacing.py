"""Sharing a node between its clients and background work.

Without clients, work runs at full speed. Beside them it is done in small pieces, so that no request
waits long, and rests in proportion to the time that they took.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from enum import Enum, auto
from math import inf

import trio

from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.records import RecoveryRecord
from sheepfs.poller import handlers_first
from storaged.replica.pace import Bandwidth, DutyCycle, Moment

PIECE = 512 << 10
BUSY_PIECE = 2 << 20
"""Each piece queues behind the requests of busy clients, so small ones would starve."""
CLIENT_TURNS = 10
"""Time slices for a connection's backlog, beside pieces of work. Each of their tasks takes one in
every round of the loop, so a connection that got only one would fall ever further behind."""
ALL_TURNS = 40
"""What all connections with a backlog share: a round of the loop must not grow tenfold."""
IDLE_S = 0.5
"""Clients count as gone after so long without a request."""
REQUEST_S = 500e-6
"""What a client's request counts for, with network and drive. Measuring would slow each down."""
LOOK_EVERY_S = 0.02
"""While it waits for bandwidth: others may give some back, or the limit may change."""


class Work(Enum):
    """Kinds of background work. None waits for the rests of another."""

    REPAIR = auto()
    """Getting copies or shards that are missing."""
    MOVE = auto()
    """Rebalancing, conversion and packing: no redundancy depends on them."""
    SERVE = auto()
    """Reading for other nodes' repairs and moves, however many ask."""


SHARES = {Work.REPAIR: 0.5, Work.MOVE: 0.2, Work.SERVE: 0.5}
"""Of the time, beside clients. Small pieces cost more, so a third of the rate takes half of it."""


class Pacer:
    """Throttles one node's work. `requests` returns the number of client requests so far."""

    def __init__(self, requests: Callable[[], int]) -> None:
        self._requests = requests
        self._setting: Callable[[], RecoveryRecord] = RecoveryRecord
        self._cycles = {work: DutyCycle(share) for work, share in SHARES.items()}
        self._bandwidth = Bandwidth()
        self._sampled = Moment(-inf, 0.0)
        self._is_busy = False
        self._pieces = 0
        self._backlogged: dict[int, float] = {}
        """Connection -> when it last used up a time slice; the oldest first."""
        self._seen = 0
        self._requested_at = -inf

    @property
    def setting(self) -> RecoveryRecord:
        """What operators have set."""
        return self._setting()

    def follow(self, setting: Callable[[], RecoveryRecord]) -> None:
        """Use what `setting` returns instead of the defaults."""
        self._setting = setting

    @property
    def piece_bytes(self) -> int:
        """How much data to move at once."""
        now = self._now()
        if (passed_s := now.at - self._sampled.at) >= IDLE_S:
            self._is_busy = now.clients_s - self._sampled.clients_s > passed_s / 2
            self._sampled = now
        if not self._has_clients():
            return OBJECT_SIZE
        return BUSY_PIECE if self._is_busy else PIECE

    def client_turns(self, connection: int) -> int:
        """Return how many time slices in a row a connection may take, which has used up one."""
        if not self._pieces:
            return 1
        backlogged, now = self._backlogged, trio.current_time()
        backlogged.pop(connection, None)
        backlogged[connection] = now
        while backlogged[oldest := next(iter(backlogged))] < now - IDLE_S:
            del backlogged[oldest]
        return max(1, min(CLIENT_TURNS, ALL_TURNS // len(backlogged)))

    @asynccontextmanager
    async def piece(self, work: Work) -> AsyncIterator[None]:
        """Wait for the turn of a piece of work, and charge the time that it takes."""
        began = await self._rest(work)
        self._pieces += 1
        try:
            # Pieces end their rests together, and a request would wait for them all.
            with handlers_first() if self.piece_bytes == PIECE else nullcontext():
                yield
        finally:
            self._pieces -= 1
            self._charge(work, began)

    def steps(self, work: Work) -> Callable[[int], Awaitable[None]]:
        """Return a `turn` for a task that does one piece of work from each call to the next."""
        began: Moment | None = None

        async def step(size_bytes: int) -> None:
            nonlocal began
            if began:
                self._charge(work, began)
            await self.turn(size_bytes)
            began = await self._rest(work)

        return step

    async def turn(self, size_bytes: int) -> None:
        """Wait until the operators' limit allows `size_bytes` more."""
        while True:
            wait_s = self._bandwidth.take(trio.current_time(), size_bytes, self.setting.bandwidth)
            if not wait_s:
                return
            await trio.sleep(min(wait_s, LOOK_EVERY_S))

    def give_back(self, size_bytes: int) -> None:
        """Refund bytes that `turn` admitted but that were not moved."""
        self._bandwidth.give_back(size_bytes)

    async def _rest(self, work: Work) -> Moment:
        cycle, until = self._cycles[work], trio.current_time()
        while until < cycle.free_at:  # Pieces that end meanwhile move it.
            until = cycle.free_at
            await trio.sleep_until(until)
        return self._now()

    def _charge(self, work: Work, began: Moment) -> None:
        if self._has_clients():
            self._cycles[work].charge(began, self._now())

    def _now(self) -> Moment:
        return Moment(trio.current_time(), self._requests() * REQUEST_S)

    def _has_clients(self) -> bool:
        now, count = trio.current_time(), self._requests()
        if count != self._seen:
            self._seen, self._requested_at = count, now
        return now < self._requested_at + IDLE_S
