"""Moves: rewriting a VDI into another pool, or into layers of its own (flatten).

A request only records a wish in the VDI's record. `Rewriting.finish` works towards whatever the
record says, so any later holder can go on with it (docs/internals/moves.md).

Always holds:
- An interrupted move leaves a working VDI, and its wish.
- The VDI may be released between any two steps, so each step runs through `Volume.as_holder`.
- The transaction that replaces a wish fails the requests for it. The next holder would otherwise
  serve them again, and so bring that wish back.
- One task at a time copies a VDI's data. It begins anew when the wish changes.
- `VdiRecord.is_moving` is set before the first write goes to another pool, and cleared only when
  the stored map names nothing outside the target.
- Data is copied only while there is room for it (move_room.py). A move that does not fit at its
  start changes nothing.
"""

from __future__ import annotations

import dataclasses
import errno
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import trio

from sheepfs.cluster.holder_requests import (
    OnProgress,
    demand_pending,
    fail_requests,
    ignore_progress,
)
from sheepfs.cluster.layer_transactions import LayerTransactions
from sheepfs.cluster.move_room import (
    Allowance,
    Backlog,
    MoveRoom,
    allowance_for,
    has_fewer_copies,
    home_pool,
    not_moved,
)
from sheepfs.core.errors import (
    FencedError,
    NoSpaceError,
    OutcomeUnknownError,
    RetryableError,
    SheepError,
    TerminalError,
    UnreachableError,
)
from sheepfs.core.geometry import pool_of_layer
from sheepfs.core.names import check_copies, check_size_in
from sheepfs.core.pools import changed_pool, class_of_pool, copies_in, describe_pool
from sheepfs.core.records import RequestRecord, VdiRecord
from sheepfs.metadata.attach import DraftMore
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Draft
from sheepfs.runtime.callbacks import completion
from sheepfs.volume.attached import Attached
from sheepfs.volume.capture import Captured
from sheepfs.volume.copyonwrite import can_copy_in_place
from sheepfs.volume.mapping import move_map, rewrite
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)


class _WishChangedError(RetryableError):
    """The record no longer asks for what an attempt is doing."""


class _Wish(NamedTuple):
    """What one attempt works towards. A rollback replaces `map`, and so ends the attempt too."""

    pool: int
    changes_pool: bool
    flattens: bool
    map: int

    @classmethod
    def of(cls, record: VdiRecord) -> _Wish:
        return cls(record.target_pool, record.changes_pool, record.is_flattening, record.map)

    def check(self, record: VdiRecord) -> VdiRecord:
        """Return the record if it still has this wish. Raises _WishChangedError."""
        if _Wish.of(record) != self:
            raise _WishChangedError(f"the move of disk {record.id} was changed")
        return record


class _Move:
    """What the tasks that wait for one VDI's move share."""

    def __init__(self) -> None:
        self.deciding = trio.Lock()
        self.copying = trio.Lock()
        self.watchers: list[OnProgress] = []
        self.cancellations = 0

    def report(self, done: int, total: int) -> None:
        for watcher in self.watchers:
            watcher(done, total)


class Rewriting:
    """Records and carries out the moves of the VDIs that this process holds.

    Attributes:
        on_unfinished: called with a VDI if a task stops waiting for its unfinished move.
    """

    def __init__(self, catalog: Catalog, transactions: LayerTransactions) -> None:
        self.on_unfinished: Callable[[int], None] | None = None
        self._catalog = catalog
        self._transactions = transactions
        self._moves: WeakValueDictionary[int, _Move] = WeakValueDictionary()

    # -- requests: each records a wish, and waits until it is fulfilled -------------------------

    async def change_pool(
        self,
        volume: Volume,
        on_progress: OnProgress,
        copies: int | None = None,
        device_class: str | None = None,
    ) -> None:
        """Give all data of a VDI other copies or another class. Snapshots stay as they are.

        Raises: as `finish`; TerminalError if somebody asks for something else meanwhile.
        """
        if copies is not None:
            check_copies(copies)

        def wanted() -> int:
            return changed_pool(volume.record.target_pool, copies, device_class)

        async with self._watching(volume, on_progress) as move:
            async with move.deciding:
                await self._want_pool(volume, wanted())
            await self._work(volume, move, lambda: wanted() == volume.record.target_pool)

    async def flatten(self, volume: Volume, on_progress: OnProgress) -> None:
        """Copy all that a clone shares with its origin to its own layers; see `change_pool`."""
        async with self._watching(volume, on_progress) as move:
            async with move.deciding:
                await self._want_flat(volume)
                before = move.cancellations
            await self._work(volume, move, lambda: move.cancellations == before)

    async def cancel(self, volume: Volume, on_progress: OnProgress) -> None:
        """Stop flattening, and move back to the pool that last had all data; see `finish`."""
        async with self._watching(volume, on_progress) as move:
            async with move.deciding:
                if volume.record.changes_pool:
                    await self._want_pool(volume, home_pool(volume.record))
                if volume.record.is_flattening:
                    move.cancellations += 1
                    more = self._failing(volume, lambda request: request.what == "flatten")
                    await self._set(volume, more, is_flattening=False, move_problem="")
            await self._work(volume, move)

    async def finish(self, volume: Volume) -> None:
        """Fulfil the wish that a VDI's record has.

        Raises:
            NoSpaceError: the rest does not fit. The wish stays, as it does after any failure.
            HeldElsewhereError: another mount has the VDI.
            TerminalError: the VDI is doubtful, or the cluster awaits an adoption.
        """
        async with self._watching(volume, ignore_progress) as move:
            await self._work(volume, move)

    @asynccontextmanager
    async def _watching(self, volume: Volume, on_progress: OnProgress) -> AsyncIterator[_Move]:
        await volume.borrow()
        await self._transactions.check_may_rewrite(volume)
        move = self._moves.setdefault(volume.record.id, _Move())
        move.watchers.append(on_progress)
        try:
            with volume.rewriting():
                yield move
        finally:
            move.watchers.remove(on_progress)
            if volume.record.has_move and self.on_unfinished:
                self.on_unfinished(volume.record.id)

    async def _want_pool(self, volume: Volume, pool: int) -> None:
        record = volume.record
        if record.changes_pool and pool == record.target_pool:
            return
        # Giving up a postponed move must work without any room.
        if not (record.changes_pool and pool == record.pool):
            try:
                await self._admit(volume, pool)
            except NoSpaceError as error:
                raise not_moved(volume.name, error) from error
        await self._redirect(volume, pool)

    async def _want_flat(self, volume: Volume) -> None:
        if volume.record.is_flattening:
            return
        wish = _Wish(volume.record.pool, changes_pool=False, flattens=True, map=volume.record.map)
        chosen = await self._layers_to_leave(volume, wish)
        room = await volume.as_holder(lambda held: _room(held, wish.pool, Allowance(), chosen))
        try:
            await room.admit()
        except NoSpaceError as error:
            raise NoSpaceError(
                f"{volume.name} was not flattened: {error}. It keeps working as a clone."
                " Add drives or free space, and try again"
            ) from error
        await self._set(volume, demand_pending, is_flattening=True, move_problem="")

    # -- the work -------------------------------------------------------------------------------

    async def _work(
        self, volume: Volume, move: _Move, is_wanted: Callable[[], bool] = lambda: True
    ) -> None:
        """Make attempts, or wait for those of another task, until the VDI has no move."""
        while True:
            async with move.copying:
                if not is_wanted():
                    raise TerminalError(_overruled(volume))
                if not volume.record.has_move:
                    return
                with suppress(_WishChangedError):
                    await self._attempt(volume, _Wish.of(volume.record), move.report)

    async def _attempt(self, volume: Volume, wish: _Wish, on_progress: OnProgress) -> None:
        """Fulfil a wish, or note in the record why that has failed."""
        try:
            await self._copy_data(volume, wish, on_progress)
            await self._conclude(volume, wish)
        except (RetryableError, OutcomeUnknownError, FencedError):
            raise  # These pass by themselves.
        except SheepError as error:
            wish.check(volume.record)
            # A node refuses a copy itself if its drive has filled up between two checks.
            lacks_room = error.errno == errno.ENOSPC
            if lacks_room and wish.changes_pool:
                await self._turn_back(volume, wish)
            with suppress(SheepError):
                await self._set(volume, move_problem=str(error))
            if not lacks_room:
                raise
            raise NoSpaceError(
                f"the move of {volume.name} has stopped: {error}. The disk is whole, and its new"
                f" writes get {describe_pool(volume.record.pool)}. Add drives or free space, and"
                " the move goes on by itself"
            ) from error

    async def _copy_data(self, volume: Volume, wish: _Wish, on_progress: OnProgress) -> None:
        allowance = Allowance()
        if wish.changes_pool:
            await self._resume_writes(volume, wish)
            allowance = await allowance_for(self._catalog, volume.record, wish.pool)
        chosen = await self._layers_to_leave(volume, wish)

        async def copy(held: Attached) -> None:
            async def before_copy(index: int) -> None:
                wish.check(volume.record)
                await room.before_copy(index)

            await self._transactions.check_may_rewrite(volume)
            if wish.changes_pool:
                await held.crash_resync.wait(held.crash_resync.ended)
            room = await _room(held, wish.pool, allowance, chosen, wish)
            await room.admit()
            if volume.record.move_problem:
                await self._set(volume, move_problem="")
            await rewrite(held, chosen, on_progress, before_copy)

        await volume.as_holder(copy)
        # Flushing now keeps the pause short in which the map moves.
        await volume.as_holder(_flush)

    async def _resume_writes(self, volume: Volume, wish: _Wish) -> None:
        """Send new writes to the target, if the move was postponed or had only half begun."""
        if volume.record.is_moving and _writes_to(volume, wish.pool):
            return
        # The target of a postponed move may have been retired since.
        await self._catalog.layers.want_pool(wish.pool)
        if not await volume.as_holder(partial(_takes_writes, wish.pool)):
            raise UnreachableError(f"the pool of {describe_pool(wish.pool)} takes no writes now")
        await self._admit(volume, wish.pool)
        await self._redirect(volume, wish.pool, wish)

    async def _layers_to_leave(self, volume: Volume, wish: _Wish) -> Callable[[int], bool]:
        """Return a test for the layers whose objects have to be copied."""
        if not wish.flattens:
            return _outside(wish.pool)
        own, is_outside = await self._catalog.layers.of_vdi(volume.record.id), _outside(wish.pool)
        return lambda layer: layer not in own or (wish.changes_pool and is_outside(layer))

    async def _conclude(self, volume: Volume, wish: _Wish) -> None:
        """Move the map, and take the wish out of the record."""
        await self._transactions.check_may_rewrite(volume)
        if wish.changes_pool and pool_of_layer(wish.map) != wish.pool:
            wish = wish._replace(map=await self._move_map(volume, wish))

        def fulfilled(record: VdiRecord) -> VdiRecord:
            return dataclasses.replace(
                wish.check(record), is_moving=False, is_flattening=False, postponed_pool=0,
                move_problem="", parent=0 if wish.flattens else record.parent,
            )  # fmt: skip

        async def reclaim(draft: Draft) -> None:
            draft.put(self._catalog.keys.reclaim_family(volume.record.family))

        async def commit(held: Attached) -> None:
            await held.map.load_all()
            async with held.whole_map():
                if wish.changes_pool:
                    # The wish may have changed and changed back, or `cp` may have shared objects.
                    left = await Backlog.of(held.map.named(), _outside(wish.pool))
                    if left.size_bytes or not _writes_to(volume, wish.pool):
                        raise _WishChangedError(f"{volume.name} has new data in another pool")
                await self._transactions.commit(volume, fulfilled, reclaim)

        await volume.as_holder(commit)

    async def _set(self, volume: Volume, more: DraftMore | None = None, **fields: Any) -> None:
        """Change the record of a VDI that may have been released since the previous step."""

        async def commit(held: Attached) -> None:
            async with held.whole_map():
                await self._transactions.commit(
                    volume, lambda r: dataclasses.replace(r, **fields), more
                )

        await volume.as_holder(commit)

    def _failing(self, volume: Volume, chosen: Callable[[RequestRecord], bool]) -> DraftMore:
        """Return what a new wish adds to its transaction: the chosen requests fail."""

        async def more(draft: Draft) -> None:
            await demand_pending(draft)
            await fail_requests(self._catalog, volume.record.id, chosen, _overruled(volume), draft)

        return more

    async def _admit(self, volume: Volume, pool: int) -> None:
        """Raise NoSpaceError unless a pool has room for all that a VDI has in other pools."""
        check_size_in(pool, volume.size)
        allowance = await allowance_for(self._catalog, volume.record, pool)
        room = await volume.as_holder(lambda held: _room(held, pool, allowance, _outside(pool)))
        await room.admit()

    async def _turn_back(self, volume: Volume, wish: _Wish) -> None:
        """Send new writes to the pool that a stopped move came from, if that has room.

        A VM's new objects would otherwise fill the target's drives after all.
        """
        pool, origin = volume.record.pool, home_pool(volume.record)
        if pool == origin:
            return
        if has_fewer_copies(pool, than=origin):
            return  # Writes would take more room there, and the record would promise too much.
        try:
            if await volume.as_holder(partial(_takes_writes, origin)):
                # With fewer copies on the same drives, every write takes less room than now.
                if not has_fewer_copies(origin, than=pool):
                    await self._admit(volume, origin)
                await self._redirect(volume, origin, wish)
        except SheepError as error:
            log.warning("%s cannot write to its former pool: %s", volume.name, error)

    async def _redirect(self, volume: Volume, pool: int, wish: _Wish | None = None) -> None:
        """Send new writes to a pool. That becomes the target, unless `wish` is to be kept."""
        postponed = wish.pool if wish and wish.pool != pool else 0

        def is_overruled(request: RequestRecord) -> bool:
            asks_for = partial(_asks_for, request, volume.record)
            return asks_for(volume.record.target_pool) and not asks_for(pool)

        def announce(record: VdiRecord) -> VdiRecord:
            if wish:
                wish.check(record)
            return dataclasses.replace(
                record, is_moving=True, copies=copies_in(pool), move_problem="",
                # Until `publish`: if the capture fails, the new layer and its class are dropped.
                postponed_pool=postponed or pool,
            )  # fmt: skip

        async def publish(captured: Captured) -> None:
            await self._transactions.commit(
                volume,
                lambda r: dataclasses.replace(
                    r, layer=captured.layer, next=0, postponed_pool=postponed
                ),
            )

        await self._transactions.capture(
            volume,
            publish,
            copy_map=False,
            copies=pool,
            announce=announce,
            announce_more=None if wish else self._failing(volume, is_overruled),
        )

    async def _move_map(self, volume: Volume, wish: _Wish) -> int:
        """Write the map to map objects of the target, and return their layer."""
        record = wish.check(volume.record)
        async with self._transactions.new_layers() as layers:
            (target,) = await layers.make(record.id, record.family, wish.pool, size=None)

            async def more(draft: Draft) -> None:
                await self._catalog.layers.finish(target, draft)
                draft.put(self._catalog.keys.reclaim_family(record.family))

            async def commit(maps: int) -> VdiRecord:
                # With the size: a next process drops what the journal has of the former map.
                return await self._transactions.commit_map(
                    volume,
                    lambda r: dataclasses.replace(
                        wish.check(r), map=target, maps=maps, size=volume.size
                    ),
                    more,
                )

            await volume.as_holder(lambda held: move_map(held, target, commit))
        return target


def _overruled(volume: Volume) -> str:
    return f"the move of {volume.name} was cancelled, or replaced by another move or a rollback"


def _asks_for(request: RequestRecord, record: VdiRecord, pool: int) -> bool:
    """Return whether a VDI's move to a pool fulfils a request."""
    if request.what == "copies":
        return request.arguments.get("copies") == str(copies_in(pool))
    if request.what == "class":
        return request.arguments.get("class") == class_of_pool(pool)
    return request.what == "cancel move" and pool == home_pool(record)


async def _flush(held: Attached) -> None:
    await completion(held.flush)


def _outside(pool: int) -> Callable[[int], bool]:
    return lambda layer: pool_of_layer(layer) != pool


def _writes_to(volume: Volume, pool: int) -> bool:
    return pool_of_layer(volume.open_layer) == volume.record.pool == pool


async def _room(
    held: Attached,
    pool: int,
    allowance: Allowance,
    chosen: Callable[[int], bool],
    wish: _Wish | None = None,
) -> MoveRoom:
    """Return the check for copying the chosen layers to a pool. Its waits end with `wish`."""

    async def check_held() -> None:
        async with held.whole_map():
            if wish:
                wish.check(held.attachment.record)

    def needs_room(layer: int) -> bool:
        # A copy in place shares all its blocks.
        is_in_place = pool_of_layer(layer) == pool and can_copy_in_place(layer, held.open_layer)
        return chosen(layer) and not is_in_place

    await held.map.load_all()
    backlog = await Backlog.of(held.map.named(), needs_room)
    return MoveRoom(held.replicator.router, pool, backlog, allowance, held.map.get, check_held)


async def _takes_writes(pool: int, held: Attached) -> bool:
    found = held.replicator.router.map
    groups = range(len(found.pools.get(pool, ())))
    return bool(groups) and all(found.writable(pool, pg) for pg in groups)
