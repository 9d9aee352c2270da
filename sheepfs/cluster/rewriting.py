"""Rewriting a VDI: into layers of its own (flatten), or into another pool.

Always holds:
- An interrupted rewrite leaves a working VDI, possibly partly rewritten, and can be retried.
- The VDI may be released between any two steps, so each step runs through `Volume.as_holder`.
- A VDI changes its pool for one request at a time.
- `VdiRecord.is_moving` is set before the first write goes to another class, and cleared only when
  the stored map names nothing outside that class.
- Data is copied only while there is room for it (move_room.py). A move that does not fit at its
  start changes nothing.
"""

from __future__ import annotations

import dataclasses
import errno
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from weakref import WeakValueDictionary

import trio

from sheepfs.callbacks import completion
from sheepfs.cluster.holder_requests import OnProgress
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
from sheepfs.core.errors import NoSpaceError, SheepError, TerminalError
from sheepfs.core.geometry import pool_of_layer
from sheepfs.core.names import check_copies, check_size_in
from sheepfs.core.pools import ANY, class_of_pool, copies_in, describe_pool, make_pool
from sheepfs.core.quoting import command
from sheepfs.core.records import VdiRecord
from sheepfs.metadata.attach import DraftMore
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Draft
from sheepfs.metadata.vdi_records import VdiChange
from sheepfs.volume.attached import Attached
from sheepfs.volume.capture import Captured
from sheepfs.volume.copyonwrite import can_copy_in_place
from sheepfs.volume.mapping import move_map, rewrite
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)


class Rewriting:
    """Operations whose duration is proportional to a VDI's data."""

    def __init__(self, catalog: Catalog, transactions: LayerTransactions) -> None:
        self._catalog = catalog
        self._transactions = transactions
        self._pool_locks: WeakValueDictionary[int, trio.Lock] = WeakValueDictionary()

    async def flatten(self, volume: Volume, on_progress: OnProgress) -> None:
        """Copy everything that a clone shares with its origin into its own layers.

        Raises: HeldElsewhereError, SheepError.
        """
        await volume.borrow()
        await self._transactions.check_may_rewrite(volume)
        own = await self._catalog.layers.of_vdi(volume.record.id)

        async def copy(held: Attached) -> None:
            def needs_room(layer: int) -> bool:
                # A copy in place shares all its blocks.
                return layer not in own and not can_copy_in_place(layer, held.open_layer)

            room = await _room(held, volume.record.pool, Allowance(), needs_room)
            await room.admit()
            await rewrite(held, lambda layer: layer not in own, on_progress, room.before_copy)

        with volume.rewriting():
            try:
                await volume.as_holder(copy)
            except NoSpaceError as error:
                raise NoSpaceError(
                    f"{volume.name} was not flattened: {error}. It keeps working as a clone."
                    " Add drives or free space, and try again"
                ) from error
            await volume.as_holder(_flush)
            await self._commit(volume, lambda r: dataclasses.replace(r, parent=0))

    async def change_copies(self, volume: Volume, copies: int, on_progress: OnProgress) -> None:
        """Change a VDI's number of replicas by rewriting all its data.

        Snapshots stay as they are. If interrupted, the VDI works but may be only partly converted;
        call this again.

        Raises: HeldElsewhereError, SheepError.
        """
        check_copies(copies)
        async with self._pool_lock(volume):
            await volume.borrow()
            await self._transactions.check_may_rewrite(volume)
            pool = make_pool(copies, volume.record.device_class)
            async with self._within_room(volume, pool) as allowance:
                await self._move(volume, pool, allowance, on_progress)

    async def change_class(
        self, volume: Volume, device_class: str, on_progress: OnProgress
    ) -> None:
        """Move a VDI's data to the drives of a class; otherwise like `change_copies`."""
        async with self._pool_lock(volume):
            await volume.borrow()
            await self._transactions.check_may_rewrite(volume)
            pool = make_pool(volume.record.copies, device_class)
            check_size_in(pool, volume.size)
            async with self._within_room(volume, pool) as allowance:
                await self._commit(volume, lambda r: dataclasses.replace(r, is_moving=True))
                await self._move(volume, pool, allowance, on_progress)

    async def _commit(
        self, volume: Volume, change: VdiChange, more: DraftMore | None = None
    ) -> None:
        """Change the record of a VDI that may have been released since the previous step."""

        async def commit(held: Attached) -> None:
            async with held.whole_map():
                await self._transactions.commit(volume, change, more)

        await volume.as_holder(commit)

    def _pool_lock(self, volume: Volume) -> trio.Lock:
        return self._pool_locks.setdefault(volume.record.id, trio.Lock())

    @asynccontextmanager
    async def _within_room(self, volume: Volume, pool: int) -> AsyncIterator[Allowance]:
        """Admit the move that the block makes, and tell what to do if it runs out of room."""
        record = volume.record
        origin = home_pool(record) if record.pool == pool else record.pool
        allowance = await allowance_for(self._catalog, record, pool)
        has_begun = record.pool == pool and origin != pool
        try:
            with volume.rewriting():
                await _admit(volume, pool, allowance)
                has_begun = True
                yield allowance
        except SheepError as error:
            # A node refuses a copy itself if its drive has filled up between two checks.
            if error.errno != errno.ENOSPC:
                raise
            if not has_begun:
                raise not_moved(volume.name, error) from error
            advice = "Add drives or free space, and run the same command again"
            if origin != pool:
                await self._turn_back(volume, origin)
                advice = (
                    f"To go on, add drives or free space, and run"
                    f" `{_command(volume.name, origin, pool)}`. To go back, run"
                    f" `{_command(volume.name, pool, origin)}`"
                )
            raise NoSpaceError(
                f"the move of {volume.name} has stopped: {error}. The disk is whole, and its new"
                f" writes get {describe_pool(volume.record.pool)}. {advice}"
            ) from error

    async def _turn_back(self, volume: Volume, origin: int) -> None:
        """Send new writes to the pool that a stopped move came from, if that has room.

        A write to an object of another pool copies the whole object. So a VM would otherwise
        continue the move by itself, and fill the drives after all.
        """
        record = volume.record
        if record.pool == origin:
            return
        if has_fewer_copies(record.pool, than=origin):
            return  # Writes would take more room there, and the record would promise too much.
        try:
            if await volume.as_holder(partial(_takes_writes, origin)):
                # With fewer copies on the same drives, every write takes less room than now.
                if not has_fewer_copies(origin, than=record.pool):
                    await _admit(volume, origin, await allowance_for(self._catalog, record, origin))
                await self._redirect(volume, origin)
        except SheepError as error:
            log.warning("%s cannot write to its former pool: %s", volume.name, error)

    async def _redirect(self, volume: Volume, pool: int) -> None:
        """Send new writes to a pool."""
        copies = copies_in(pool)

        async def publish(captured: Captured) -> None:
            await self._transactions.commit(
                volume,
                lambda r: dataclasses.replace(r, layer=captured.layer, next=0, copies=copies),
            )

        await self._transactions.capture(volume, publish, copy_map=False, copies=pool)

    async def _move(
        self, volume: Volume, pool: int, allowance: Allowance, on_progress: OnProgress
    ) -> None:
        """Send new writes to a pool, and then copy there what the VDI has in other pools."""

        async def copy(held: Attached) -> None:
            room = await _room(held, pool, allowance, _outside(pool))
            await rewrite(held, _outside(pool), on_progress, room.before_copy)

        def finished(record: VdiRecord) -> VdiRecord:
            if record.pool != pool:
                raise TerminalError(f"{volume.name} was rolled back or moved elsewhere meanwhile")
            return dataclasses.replace(record, is_moving=False)

        async def reclaim(draft: Draft) -> None:
            draft.put(self._catalog.keys.reclaim_family(volume.record.family))

        await self._redirect(volume, pool)
        await volume.as_holder(copy)
        # Flushing first keeps the pause short in which the map moves.
        await volume.as_holder(_flush)
        if pool_of_layer(volume.record.map) != pool:
            await self._move_map(volume, pool)
        if volume.record.is_moving or volume.record.pool != pool:
            await self._commit(volume, finished, reclaim)

    async def _move_map(self, volume: Volume, pool: int) -> None:
        """Write the map to map objects of another pool."""
        record = volume.record
        async with self._transactions.new_layers() as layers:
            (target,) = await layers.make(record.id, record.family, pool, size=None)

            async def more(draft: Draft) -> None:
                await self._catalog.layers.finish(target, draft)
                draft.put(self._catalog.keys.reclaim_family(record.family))

            async def commit(maps: int) -> VdiRecord:
                # With the size: a next process drops what the journal has of the former map.
                return await self._transactions.commit_map(
                    volume,
                    lambda r: dataclasses.replace(r, map=target, maps=maps, size=volume.size),
                    more,
                )

            await volume.as_holder(lambda held: move_map(held, target, commit))


async def _flush(held: Attached) -> None:
    await completion(held.flush)


def _outside(pool: int) -> Callable[[int], bool]:
    return lambda layer: pool_of_layer(layer) != pool


async def _room(
    held: Attached, pool: int, allowance: Allowance, chosen: Callable[[int], bool]
) -> MoveRoom:
    """Return the check for copying the objects of the chosen layers to a pool."""

    async def check_held() -> None:
        async with held.whole_map():
            pass

    await held.map.load_all()
    backlog = await Backlog.of(held.map.named(), chosen)
    return MoveRoom(held.replicator.router, pool, backlog, allowance, held.map.get, check_held)


async def _admit(volume: Volume, pool: int, allowance: Allowance) -> None:
    """Raise NoSpaceError unless a pool has room for all that a VDI has in other pools."""
    room = await volume.as_holder(lambda held: _room(held, pool, allowance, _outside(pool)))
    await room.admit()


async def _takes_writes(pool: int, held: Attached) -> bool:
    found = held.replicator.router.map
    groups = range(len(found.pools.get(pool, ())))
    return bool(groups) and all(found.writable(pool, pg) for pg in groups)


def _command(name: str, source: int, target: int) -> str:
    """Return the command that moves a disk between two pools."""
    if class_of_pool(source) == class_of_pool(target):
        return command("sheepctl vdi copies", name, copies_in(target))
    return command("sheepctl vdi class", name, class_of_pool(target) or ANY)
