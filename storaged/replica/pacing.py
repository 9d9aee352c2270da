"""Background work as parties of the node's scheduler, and that scheduler's link to the store.

While no disk is active, work runs at full speed. Beside disks it is done in small pieces, which
take turns with their requests (docs/internals/scheduling.md).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from enum import Enum, auto
from functools import partial
from math import inf
from typing import NamedTuple

import trio

from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.records import RecoveryRecord
from sheepfs.runtime.scheduler import ACTIVE_S, REQUEST_COST, Lane, Party, Scheduler, Turn
from storaged.net.disk_queues import PlanPreload, Sharing
from storaged.replica.pace import Bandwidth
from storaged.store.fast_path import FastPath
from storaged.store.workers import LONE_ROUND_S, LONE_SLICE_S, Chore

PIECE = 512 << 10
"""How much data is moved at once by work that gives way."""
BUSY_PIECE = 2 << 20
"""The same beside disks that use more than the work does. Each piece queues behind them."""
LONGEST_PIECE_S = 1.0
"""A piece that took longer has waited rather than worked, and earns no longer a rest."""
LOOK_EVERY_S = 0.02
"""While it waits for bandwidth: others may give some back, or the limit may change."""
SHARED_SLICE_S = 0.1
"""For write-back while several parties are active."""
CONTENDED_SLICE_S = 0.004
"""The same beside a busy writer. Slices then follow each other, and every request waits for one."""
SHARED_ROUND_S = 0.005
"""For scattered reads while several parties are active."""
_WRITES_PER_PIECE = 8
"""What a piece counts as for the write throttle. Only its scattered blocks go through the log."""
_BYTES_PER_COMPARISON = 64 << 10
"""Comparing an object disturbs clients about as much as moving so much data: it reads 8 pages."""


def objects_in_piece(size_bytes: int) -> int:
    """Return how many objects a rejoin may compare in a piece of this size."""
    return max(1, size_bytes // _BYTES_PER_COMPARISON)


def batch_cost(objects: int, size_bytes: int) -> int:
    """Return the cost of a piece that compares some objects, and moves up to `size_bytes`."""
    return size_bytes + objects * REQUEST_COST


class Work(Enum):
    """Kinds of background work, besides the store's own `Chore`s."""

    REPAIR = auto()
    """Getting copies or shards that are missing."""
    MOVE = auto()
    """Rebalancing, and packing on a full drive: no redundancy depends on them."""
    SERVE = auto()
    """Reading for other nodes' repairs and moves, however many ask."""
    RECLAIM = auto()
    SCRUB = auto()
    PACK = auto()


class Terms(NamedTuple):
    """How a kind of work shares the node with disks."""

    price: int
    """See `Party`."""
    rest: float
    """While it gives way, it rests so many times as long as each piece took."""
    writes: bool = False
    """Its pieces leave data for the store to write."""


TERMS: dict[Work | Chore, Terms] = {
    Work.REPAIR: Terms(price=2, rest=0, writes=True),
    Work.SERVE: Terms(price=2, rest=0),
    Work.MOVE: Terms(price=8, rest=1, writes=True),
    Work.RECLAIM: Terms(price=4, rest=3),
    Chore.SWEEP: Terms(price=4, rest=3),
    Work.SCRUB: Terms(price=64, rest=4),
    Work.PACK: Terms(price=256, rest=9),
    Chore.DEFRAGMENT: Terms(price=64, rest=9, writes=True),
}


class Pacer(Sharing):
    """Gives one node's background work its turns. It is also the store's `Pacing`."""

    def __init__(self, scheduler: Scheduler, store: FastPath, plan_preload: PlanPreload) -> None:
        super().__init__(scheduler)
        self.now = scheduler.now
        self.write_delay_s = store.write_delay_s
        self.write_misses, self.plan_preload = store.write_misses, plan_preload
        self._store = store
        self._gave_way_at = -inf
        """When a disk that gives way last wrote much at once."""
        self._setting: Callable[[], RecoveryRecord] = RecoveryRecord
        self._bandwidth = Bandwidth()
        self._lanes = {
            work: Lane(scheduler, Party(terms.price, is_background=True))
            for work, terms in TERMS.items()
        }

    @property
    def setting(self) -> RecoveryRecord:
        """What operators have set."""
        return self._setting()

    def follow(self, setting: Callable[[], RecoveryRecord]) -> None:
        """Use what `setting` returns instead of the defaults."""
        self._setting = setting

    def slice_s(self) -> float:
        """Return how long write-back may keep the drive busy at a time."""
        if self.now() < self._gave_way_at + ACTIVE_S:
            return CONTENDED_SLICE_S
        return SHARED_SLICE_S if self._is_shared() else LONE_SLICE_S

    def round_s(self) -> float:
        """Return how long scattered reads may keep the drive busy at a time. Threads call this."""
        return SHARED_ROUND_S if self._is_shared() else LONE_ROUND_S

    def _is_shared(self) -> bool:
        return self.scheduler.disks > 1 or self.scheduler.is_contended

    def end_when_stored(self, turn: Turn) -> None:
        if not turn.lane.party.is_background:
            self._gave_way_at = self.now()
        # A narrow window holds less than what starts an append by its size alone.
        self._store.when_stored(lambda _: turn.end(), hurries=turn.lane.party.gives_way)

    def piece_bytes(self, work: Work) -> int:
        """Return how much data to move at once."""
        if not self.scheduler.disks:
            return OBJECT_SIZE
        return PIECE if self._lanes[work].party.gives_way else BUSY_PIECE

    @asynccontextmanager
    async def piece(self, work: Work, cost: int = PIECE) -> AsyncIterator[None]:
        """Do a piece of work in its turn. `cost`: about how many bytes it moves."""
        turn = await self._lanes[work].turn(cost)
        began = self.now()
        try:
            yield
        finally:
            self._end(work, turn, began)

    def throttle(self, work: Work, writes: int) -> None:
        """Delay the next piece as a disk is delayed after so many small writes."""
        self._lanes[work].rest(self.write_delay_s(writes, 0))

    def take_turn(self, chore: Chore, start: Callable[[Callable[[], None]], None]) -> None:
        """Like `piece`, for a task of the store: `start` gets the function that ends the turn."""
        lane = self._lanes[chore]
        lane.submit(PIECE, lambda turn: start(partial(self._end, chore, turn, self.now())))

    def steps(self, work: Work) -> Callable[[int], Awaitable[None]]:
        """Return a `turn` for a task that does one piece of work from each call to the next."""
        began = self.now()

        async def step(size_bytes: int) -> None:
            nonlocal began
            self._rest(work, began)
            await self.turn(size_bytes)
            # It takes no room in the window, because no call would end the last piece.
            (await self._lanes[work].turn(size_bytes)).end()
            began = self.now()

        return step

    def _end(self, work: Work | Chore, turn: Turn, began: float) -> None:
        self._rest(work, began)
        if TERMS[work].writes:
            turn.lane.rest(self.write_delay_s(_WRITES_PER_PIECE, 0))
            self.end_when_stored(turn)
        else:
            turn.end()

    def _rest(self, work: Work | Chore, began: float) -> None:
        lane = self._lanes[work]
        if lane.party.gives_way:
            lane.rest(TERMS[work].rest * min(self.now() - began, LONGEST_PIECE_S))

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
