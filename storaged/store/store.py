"""The door to a node's objects.

There are two kinds of operation:
- A plain method never waits. If it would need the drive, it raises NotReadyError instead. So a
  caller can check a request and carry it out in one step, with no fence or new map in between.
- An async method waits for the drive.

Only `Store.fast` answers through callbacks, because a task for each client request costs too much.

Always holds:
- Only the event loop uses a store.
- Each object is whole, at the version that it names. A change is durable only after a flush.
- A call that raises NotReadyError or PacksNeededError has changed nothing.
- After one failed write or sync, every read, change and flush raises DiskError (I5).
"""

from __future__ import annotations

import logging
import secrets
from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress

import trio
from xxhash import xxh32_intdigest

from sheepfs.core.errors import CorruptError, NoSpaceError, SheepError, ShortageError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, is_map_object, serial_of
from sheepfs.core.room import Room
from sheepfs.runtime import poller
from storaged.store import rows
from storaged.store.direct_writer import DirectWriter
from storaged.store.directory import Directory
from storaged.store.disk import disk_error
from storaged.store.entry import FIRST_NEWER, Checked, PutAside, StoredObject, Usage
from storaged.store.fast_path import FastPath
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.rows import (
    HIDDEN,
    SHELF,
    Changes,
    Contents,
    Extract,
    Found,
    Holdings,
    PeerCopy,
    Sought,
    Stat,
    Survey,
    Table,
)
from storaged.store.saved_catalog import SavedCatalog
from storaged.store.segments.store import TICK_S, SegmentStore
from storaged.store.segments.tree import LostNodeError
from storaged.store.superblock import LOST_INDEX
from storaged.store.waiting import ask, when_ready
from storaged.store.workers import Pacing, Workers

log = logging.getLogger(__name__)

_EARLY_SHARE = 1 / 2
"""The share of the reserve for writes that a mount has already acknowledged to its program."""
_DISCARD_SHARE = 15 / 16
"""The share of the reserve for discards, which may need new blocks for their edges (I14)."""
_MAP_SHARE = 1.0
"""Maps may use the whole reserve, because the flush after a discard has to write the map."""
_LISTED_AT_ONCE = 1024


class Store:
    """The objects in one data directory. `opening.open_store` makes it.

    An argument called `name` is an object's id, or the `store_name` of a copy in quarantine.

    Attributes:
        groups: which placement groups have objects, and which packs those objects name.
        fast: clients' reads, writes and flushes in batches.
        packed: where a caller lends the blocks that a PacksNeededError has asked for.
        health: whether the drive has failed.
        in_lost_segments: the objects with blocks in segment files that the start found lost.
        quarantinings: how many objects this run has moved to quarantine.
    """

    def __init__(
        self,
        directory: Directory,
        segments: SegmentStore,
        direct: DirectWriter | None,
        pg_count: int,
    ) -> None:
        """Load the catalog. Blocks."""
        self._directory = directory
        self._space = directory.space
        self._segments = segments
        self._direct = direct
        self._opened_at = segments.position
        self._catalog = catalog = ObjectCatalog(pg_count)
        self._saved_catalog = SavedCatalog(segments, pg_count)
        self._saved_catalog.load(catalog)
        segments.watch(catalog.follow, catalog.note_bequest)
        self._space.gap_bytes = segments.gap_bytes
        with suppress(OSError):  # `room` reports it.
            self._space.fit_to_start(segments.pooled_bytes)
        self.groups = catalog.groups
        self.fast = FastPath(directory, segments, catalog)
        self.packed = segments.packed
        self.health = directory.health
        lost = directory.lost_segments
        self.in_lost_segments = array("Q", segments.prepare_repair(lost) if lost else ())
        self.quarantinings = 0
        self._epoch = 0

    # -- the catalog: always in memory --------------------------------------------------------

    def get(self, oid: int) -> StoredObject | None:
        """Return an object's entry as it is now; None if it is not here. Raises DiskError."""
        if self.health.failed is not None:
            self.health.check()
        return self._catalog.get(oid)

    def has(self, oid: int) -> bool:
        """Return whether an object is here. This also works after the drive has failed."""
        return self._catalog.get(oid) is not None

    def packs_of(self, oid: int) -> tuple[int, ...]:
        """Return the packs that an object names, even if it has overwritten their blocks."""
        return self._catalog.packs_of(oid)

    def list(
        self, pool: int, pg: int, *, layer: int = 0, least: int = 0, most: int | None = None
    ) -> Sequence[StoredObject]:
        """Return up to `most` objects of a placement group, in order from the id `least` on.

        With a `layer`, return only objects of that layer. Raises DiskError.
        """
        self.health.check()
        oids = self.groups.members(pool, pg, least, layer)
        return [self._catalog.require(oid) for oid in oids[:most]]

    def ids(self, after: int = -1, layers: Collection[int] | None = None) -> Iterator[array[int]]:
        """Yield the ids above `after` in sorted batches: all of them, or those of some layers.

        The caller may wait between batches. Objects that come or go meanwhile may be listed or not.
        """
        return self._catalog.ids(after, layers)

    def set_damaged(self, oid: int, is_damaged: bool) -> None:
        """Set whether an object's entry shows it as damaged. The store does not save this."""
        self._catalog.set_damaged(oid, is_damaged)

    @property
    def last_layer(self) -> int:
        """The highest layer serial of any object that this run has had; 0: none."""
        return serial_of(self._catalog.last_layer)

    # -- changes: at once, or NotReadyError ---------------------------------------------------

    def write(self, row: rows.Write, *, early: bool = False) -> None:
        """Apply a client's write or discard. `early`: its mount has already acknowledged it.

        Raises StaleObjectError, NoSpaceError; for parts of blocks CorruptError, PacksNeededError.
        """
        if is_map_object(row.name):
            reserve_share = _MAP_SHARE
        elif isinstance(row.data, int):
            reserve_share = _DISCARD_SHARE
        else:
            reserve_share = _EARLY_SHARE if early else 0
            self._find_room(len(row.data))
        self._segments.now.change(row, reserve_share)
        if row.parent:  # The object has been replaced as a whole.
            self._catalog.set_damaged(row.name, False)

    def change(self, row: rows.Row, floor: int = 0) -> None:
        """Apply a change that the node itself makes, such as a resync's patch.

        A negative `floor` lets the change use so many bytes of the reserve.
        Raises ObjectNotFoundError, StaleObjectError, NoSpaceError.
        """
        self._segments.now.change(row, max(0, -floor) / max(1, self._space.reserve_bytes))
        # The result may own blocks that another layer wrote, and `relatives` has to find those.
        if isinstance(row, rows.Move):
            self._segments.kin.note(row.to)
        elif isinstance(row, rows.Write | rows.Patch):
            self._segments.kin.note(row.name)

    def delete(self, oid: int) -> None:
        """Remove an object, if it is here."""
        if entry := self.get(oid):
            self.change(rows.Delete(oid, entry.version))

    def quarantine(self, oid: int, number: int = 0) -> None:
        """Move an object to quarantine, if it is here. `number` is as for `keep_copy`."""
        if entry := self.get(oid):
            name = rows.quarantined(oid, number or 1 + secrets.randbits(60))
            self.change(rows.Move(oid, entry.version, name))
            self.quarantinings += 1

    def keep_copy(self, oid: int, number: int = 0) -> None:
        """Put a copy of an object in quarantine, before a patch replaces its content.

        The copy shares all blocks, and the object stays, so that no crash leaves the node without
        it. `number` is the last part of the copy's name; 0: a random one.
        """
        version = self._catalog.require(oid).version
        name = rows.quarantined(oid, number or 1 + secrets.randbits(60))
        self.change(rows.Write(name, 0, 0, version, version, parent=oid))

    def keep_newer(self, oid: int) -> None:
        """Like `keep_copy`, for an object that is newer than what its group has resumed with.

        The copy's name follows from its version, so a repeated call changes nothing.
        """
        version = self._catalog.require(oid).version
        self.keep_copy(oid, FIRST_NEWER + xxh32_intdigest(str(version).encode()))

    async def flush(self) -> None:
        """Make all earlier changes durable. Cancellation: the flush goes on."""
        await ask(self._segments.commit)

    # -- reads: they raise ObjectNotFoundError for an absent object ---------------------------

    def table_now(self, name: int) -> Table:
        """Return each block's address, checksum and source. Raises NotReadyError."""
        self._check_present(name)
        return self._segments.now.table(name)

    async def table(self, name: int) -> Table:
        """Like `table_now`, but wait for the drive. tables.py interprets the result."""
        return await when_ready(self.table_now, name)

    async def read(self, oid: int, offset: int, length: int) -> bytes:
        """Return verified bytes. Raises CorruptError, PacksNeededError."""
        self._check_present(oid)
        (data,) = await ask(self._segments.read, [(oid, offset, length)])
        if isinstance(data, SheepError):
            if type(data) is CorruptError:  # A lost pack is not the fault of this copy.
                self.set_damaged(oid, True)
            raise data
        return data

    async def contents(self, name: int, choose: Callable[[Table], Iterable[int]]) -> Contents:
        """Return a table with the blocks that `choose` picks from it, whether good or damaged."""
        self._check_present(name)
        return await ask(self._segments.contents, name, choose)

    async def extract(
        self, name: int, choose: Callable[[Table], Sequence[int]], *, cached: bool = False
    ) -> Extract | None:
        """Like `contents`, but verified, and much faster. None: a block is damaged or packed.

        `choose` returns its blocks in ascending order. Long runs bypass the page cache, unless
        `cached` is set.
        """
        self._check_present(name)
        return await ask(self._segments.extract, name, choose, cached)

    async def check(self, oid: int) -> Checked:
        """Verify a whole object on the drive, past all caches, and note whether it is damaged."""
        table = await self.table(oid)
        bad = await ask(self._segments.verify, oid)
        self._check_present(oid)
        self.set_damaged(oid, bool(bad))
        return Checked(tuple(bad), (BLOCKS_PER_OBJECT - table.addresses.count(0)) * BLOCK_SIZE)

    # -- many objects at a time, for a rejoin -------------------------------------------------

    async def survey(self, oids: Sequence[int]) -> Sequence[Survey | None]:
        """Describe objects by the index alone, absent ones too. None: the index shows damage."""
        return await ask(self._segments.survey, oids)

    async def changes(
        self, copies: Sequence[PeerCopy], most_blocks: int
    ) -> Sequence[Changes | None]:
        """Return what a peer's first copies lack, with up to `most_blocks` blocks of data in all.

        If the very first copy lacks more, it gets a part. A copy gets None if the object is absent,
        if the copy names further packs, or if it lacks a damaged, packed or inherited block.
        """
        return await ask(self._segments.changes, copies, most_blocks)

    # -- the quarantine -----------------------------------------------------------------------

    async def quarantined(self) -> Sequence[PutAside]:
        """List the copies in quarantine."""
        found: list[PutAside] = []
        await self._visit_quarantine(lambda stat: found.append(PutAside.of(stat)))
        return found

    async def names_in_quarantine(self, oid: int) -> Sequence[int]:
        """Return the names of one object's copies in quarantine."""
        family = await ask(self._segments.family, oid) if self._catalog.quarantined else []
        return [name for name in family if name >= SHELF and name % SHELF == oid]

    async def version_in_quarantine(self, oid: int, number: int) -> int | None:
        """Return the version of the copy with this number; None if there is none."""
        name = rows.quarantined(oid, number)
        found = await ask(self._segments.list, range(name, name + 1), 1)
        return found[0].version if found else None

    async def quarantined_packs(self, is_wanted: Callable[[int], bool]) -> set[int]:
        """Return the packs that copies in quarantine name, for the object ids that are wanted."""
        packs: set[int] = set()
        await self._visit_quarantine(
            lambda stat: packs.update(stat.packs if is_wanted(stat.name % SHELF) else ())
        )
        return packs

    # -- shared blocks (docs/internals/shared-blocks.md) --------------------------------------

    async def holdings(self, oids: Sequence[int]) -> dict[int, Holdings]:
        """Return which blocks each object owns and inherits. Absent objects are left out."""
        return await ask(self._segments.kin.holdings, oids)

    async def relatives(self, oid: int, sought: Sought) -> Found:
        """Return who already stores some blocks of an object, which itself need not be here."""
        return await ask(self._segments.kin.find, oid, sought)

    async def sharers(
        self, oid: int, origins: set[int], addresses: Mapping[int, int]
    ) -> Sequence[int]:
        """Return the relatives that use any of these addresses, whose blocks `origins` wrote."""
        return await ask(self._segments.kin.sharers, oid, origins, addresses)

    def keep_addresses(self) -> AbstractContextManager[None]:
        """Pause defragmentation, so that the addresses that the caller finds stay valid."""
        return self._segments.keep_addresses()

    # -- space --------------------------------------------------------------------------------

    def room(self) -> Room:
        """Return how full the drive is. Raises DiskError."""
        try:
            total, free = self._space.look()
        except OSError as error:
            raise disk_error(error, "usage") from error
        return Room(total, free + self._segments.pooled_bytes)

    def usage(self) -> Usage:
        """Return `room`, and what the objects use. Raises DiskError."""
        catalog = self._catalog
        return Usage(*self.room(), catalog.blocks * BLOCK_SIZE, len(catalog), catalog.quarantined)

    def check_room(self, need_bytes: int, floor: int) -> None:
        """Raise NoSpaceError unless `need_bytes` more leave `floor` bytes above the reserve."""
        self._space.check(need_bytes, floor - self._segments.pooled_bytes)

    @property
    def has_unallocated(self) -> bool:
        """Whether blocks of lost segments still wait for room on the drive."""
        return self._segments.has_unallocated

    def compact_if_short(self) -> None:
        """Start to give gaps between blocks back to the file system, if that is short of room."""
        self._segments.compact_if_short()

    # -- life cycle ---------------------------------------------------------------------------

    @property
    def log_position(self) -> int:
        """The durable log position, for the cluster to record.

        It is 0 while a directory that is behind is unchanged. So an operator who has started a node
        on the wrong directory can still put the right one in its place.
        """
        position = self._segments.position
        return 0 if self._directory.is_behind and position == self._opened_at else position

    def begin_epoch(self, epoch: int) -> None:
        """Say to which epoch of the cluster map the next changes belong."""
        self._date_changes()
        self._epoch = epoch

    def _date_changes(self) -> None:
        if self._catalog.has_changed:
            self._catalog.has_changed = False
            self._directory.written = max(self._directory.written, self._epoch)

    def serve(self, workers: Workers, pacing: Pacing) -> None:
        """Leave all I/O to a daemon's threads. Until this call, the store blocks its caller."""
        self._segments.serve(workers)
        self._segments.pace(pacing)

    async def run(self, on_failure: Callable[[SheepError], None]) -> None:
        """Do the background work until cancelled. `on_failure` is told if the drive fails."""
        async with trio.open_nursery() as nursery:
            if self._direct:
                nursery.start_soon(
                    poller.while_readable, self._direct.fileno(), self._segments.hear
                )
            while not self.health.failed:
                await poller.sleep_until(trio.current_time() + TICK_S)
                changed = self._catalog.next_change()
                with suppress(SheepError):
                    self.room()  # Mounts learn from it whether they may acknowledge early.
                    if self._saved_catalog.take_turn():
                        nursery.start_soon(self._saved_catalog.renew)
                if not (self._segments.tick() or self.health.failed):
                    await changed.wait()  # An idle node neither wakes up nor writes (I16).
            on_failure(self.health.failed)

    def close(self, clean: bool = True) -> None:
        """Close the store and its directory. Blocks.

        A `clean` close flushes everything; any other leaves the files as a killed process would.
        Raises DiskError if that flush fails. The store is closed all the same.
        """
        try:
            if clean:
                self._segments.stop()
                self._date_changes()
                self._directory.end_run()
        except ShortageError as error:
            log.warning(
                "%s; all is flushed, but the next start will recover as after a crash", error
            )
        finally:
            if self._direct:
                self._direct.close()
            self._segments.close()
            close_directory(self._directory)

    # -- parts --------------------------------------------------------------------------------

    def _check_present(self, name: int) -> None:
        """Raise DiskError or ObjectNotFoundError, as far as that needs no read of the index."""
        self.health.check()
        if name < SHELF:
            self._catalog.require(name)

    def _find_room(self, size_bytes: int) -> None:
        space = self._space
        if space.copies_on_write:
            # After a snapshot of the file system, even the log and the pools need new room.
            space.check(size_bytes, space.urgent_floor)
        if self._segments.pooled_bytes < size_bytes + 2 * BLOCK_SIZE:
            with suppress(NoSpaceError):  # An overwrite needs no room.
                space.check(size_bytes)  # This frees files that are kept only while there is room.

    async def _visit_quarantine(self, visit: Callable[[Stat], None]) -> None:
        start = SHELF
        while stats := await ask(self._segments.list, range(start, HIDDEN), _LISTED_AT_ONCE):
            start = stats[-1].name + 1
            for stat in stats:
                visit(stat)


def close_directory(directory: Directory) -> None:
    """Close a store's directory. If a page of the index was lost, have the next start look for it.

    A start usually reads little of the index, so it would succeed, and the node would fail again.
    """
    if directory.health.cause is LostNodeError:
        with suppress(OSError):
            directory.note_loss(LOST_INDEX)
    directory.close()
