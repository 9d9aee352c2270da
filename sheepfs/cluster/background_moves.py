"""Finishing, in any mount, the moves that no command waits for (docs/internals/moves.md).

Always holds:
- A mount moves all VDIs that it holds, and at most `PARALLEL` that nobody holds.
- A failed attempt is repeated, with growing pauses, until the move ends or another mount has it.
- Nothing is moved here between a restore of the metadata and its release, nor is a doubtful VDI.
"""

from __future__ import annotations

import logging
import random
from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import asynccontextmanager

import trio

from sheepfs.cluster.cluster import Cluster
from sheepfs.core.errors import RetryableError, SheepError, VdiNotFoundError
from sheepfs.core.names import DELETED
from sheepfs.core.records import VdiRecord
from sheepfs.volume.volume import HEAD_START_S

log = logging.getLogger(__name__)

PARALLEL = 2
RETRY_S = 15.0
"""The longest pause after an outage, or while the last holder may be alive."""
PROBLEM_RETRY_S = 300.0
"""The longest pause after other failures, such as a lack of room. These attempts are costly."""


@asynccontextmanager
async def background_moves(cluster: Cluster) -> AsyncIterator[BackgroundMoves]:
    """While the block runs, take over each move whose requester stops waiting."""
    async with trio.open_nursery() as nursery:
        moves = BackgroundMoves(cluster, nursery)
        cluster.rewriting.on_unfinished = moves.start
        try:
            yield moves
        finally:
            cluster.rewriting.on_unfinished = None
            nursery.cancel_scope.cancel()


class BackgroundMoves:
    """Runs a task in `nursery` for each move that this mount may finish."""

    def __init__(self, cluster: Cluster, nursery: trio.Nursery) -> None:
        self._cluster = cluster
        self._nursery = nursery
        self._tasks: dict[int, trio.CancelScope] = {}
        self._pauses: dict[int, trio.CancelScope] = {}
        self._borrowed: set[int] = set()

    def review(self, vdis: Iterable[tuple[str, VdiRecord, int]], locks: Collection[str]) -> None:
        """Start and stop tasks, given all VDIs and the keys of all locks."""
        cluster = self._cluster
        unheld = []
        for name, record, _ in vdis:
            if not record.has_move:
                continue
            if not self._may_move(name, record):
                if scope := self._tasks.get(record.id):
                    scope.cancel()
            elif record.id in self._tasks:
                if not record.move_problem:  # The failure that its task waits out may be past.
                    self.start(record.id)
            elif cluster.volumes.holds(record.id):
                self.start(record.id)
            elif cluster.keys.lock(record.id) not in locks:
                unheld.append(record.id)
        # By chance, so that the mounts do not all compete for the same ones.
        for vdi in random.sample(unheld, min(len(unheld), PARALLEL)):
            self.start(vdi)

    def start(self, vdi: int) -> None:
        """Go on with a VDI's move soon, even if an earlier attempt has failed."""
        if vdi not in self._tasks:
            self._tasks[vdi] = trio.CancelScope()
            self._nursery.start_soon(self._persist, vdi)
        elif pause := self._pauses.get(vdi):
            pause.deadline = min(pause.deadline, trio.current_time() + HEAD_START_S)

    def _may_move(self, name: str, record: VdiRecord) -> bool:
        return not (record.doubt or name.startswith(DELETED) or self._cluster.router.map.restore)

    async def _persist(self, vdi: int) -> None:
        # Also before the first attempt: a VDI may be free only because its VM migrates.
        pause_s = HEAD_START_S
        with self._tasks[vdi]:
            while True:
                with trio.move_on_after(pause_s * random.uniform(1, 1.5)) as self._pauses[vdi]:
                    await trio.sleep_forever()
                try:
                    if await self._attempt(vdi):
                        break
                    pause_s = min(2 * pause_s, PROBLEM_RETRY_S)
                except VdiNotFoundError:
                    break
                except RetryableError as error:
                    log.debug("the move of disk %d waits: %s", vdi, error)
                    pause_s = min(2 * pause_s, RETRY_S)
                except SheepError as error:
                    log.warning("the move of disk %d will be tried again: %s", vdi, error)
                    pause_s = min(2 * pause_s, PROBLEM_RETRY_S)
        del self._tasks[vdi], self._pauses[vdi]

    async def _attempt(self, vdi: int) -> bool:
        """Finish a move, or leave it to a later `review`; return whether its task can end."""
        cluster = self._cluster
        name, record, _ = await cluster.catalog.vdis.find(vdi)
        if not (record.has_move and self._may_move(name, record)):
            return True
        if not cluster.volumes.holds(vdi):
            if await cluster.attachments.is_held(vdi) or len(self._borrowed) >= PARALLEL:
                # A new task would retry a move that keeps failing with the shortest pause again.
                return not record.move_problem
            self._borrowed.add(vdi)
        try:
            await cluster.resume_move(vdi)
        finally:
            self._borrowed.discard(vdi)
        return True
