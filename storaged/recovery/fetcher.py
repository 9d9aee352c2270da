"""Fetching one object in the background, in pieces that leave room for clients.

This fills groups that are new to the node. A rejoin uses it only for what batches.py declines.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

import trio

from sheepfs.core.errors import ObjectNotFoundError, RetryableError, UnreachableError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.wire import FLAG_YIELD, Header
from sheepfs.runtime.scheduler import REQUEST_COST
from storaged.recovery.backoff import Backoff
from storaged.recovery.index_trust import trusts_object
from storaged.replica.pacing import PIECE
from storaged.replica.replica import Replica
from storaged.replica.resync_from_peer import Transfer

YIELD_S = 0.05
YIELD_PATIENCE_S = 10.0
"""First retry interval, and timeout, for a piece whose source is busy with clients."""


class Fetcher:
    """Resyncs objects in the background, throttled in favour of clients.

    An object is held only while the fetched data is applied, so clients' changes continue. Blocks
    that changed meanwhile are pulled first, so a copy of mixed versions never counts as in sync.

    Neither node throttles the objects of a group that takes no writes, since clients wait for them.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    async def fetch(self, oid: int) -> bool:
        """Resync an object in pieces, and hold it only at the end.

        If the pieces are of different versions, one more pull gets what changed meanwhile. Returns
        False if the source lacks a change, or the copy here changed, or its group changed.
        Raises SheepError: the source cannot serve it now.
        """
        replica, store = self._replica, self._replica.store
        join = replica.local.joins.of(oid)
        lacked, missed = join.lacked[oid], join.missed.get(oid)
        link = replica.peers.source(*replica.gate.place_of(oid))
        transfer = Transfer(replica.local, replica.requests, replica.rebaser, link, oid)
        async with self._piece(oid, REQUEST_COST):
            if store.get(oid) is None:
                await replica.requests.until_free(oid)
            before = self._version(oid)
            await transfer.begin(partial(trusts_object, replica.local))

        def is_wanted() -> bool:
            is_unchanged = self._version(oid) == before and join.lacked[oid] == lacked
            # A DELETE puts an absent object in sync without changing it here.
            return is_unchanged and oid not in join.in_sync and replica.local.joins.is_current(join)

        try:
            header, is_whole = await self._gather(transfer)
            async with self._piece(oid):
                if not is_whole:
                    header, _ = await transfer.ask()
                async with replica.requests.holding(oid):
                    if is_wanted() and header.version < join.missed.get(oid, 0):
                        # Only the last few changes, which it would never catch up with unheld.
                        header, _ = await transfer.ask()
                    if is_wanted() and header.version >= join.missed.get(oid, 0):
                        await transfer.finish(header)
                        return True
        except ObjectNotFoundError:
            async with replica.requests.holding(oid):
                if join.missed.get(oid) != missed or not replica.local.joins.is_current(join):
                    return False  # A client may have created it again since the reply.
                if missed:
                    return False  # Another member may have it.
                if not replica.local.is_in_sync(oid):
                    await transfer.remove_here()
            raise
        return False

    def _is_stopped(self, oid: int) -> bool:
        gate = self._replica.gate
        return not gate.map.writable(*gate.place_of(oid))

    def _piece(self, oid: int, cost: int = PIECE) -> AbstractAsyncContextManager[None]:
        if self._is_stopped(oid):
            return nullcontext()
        return self._replica.pacer.piece(self._replica.priority.work, cost)

    def _version(self, oid: int) -> int | None:
        entry = self._replica.store.get(oid)
        return entry.version if entry else None

    async def _gather(self, transfer: Transfer) -> tuple[Header, bool]:
        """Ask for all pieces; return the last's header, and whether all are of one version."""
        if self._is_stopped(transfer.oid):
            header, _ = await transfer.ask()
            return header, True
        versions, offset = set(), 0
        while offset < OBJECT_SIZE:
            size = self._replica.pacer.piece_bytes(self._replica.priority.work)
            header = await self._ask_in_turn(transfer, offset, size)
            versions.add((header.version, header.span))
            # A reply that names no later offset has all the rest.
            offset = header.offset if header.offset > offset else OBJECT_SIZE
        return header, len(versions) == 1

    async def _ask_in_turn(self, transfer: Transfer, offset: int, size: int) -> Header:
        """Pull the next `size` bytes that differ, once the throttles of both nodes allow it."""
        pacer = self._replica.pacer
        part = {"offset": offset, "span": OBJECT_SIZE - offset, "prev": size // BLOCK_SIZE}
        give_up, backoff = trio.current_time() + YIELD_PATIENCE_S, Backoff(YIELD_S)
        while True:
            await pacer.turn(size)
            used = 0
            try:
                async with pacer.piece(self._replica.priority.work, size):
                    header, used = await transfer.ask(FLAG_YIELD, **part)
                return header
            except UnreachableError:
                raise
            except RetryableError:
                if trio.current_time() > give_up or transfer.link.lost:
                    raise
            finally:
                pacer.give_back(size - used)
            await trio.sleep(backoff.pause_s)
