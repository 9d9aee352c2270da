"""Resync: making one replica equal to another by moving only the blocks that differ.

The node that is behind sends the checksums of what its disk really holds (`digests`), the source
answers with what differs (`difference`), and the node patches its copy (`begin_patch`).

Always holds:
- A table that may be stale is never trusted: `digests` reads the data.
- A patched object is unclean and marked: after a crash half-way it is a suspect again.
- Patched blocks become the object's own; the others may stay inherited.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from sheepfs.core.errors import CorruptError, RetryableError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, format_oid
from sheepfs.core.runs import runs
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import WITHHELD_HOLE, withheld_sum, withholds
from storaged.store.directory import DataDirectory
from storaged.store.disk import (
    Disk,
    DiskHealth,
    closed_on_error,
    read_error,
    write_all,
)
from storaged.store.entry import CORRUPT, OK, SUSPECT, OpenFile, Overlay, Place, StoredObject
from storaged.store.format import (
    EMPTY_TABLE,
    META_SIZE,
    SUMS,
    UNKNOWN_SUM,
    SourcesLostError,
    block_sum,
    own_blocks,
)
from storaged.store.lifecycle import Lifecycle
from storaged.store.patch import Difference, Patch, nothing_but_damage
from storaged.store.retired import opened
from storaged.store.sharing import Sharing

log = logging.getLogger(__name__)
_TRIES = 64
_ALL = SUMS[BLOCKS_PER_OBJECT]


@dataclass(slots=True, eq=False)
class PatchJob:
    """One patch: made in the loop by `begin_patch`, run in a thread, ended in the loop."""

    disk: Disk
    entry: StoredObject
    file: OpenFile
    patch: Patch
    is_new: bool
    error: OSError | None = None
    data_first: DiskHealth | None = None
    """If given, the blocks are synced through it before the header gets the patch's version."""

    def run(self) -> None:
        """Write the blocks that change. Blocks; `end_patch` raises any error but a failed sync."""
        try:
            _write(self.disk, self.file.fd, self.patch)
            if self.data_first is not None:
                self.data_first.sync(self.disk.fdatasync, self.file.fd)
        except OSError as error:
            self.error = error


def _write(disk: Disk, fd: int, patch: Patch) -> None:
    """Write the blocks that change (OSError)."""
    for start, end, data in patch.steps:
        if data is None:
            disk.punch(fd, start * BLOCK_SIZE, (end - start) * BLOCK_SIZE)
        else:
            write_all(disk, fd, data, start * BLOCK_SIZE)


def _growth(entry: StoredObject, overlay: Overlay | None, patch: Patch) -> int:
    """Return an upper bound of the bytes that a patch adds to an object.

    0 for the rollback of a change that another member had no room for: that must work on a full
    disk, too.
    """
    inherited = {i for i, source in enumerate(overlay.sources if overlay else ()) if source}
    sums = _ALL.unpack(patch.table)
    shared = sum(1 for i in inherited - patch.differs if sums[i] != WITHHELD_HOLE)
    by_count = patch.blocks - entry.blocks - shared
    # After a crash the count lacks what was not flushed.
    replaced = (patch.overwritten & patch.differs) - inherited
    by_content = sum(1 for i in patch.differs if sums[i] not in (0, WITHHELD_HOLE)) - len(replaced)
    return max(0, min(by_count, by_content)) * BLOCK_SIZE


class Patcher:
    """Compares and patches objects; the caller blocks writes to them meanwhile."""

    def __init__(self, directory: DataDirectory, sharing: Sharing, lifecycle: Lifecycle) -> None:
        self._disk = directory.disk
        self._health = directory.health
        self._catalog = directory.catalog
        self._files = directory.files
        self._reader = directory.reader
        self._tracker = directory.tracker
        self._marks = directory.marks
        self._space = directory.space
        self._retired = directory.retired
        self._allow_withheld = directory.allow_withheld
        self._sharing = sharing
        self._lifecycle = lifecycle
        self._synced_groups: set[tuple[int, int]] = set()

    def digests(self, oid: int, trusted: Mapping[int, Place] | None = None) -> bytes:
        """Return 8 KiB: the checksum of each block as it is on disk, 0 for zeros. Blocks.

        All are 0 for an absent object. An unreadable block has `UNKNOWN_SUM`.

        Args:
            trusted: a peer's packed blocks; one that is in another pack here counts as unreadable.

        Raises CorruptError, DiskError; PacksNeededError for a suspect, unless `trusted` is given.
        """
        entry = self._catalog.get(oid)
        if entry is None:
            return EMPTY_TABLE
        try:
            fd = self._disk.open(entry.path)
        except FileNotFoundError:
            return EMPTY_TABLE
        except OSError as error:
            raise read_error(error, f"object {format_oid(oid)}") from error
        try:
            overlay = self._files.overlay_of(entry, fd)
            if trusted is None:
                packed = self._reader.packed_sums(entry, overlay)
            else:
                named = overlay.packed(trusted) if overlay else {}
                packed = {i: p.checksum for i, p in trusted.items() if named.get(i) == p.base}
            return bytes(self._reader.disk_table(fd, overlay, packed))
        except SourcesLostError:
            return EMPTY_TABLE
        except OSError as error:
            raise read_error(error, f"read of object {format_oid(oid)}") from error
        finally:
            self._disk.close(fd)

    def difference(
        self,
        oid: int,
        digests: bytes,
        first: int = 0,
        end: int = BLOCKS_PER_OBJECT,
        *,
        salvage: bool = False,
    ) -> Difference:
        """Compare an object with another copy's `digests`, from block `first` to before `end`.

        Blocks. Raises as `Reader.read`; with `salvage`, blocks that are damaged are named instead.
        """
        for _ in range(_TRIES):
            entry = self._catalog.get(oid)
            if entry is not None and entry.state == CORRUPT and salvage:
                return nothing_but_damage(entry.version, entry.lineage, first, end)
            if entry is None or entry.state != OK or self._health.failed is not None:
                raise self._catalog.refusal(oid)
            file = entry.file or self._files.acquire(entry)
            sequence = file.sequence
            version, lineage = entry.version, entry.lineage
            sums = SUMS[end - first]
            mine = sums.unpack_from(file.table, first * 8)
            theirs = sums.unpack_from(digests, first * 8)
            differs = [i for i, a, b in zip(range(first, end), mine, theirs, strict=True) if a != b]
            wanted = [a if a != b else 0 for a, b in zip(mine, theirs, strict=True)]
            self._reader.packed_blocks(file.overlay, differs)  # All at once, if they are needed.
            withheld = self._reader.withheld_blocks(oid, file, differs)
            unsent = {i for i, data in withheld.items() if block_sum(data) == theirs[i - first]}
            pieces: dict[int, list[Buffer]] = {}
            for i, data in withheld.items():
                wanted[i - first] = 0
                if i not in unsent and block_sum(data):
                    pieces[i] = [data]
            unsent |= self._read_into(pieces, entry, first, wanted, salvage)
            if self._reader.settled(entry, file, sequence):
                good = [i for i in differs if i not in unsent] if unsent else differs
                zeros = [i for i in good if not (wanted[i - first] or i in pieces)]
                damaged = {i: mine[i - first] for i in (*unsent, *withheld)}
                blocks = [piece for i in sorted(pieces) for piece in pieces[i]]
                return Difference(version, lineage, good, zeros, damaged, blocks)
        raise RetryableError(f"object {format_oid(oid)} changes too fast to be compared")

    def _read_into(
        self,
        pieces: dict[int, list[Buffer]],
        entry: StoredObject,
        first: int,
        wanted: Sequence[int],
        salvage: bool,
    ) -> set[int]:
        """Add each run of wanted blocks under its first one; return those that are damaged."""
        damaged = set()
        for at, stop, is_data in runs(wanted, bool):
            if not is_data:
                continue
            try:
                pieces[first + at] = self._reader.read_blocks(entry, first + at, stop - at)
            except CorruptError:
                if not salvage:
                    raise
                for i in range(first + at, first + stop):
                    try:
                        pieces[i] = self._reader.read_blocks(entry, i, 1)
                    except CorruptError:
                        damaged.add(i)
        return damaged

    def begin_patch(
        self, oid: int, patch: Patch, *, pool: int, pg: int, floor: int = 0
    ) -> PatchJob:
        """Start to patch a marked object, creating it if absent. Loop only.

        Run the job in a thread, then `end_patch`, or `leave_patch`. `floor`: as `SpaceGuard.check`.

        Raises:
            RetryableError: the object is not marked (any more); nothing changed.
            NoSpaceError: only the reserve is left, and it would take more; nothing changed.
            DiskError: the disk failed; the store is out of use.
        """
        self._health.check()
        entry = self._catalog.get(oid)
        if need := self._need_bytes(entry, patch):
            self._space.check(need, floor)
        # Make it unclean first: an unmarked object is then refused untouched, and the file cannot
        # be evicted by another thread.
        is_new = entry is None
        if entry is None and (entry := self._lifecycle.revive(oid, pool, pg)):
            patch = patch.with_holes()
        if entry is None:
            entry = self._lifecycle.make(oid, pool, pg)
        else:
            with self._lifecycle.deleted_on_error(oid, is_new):
                self._sharing.before_patch(entry, sorted(patch.differs), patch.table)
        self._tracker.changing(entry)
        file = self._reopened(entry)
        self._catalog.judge(entry, SUSPECT)
        file.sequence += 1
        self._files.pin(entry)
        return PatchJob(self._disk, entry, file, patch, is_new)

    def _need_bytes(self, entry: StoredObject | None, patch: Patch) -> int:
        if entry is None:
            return patch.size + META_SIZE
        overlay = None
        if entry.bases and patch.size:
            try:
                with opened(self._disk, entry.path) as fd:
                    overlay = self._files.overlay_of(entry, fd)
            except (OSError, SourcesLostError):
                return patch.size
        return _growth(entry, overlay, patch)

    def end_patch(self, job: PatchJob) -> None:
        """Make what a job has written the object's content. Loop only; durable when flushed.

        Raises:
            NoSpaceError: the file system is full despite the reserve. A new object is removed
                again; an existing one stays a suspect.
            DiskError: the disk failed; the store is out of use.
        """
        entry, file, patch = job.entry, job.file, job.patch
        try:
            if job.error is not None:
                raise job.error
            self._update_ownership(entry, file, _ALL.unpack(patch.table), patch.differs)
            if job.data_first is not None and file.overlay is not None and file.overlay.pending:
                file.overlay.end_pending()
            file.table[:] = patch.table
            entry.version, entry.lineage = patch.version, patch.lineage
            entry.damaged = patch.damaged
            # This also extends a new file to its full length: a read must not end within a block.
            self._files.write_meta(entry, file)
        except OSError as error:
            problem = self._health.refuse(error, f"patch of {format_oid(entry.oid)}")
            if job.is_new and self._health.failed is None:
                self._lifecycle.delete(entry.oid)
            raise problem from error
        finally:
            self.leave_patch(job)
        entry.changed = entry.used = True
        self._catalog.judge(entry, OK)

    def leave_patch(self, job: PatchJob) -> None:
        """Release an object; it stays a suspect if its patch did not complete. Loop only."""
        job.file.sequence += 1
        self._retired.release(job.entry, job.file.overlay.bases if job.file.overlay else ())
        self._tracker.needs_sync(job.entry)
        self._files.unpin(job.entry)

    def _reopened(self, entry: StoredObject) -> OpenFile:
        """Return the open file; a fresh one where the header is damaged or the name is gone."""
        try:
            fd = self._disk.open(entry.path, create=True)
            with closed_on_error(self._disk, fd):
                try:
                    overlay = self._files.overlay_of(entry, fd)
                except SourcesLostError:
                    # `digests` returned only zeros, so the patch has all the data.
                    self._disk.truncate(fd, 0)
                    overlay = None
                # A flush during the patch stores it, and a crash then leaves it to judge the data.
                table = self._files.table_of(entry, fd)
        except OSError as error:
            raise self._health.refuse(error, f"open of {format_oid(entry.oid)}") from error
        # Changes through the former descriptor are in the page cache of the same file; if its
        # name was lost, the file opened now is a new one.
        self._files.drop(entry)
        self._tracker.directory_changed(entry.directory)
        return self._files.adopt(entry, fd, table, overlay)

    def _update_ownership(
        self, entry: StoredObject, file: OpenFile, sums: Sequence[int], changed: Collection[int]
    ) -> None:
        """Update block ownership: changed and zero blocks become the object's own (OSError)."""
        own = BLOCKS_PER_OBJECT - sums.count(0) - sums.count(WITHHELD_HOLE)
        overlay = file.overlay
        if overlay is not None:
            for i, source in enumerate(overlay.sources):
                if source and (i in changed or not sums[i]):
                    if i not in changed:
                        self._disk.punch(file.fd, i * BLOCK_SIZE, BLOCK_SIZE)
                    overlay.own(i, (sums[i],))
            own = own_blocks(sums, overlay.sources)
        self._catalog.grow(entry, own - entry.blocks)
        bases = () if overlay is None else overlay.used()
        if bases or entry.bases:
            self._catalog.set_bases(entry, bases)

    def accept_unverified(
        self, oid: int, lineage: int, better: Patch | None = None, withhold: bool = False
    ) -> None:
        """Accept an object's data on disk as correct, under a new lineage. Blocks.

        The patch `better` is applied first. Withheld blocks stay so; with `withhold`, all become
        so. Durable on return. Raises ObjectNotFoundError, PacksNeededError, DiskError, and
        CorruptError if its sources are unreadable.
        """
        self._health.check()
        entry = self._catalog.get(oid)
        if entry is None:
            raise self._catalog.refusal(oid)
        if withhold:
            self._allow_withheld()
        # An object that turned out to be a suspect at first use is not marked yet.
        with self._marks.lock:
            is_marked = self._marks.use(oid)
        if not is_marked:
            self._marks.mark([oid])
        try:
            fd = self._disk.open(entry.path)
            with closed_on_error(self._disk, fd):
                overlay = self._files.overlay_of(entry, fd)
                packed = self._reader.packed_sums(entry, overlay)
        except OSError as error:
            raise read_error(error, f"object {format_oid(oid)}") from error
        if better is not None:
            with closed_on_error(self._disk, fd):
                self._put(entry, fd, overlay, better)
            entry.version = better.version
            packed = {i: value for i, value in packed.items() if i not in better.differs}
            packed |= dict(better.unrepaired)
        try:
            with closed_on_error(self._disk, fd):
                table = self._reader.disk_table(fd, overlay, packed)
                self._withhold(entry, fd, table, withhold)
        except OSError as error:
            raise read_error(error, f"read of object {format_oid(oid)}") from error
        # Only now: the open file alone knows where unflushed writes lie.
        self._files.drop(entry)
        file = self._files.adopt(entry, fd, table, overlay)
        sums = _ALL.unpack(file.table)
        if overlay is not None and UNKNOWN_SUM in sums:
            log.error("%s: blocks that it inherits are gone", format_oid(oid))
        try:
            self._update_ownership(entry, file, sums, ())
            entry.lineage = lineage
            self._files.write_meta(entry, file)
        except OSError as error:
            raise self._health.refuse(error, f"object {format_oid(oid)}") from error
        try:
            self._files.sync(entry)
            self._sync_names(entry)
        except OSError as error:
            raise self._health.fail(error, f"object {format_oid(oid)}") from error
        self._tracker.revoke(entry)
        self._catalog.judge(entry, OK)

    def _withhold(self, entry: StoredObject, fd: int, table: bytearray, is_all: bool) -> None:
        """In a new table, withhold all blocks, or those that the old one did (OSError)."""
        file = entry.file
        old = _ALL.unpack(file.table) if file else self._files.unchecked_table(fd)
        for i, (was, now) in enumerate(zip(old, _ALL.unpack(table), strict=True)):
            if withholds(was, now) or (was, now) == (WITHHELD_HOLE, UNKNOWN_SUM):
                SUMS[1].pack_into(table, i * 8, was)
            elif is_all and now != UNKNOWN_SUM:
                SUMS[1].pack_into(table, i * 8, withheld_sum(now))

    def _put(self, entry: StoredObject, fd: int, overlay: Overlay | None, patch: Patch) -> None:
        """Write blocks in place and sync them, before the old table is overwritten."""
        try:
            self._health.insist(_write, self._disk, fd, patch)
            self._health.sync(self._disk.fdatasync, fd)
        except OSError as error:
            raise self._health.refuse(error, f"object {format_oid(entry.oid)}") from error
        if overlay is not None:
            sums = _ALL.unpack(patch.table)
            for i in patch.differs:
                overlay.own(i, (sums[i],))

    def _sync_names(self, entry: StoredObject) -> None:
        """Make the name of an object's file durable, and those of the directories above it.

        The directories may be there and not be durable yet: the loop makes them too, and leaves
        them to the next flush. Once synced here they stay (OSError).
        """
        self._disk.fsync_dir(entry.directory)
        if (entry.pool, entry.pg) not in self._synced_groups:
            self._disk.fsync_dir(f"objects/{entry.pool}")
            self._disk.fsync_dir("objects")
            self._synced_groups.add((entry.pool, entry.pg))
