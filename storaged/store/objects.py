"""The object store of one node: replicas as self-describing files on one disk.

Always holds:
- An object that was flushed, and not marked in the dirty log since, is on stable storage as
  its table says. One that was marked when the store stopped uncleanly is a *suspect*: it
  serves nothing until a patch, `accept_unverified` or a write with `create`.
- Every byte returned was checked against its checksum (I11).
- After one failed write or sync every call raises DiskError (I5).

Threads: the event loop's thread calls everything; the methods that say "Blocks" are meant for
worker threads and may run beside the loop. Nobody writes, punches or deletes an object while
an `unshare` or `accept_unverified` of it runs.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial

from sheepfs.core.errors import (
    SheepError,
)
from sheepfs.core.geometry import BLOCK_SIZE, format_oid, layer_of
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Buffer
from storaged.store import startup
from storaged.store.base_store import BaseStore
from storaged.store.base_store import PutAside as PutAside
from storaged.store.base_store import Usage as Usage
from storaged.store.directory import DataDirectory
from storaged.store.disk import disk_error
from storaged.store.doubts import Doubter
from storaged.store.entry import OK, StoredObject
from storaged.store.lifecycle import Lifecycle
from storaged.store.patch import Patch
from storaged.store.patcher import Patcher
from storaged.store.rebasing import Rebasing
from storaged.store.shared_blocks import SharedBlocks
from storaged.store.sharing import Sharing
from storaged.store.startup import quarantined
from storaged.store.writer import Writer


class ObjectStore(BaseStore):
    """All operations on the objects of one open data directory.

    Operations that a single part implements are bound here, and documented in that part.
    """

    directory: DataDirectory

    def __init__(self, directory: DataDirectory) -> None:
        super().__init__(directory)
        self._disk = directory.disk
        self._files = directory.files
        self._reader = directory.reader
        self._tracker = directory.tracker
        self._marks = directory.marks
        self._sharing = Sharing(directory)
        self._lifecycle = Lifecycle(directory, self._sharing)
        self._writer = Writer(directory, self._sharing, self._lifecycle)
        self._quarantined = directory.quarantined
        self.mark = self._marks.mark
        self.unmarked = self._marks.unmarked
        self.spare_marks = self._marks.spare
        self.read = self._reader.read
        self.sums = self._reader.sums
        self.extents = self._reader.extents
        self.layout = self._reader.layout
        self.write = self._writer.write
        self.overwrite = self._writer.overwrite
        self.punch = self._writer.punch
        self.replacements = self._writer.replacements
        self.delete = self._lifecycle.delete
        self.dependents = self._catalog.dependents
        self.unshare = self._sharing.unshare
        self.compose = self._sharing.compose
        self.open_heirs = self._sharing.open_heirs
        self.inherit = self._writer.inherit
        self.retired = directory.retired
        self.shared = SharedBlocks(directory)
        self.packed = self._reader.packed
        self.rebasing = Rebasing(directory, self._sharing)
        self.begin_objects = self._tracker.begin_objects
        self.begin_flush = self._tracker.begin
        self.begin_commit = self._tracker.begin_commit
        self.begin_deletions = self._tracker.begin_deletions
        self.end_flush = self._tracker.end
        self.log = directory.log
        self.log_changes = self._tracker.unlogged.to_log
        self.grow_log = directory.grow_log
        self.trim_marks = directory.trim_marks
        self.take_written = self._tracker.take_written
        self._bind_repairs(directory)

    def _bind_repairs(self, directory: DataDirectory) -> None:
        patcher = Patcher(directory, self._sharing, self._lifecycle)
        self.digests = patcher.digests
        self.difference = patcher.difference
        self.begin_patch = patcher.begin_patch
        self.end_patch = patcher.end_patch
        self.leave_patch = patcher.leave_patch
        self._accept_unverified = patcher.accept_unverified
        doubter = Doubter(directory)
        self.doubts = doubter.doubts
        self.ballot = doubter.ballot
        self.vouch = doubter.vouch
        self.check = self._reader.check
        self.withheld = self._reader.withheld

    def read_now(self, oid: int, offset: int, length: int) -> Sequence[Buffer] | None:
        return self.read(oid, offset, length, wait=False)

    def is_marked(self, oid: int) -> bool:
        """Return whether an object is marked in the dirty log, so that it may be written to."""
        return oid in self._marks.marked

    def is_open(self, oid: int) -> bool:
        """Return whether an object's table is in memory."""
        entry = self._catalog.get(oid)
        return entry is not None and entry.file is not None

    def is_closed(self, oid: int) -> bool:
        """Return whether an object is here, and its table must be read before it is changed."""
        entry = self._catalog.get(oid)
        return entry is not None and entry.file is None

    def open_cached(self, oids: Sequence[int]) -> list[int]:
        """Open the objects whose tables are cached; return those whose tables are being read.

        The lookup of a file may block. An error shows at the next access.
        """
        cold = []
        for oid in oids:
            entry = self._catalog.get(oid)
            if entry is not None and entry.file is None and not entry.state:
                try:
                    self._files.acquire(entry, wait=False)
                except BlockingIOError:
                    cold.append(oid)
                except SheepError:
                    continue
        return cold

    def open_all(self, oids: Sequence[int]) -> None:
        """Read the tables of objects. Blocks. An error shows at the next access."""
        for entry in map(self._catalog.get, oids):
            if entry is not None and not entry.state:
                with suppress(SheepError):
                    self._files.acquire(entry)

    def can_be_copied(self, oid: int) -> bool:
        """Return whether a copy of a good object can be made without waiting for the disk.

        False if it is not open, or has blocks of its own that must be flushed first.
        """
        entry = self._catalog.get(oid)
        file = None if entry is None else entry.file
        return file is not None and (file.overlay is None or file.overlay.pending == {})

    def write_out(self, oid: int) -> None:
        """Write back an object's dirty pages. Blocks.

        Durability: none. Raises DiskError: the store is out of use (I5).
        """
        entry = self._catalog.get(oid)
        if entry is not None and (file := entry.file) is not None:
            self.health.sync(self._disk.write_out, file.fd)

    def renew_header(self, oid: int) -> None:
        """Make the next flush rewrite header and table of a marked object, if it is open.

        Raises RetryableError: it is not marked (any more).
        """
        entry = self._catalog.get(oid)
        if entry is not None and entry.state == OK and entry.file is not None:
            self._tracker.changing(entry)

    def accept_unverified(
        self, oid: int, lineage: int, better: Patch | None = None, withhold: bool = False
    ) -> None:
        """See `Patcher.accept_unverified`. Blocks."""
        entry = self.get(oid)
        if entry is None:
            raise self._catalog.refusal(oid)
        # If another thread closed its file, the sync would be skipped, and the log revoked.
        with self._sharing.rewriting(entry):
            self._accept_unverified(oid, lineage, better, withhold)

    def quarantine(self, oid: int) -> None:
        """Move an object to quarantine, if it exists; durable after a full flush.

        It goes on naming its bases and packs (quarantined_heirs.py). Blocks to sync unflushed
        data, and if it has heirs.

        Raises ShortageError: it stays where it is; DiskError: the store is out of use.
        """
        self.health.check()
        entry = self._catalog.get(oid)
        if entry is None:
            return
        for each in filter(None, (entry, *map(self._catalog.get, entry.bases))):
            self._lifecycle.sync(each)
        if self.leave_stand_in(oid):
            self.delete(oid)
            return
        is_heir = not all(map(is_pack, entry.bases))
        self._enter_quarantine(entry, partial(self._disk.rename, entry.path), is_heir)
        self._tracker.directory_changed("quarantine")
        self._lifecycle.forget(entry)

    def leave_stand_in(self, oid: int) -> bool:
        """Do the slow part of `quarantine` for a held and flushed object, if it has heirs. Blocks.

        Returns whether it has: then only `delete` is left to do. Raises as `quarantine`.
        """
        entry = self.get(oid)
        if entry is None or not self._sharing.has_heirs(oid):
            return False
        write = partial(self.directory.quarantined_heirs.write_stand_in, entry)
        self._enter_quarantine(entry, write, True)
        return True

    def _enter_quarantine(
        self, entry: StoredObject, put: Callable[[str], None], is_heir: bool
    ) -> None:
        if is_heir:
            self.directory.allow_retired()
        try:
            path = startup.quarantine_path(self._disk, entry)
            self.health.insist(put, path)
        except OSError as error:
            raise self.health.refuse(error, f"quarantine of {format_oid(entry.oid)}") from error
        self._quarantined += 1
        if is_heir:
            self.directory.quarantined_heirs.add(path.removeprefix("quarantine/"))

    def put_aside(self) -> list[PutAside]:
        """Return what is in quarantine. Blocks. Raises DiskError."""
        try:
            names = self._disk.listdir("quarantine")
        except OSError as error:
            raise disk_error(error, "quarantine") from error
        self._quarantined = len(names)
        return [PutAside(name, *parsed) for name in names if (parsed := quarantined(name))]

    def remove_put_aside(self, item: PutAside) -> None:
        """Remove an object from quarantine for good, if it is there. Raises as `quarantine`."""
        self.health.check()
        try:
            bases = self.directory.quarantined_heirs.bases_of(item.name)
        except OSError as error:
            raise self.health.refuse(error, f"removal of {item.name}") from error
        try:
            self.removed.take(f"quarantine/{item.name}")
        except FileNotFoundError:
            return
        except OSError as error:
            raise self.health.refuse(error, f"removal of {item.name}") from error
        self._tracker.directory_changed("quarantine")
        self._quarantined -= 1
        self.directory.quarantined_heirs.remove(item.name)
        self.retired.due.update(bases)

    def inventory(
        self,
        layers: Collection[int] | None,
        after: int = -1,
        count: int = 1 << 30,
        charges: bool = True,
    ) -> Sequence[tuple[int, int, int, int]]:
        """Return (id, version, blocks in its own file, blocks of data) of objects, by id. Blocks.

        Up to `count` objects of these layers (None: all), with ids above `after`. Inherited blocks
        of an unreadable object are not counted. With `charges`, those in a retired base count as
        its oldest heir's.
        """
        found: list[tuple[int, int, int, int]] = []
        for oids in self._catalog.ids(after):
            wanted = (oid for oid in oids if layers is None or layer_of(oid) in layers)
            for info in self._catalog.infos(wanted, count - len(found)):
                own = data = info.allocated // BLOCK_SIZE
                if self._catalog.bases(info.oid):
                    with suppress(SheepError):
                        data = int.from_bytes(self._reader.extents(info.oid)).bit_count()
                        own += len(self.rebasing.charged(info.oid)) if charges else 0
                found.append((info.oid, info.version, own, data))
            if len(found) == count:
                break
        return found

    @property
    def needs_trim(self) -> bool:
        """Whether the dirty log is due for `trim_marks`."""
        return self._marks.needs_trim

    @property
    def stuck_share(self) -> float:
        """The share of the open files that only a sync can close."""
        return self._tracker.held.stuck_share

    def usage(self) -> Usage:
        """Return how full the disk is and how much of it objects use. Raises DiskError."""
        total, free = self.room()
        used = self._catalog.used_bytes + self.retired.used_bytes
        return Usage(total, free, used, len(self._catalog), self._quarantined)
