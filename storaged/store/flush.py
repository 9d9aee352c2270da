"""Flushing: track the objects and directories that are not durable yet, and sync them.

Always holds:
- An object is unclean from before its first change until a sync that began after its last change
  has succeeded. A flush covers every unclean object of its layer, even those that another flush in
  progress covers too (I1).
- An unclean object is marked in the dirty log. A deleted one stays unclean until its directory is
  synced: after a power cut the file may be back, half written. Flushes of a layer skip deletions,
  or each would sync the whole disk while another VM's objects are being deleted.
- A flush of a layer syncs the directories of its own objects only, for the same reason.
- What an overlay inherits is made durable with it, also from objects of other layers.
- An overlay that has new blocks of its own needs two syncs, one before its header names them
  (entry.py): `end` then returns the second job.
- A logged object stays unclean: the log only stands in for its sync. A flush that syncs it ends
  after its entries are durably revoked, in one more job; or a replay would bring back older data.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain

from sheepfs.core.errors import RetryableError
from sheepfs.core.geometry import format_oid, layer_of
from storaged.store.dirtylog import DirtyLog
from storaged.store.disk import Disk, DiskHealth, trusts_syncfs
from storaged.store.entry import OpenFile, StoredObject
from storaged.store.held_files import HeldFiles
from storaged.store.intent_log import IntentLog
from storaged.store.open_files import OpenFiles
from storaged.store.unlogged import Covered, Unlogged

_SYNC_ALL = 16
"""With more files and directories than this, one syncfs is the fastest way to write them back."""
SLICE = 128
"""Objects that a flush handles in one turn of the event loop."""


@dataclass(slots=True, eq=False)
class FlushJob:
    """One flush: made in the loop by `begin`, run in a thread, ended in the loop."""

    disk: Disk
    health: DiskHealth
    objects: Sequence[tuple[StoredObject, int]]
    files: Sequence[OpenFile]
    directories: Collection[str]
    clock: int
    """Directory changes up to this logical time are covered."""
    pending: Sequence[tuple[StoredObject, dict[int, int], list[int]]]
    in_background: bool = False
    needs_syncfs: bool = False
    """Some files were closed without a sync (held_files.py)."""
    let_go: int = 0
    """`HeldFiles.count` when it began."""
    logged: int = 0
    """The log's entries below this number describe changes that the flush covers."""
    gone: Collection[int] = ()
    """Logged objects that it covers besides: deleted or clean ones."""
    layers: Covered = field(default_factory=list)
    appended: int = 0
    """The flush also needs the log's entries below this number to be durable."""
    log: IntentLog | None = None
    """Set for the last job of a flush, which only makes the log's entries durable."""
    following: Iterator[FlushJob] | None = None
    """The further jobs of a large flush."""

    def run(self) -> None:
        """Make all of it durable. Blocks.

        Raises DiskError: a sync failed; the store is out of use for good (I5).
        """
        self.health.check()
        if self.log is not None:
            self.log.commit()
        is_large = len(self.files) + len(self.directories) > _SYNC_ALL and not self.in_background
        if is_large or self.needs_syncfs:
            self.health.sync_all(self.disk.syncfs)
            if self.files and trusts_syncfs(self.disk):
                # XFS's syncfs flushes the disk's cache only if it has a log record to write.
                # Its fdatasync always does, and the cache is flushed as a whole.
                self.health.sync(self.disk.fdatasync, self.files[0].fd)
                return
        for file in self.files:
            self.health.sync(self.disk.fdatasync, file.fd)
        for directory in self.directories:
            self.health.sync(self.disk.fsync_dir, directory)


class FlushTracker:
    """The unclean objects by layer, and the directories with new or removed names."""

    def __init__(
        self,
        disk: Disk,
        health: DiskHealth,
        marks: DirtyLog,
        files: OpenFiles,
        log: IntentLog | None = None,
    ) -> None:
        self._log = log or IntentLog(disk, health)
        self.unlogged = Unlogged(self._log)
        self.held = HeldFiles(files, trusts_syncfs(disk))
        self._disk = disk
        self._health = health
        self._marks = marks
        self._files = files
        self._layers: dict[int, dict[int, StoredObject]] = {}
        self._changes: dict[int, int] = {}
        self._directories: dict[str, int] = {}
        self._emptied: dict[str, int] = {}
        """Directories that objects were deleted from."""
        self._deleted: dict[int, str] = {}
        """Objects that were unclean when they were deleted -> directory."""
        self._written: set[tuple[int, int]] = set()
        self._clock = 0
        files.release = self.release

    def is_unclean(self, entry: StoredObject) -> bool:
        """Return whether an object has changes that no finished flush has covered."""
        return self._layers.get(layer_of(entry.oid), {}).get(entry.oid) is entry

    def release(self, entry: StoredObject) -> bool:
        """Drop the entry's open file, unless that needs a sync first; return whether it did."""
        with self._marks.lock:
            if self.is_unclean(entry) and not entry.synced:
                return False
            entry.file = None
            entry.opened += 1
            return True

    def changing(
        self, entry: StoredObject, *, is_write: bool = False, is_new: bool = False
    ) -> None:
        """Record that an entry is about to change for the first time since its last flush.

        Only from here on does its open file stay open. `is_write`: `unlogged` will be told of it.
        `is_new`: it did not exist until now.

        Raises RetryableError: it is not marked; mark it and try again. Nothing may be changed.
        """
        with self._marks.lock:
            if not self._marks.use(entry.oid):
                raise RetryableError(f"object {format_oid(entry.oid)} is not marked as dirty")
            self._layers.setdefault(layer_of(entry.oid), {})[entry.oid] = entry
            self._clock += 1
            self._changes[entry.oid] = self._clock
            entry.synced = False
            self.held.hold(entry)
            if is_new:
                self.unlogged.made(entry)
            elif not is_write:
                self.unlogged.needs_sync(entry)
        entry.changed = True

    def needs_sync(self, entry: StoredObject) -> None:
        """Record a change, made after `changing`, that the intent log cannot describe."""
        with self._marks.lock:
            if self.is_unclean(entry):
                self.unlogged.needs_sync(entry)

    def revoke(self, entry: StoredObject) -> None:
        """Void the log's entries of an object that was just synced. Blocks. Raises DiskError."""
        self.needs_sync(entry)
        self._log.revoke([entry.oid], self._log.count)
        if self._log.is_revoking:
            self._log.commit()

    def directory_changed(self, path: str) -> None:
        """Record that names were added to a directory, or moved to it. Loop only."""
        with self._marks.lock:
            self._clock += 1
            self._directories[path] = self._clock

    def deleted(self, entry: StoredObject) -> None:
        """Record that an object's file is about to lose its name. Loop only."""
        with self._marks.lock:
            self._clock += 1
            self._emptied[entry.directory] = self._clock
            if self.is_unclean(entry):
                self._remove(entry)
                self._deleted[entry.oid] = entry.directory

    def unclean(self) -> set[int]:
        """Return the ids of all unclean objects. The caller holds the dirty log's lock."""
        return self._deleted.keys() | {oid for objects in self._layers.values() for oid in objects}

    def note_written(self, group: tuple[int, int]) -> None:
        """Have `take_written` return a group."""
        with self._marks.lock:
            self._written.add(group)

    def take_written(self) -> set[tuple[int, int]]:
        """Return the groups in which a changed object has become clean since the last call."""
        with self._marks.lock:
            written, self._written = self._written, set()
            return written

    def let_go(self) -> None:
        """Allow one file to be closed without a sync, if too many are held. Loop only.

        Raises DiskError.
        """
        if not self.held.is_over:
            return
        pinned = self._files.all_pinned()
        with self._marks.lock:
            entry = self.held.next_to_let_go(pinned)
        if entry is not None:
            self._write_header(entry)
            entry.synced = True

    def _write_header(self, entry: StoredObject) -> None:
        """Write a changed header and table. Loop only. Raises DiskError."""
        file = entry.file
        if file is not None and entry.changed:
            try:
                self._files.write_meta(entry, file)
            except OSError as error:
                raise self._health.fail(error, "flush") from error
            self._header_written(entry)

    def begin(self, *layers: int) -> FlushJob | None:
        """Start a flush of these layers' objects (none given: of all); None if all is durable.

        Run the job in a thread, then `end`. A flush covers what another, still running, covers
        too. Raises DiskError.
        """
        self._health.check()
        found: dict[int, StoredObject] = {}
        with self._marks.lock:
            known = layers or self._layers
            for layer in known:
                found |= self._layers.get(layer, {})
            covered = self.unlogged.syncing(known)
        return self._begin(found, covered, is_all=not layers)

    def begin_commit(self, *layers: int) -> FlushJob | None:
        """Like `begin`, but log what can be logged: a new object costs only its own sync."""
        self._health.check()
        found: dict[int, StoredObject] = {}
        with self._marks.lock:
            for layer in layers:
                new = self.unlogged.all_but_new_to_log(layer)
                found |= self._layers.get(layer, {}) if new is None else {e.oid: e for e in new}
            covered = self.unlogged.syncing(layers)
        # Entries that other flushes have queued may be of these layers, too.
        return self._begin(found, covered, appended=self._log.count)

    def begin_objects(self, *oids: int) -> FlushJob | None:
        """Like `begin`, for some objects: the other files of their layers are not synced."""
        self._health.check()
        with self._marks.lock:
            entries = [self._layers.get(layer_of(oid), {}).get(oid) for oid in oids]
        return self._begin({entry.oid: entry for entry in entries if entry is not None}, [])

    def _begin(
        self,
        found: dict[int, StoredObject],
        covered: Covered,
        *,
        appended: int = 0,
        is_all: bool = False,
    ) -> FlushJob | None:
        if len(found) > SLICE:
            return _next(self._in_slices(list(found.values()), covered, appended, is_all))
        job = self._part(found, is_all)
        if not (job.objects or job.directories or job.gone):
            return self._revoking(appended)
        job.layers, job.appended = covered, appended
        return job

    def _part(self, found: dict[int, StoredObject], is_all: bool = False) -> FlushJob:
        """Return the job for these objects; `is_all`: also for all that is no unclean object."""
        with self._marks.lock:
            entries = self._with_bases(found)
            logged = self._log.objects() if is_all else ()
            gone = [oid for oid in logged if oid not in self._layers.get(layer_of(oid), ())]
        directories = {*self._directories, *self._emptied} if is_all else self._above(entries)
        job = self._job(entries, directories)
        job.logged, job.gone = self._log.count, gone
        return job

    def _in_slices(
        self, entries: list[StoredObject], covered: Covered, appended: int, is_all: bool
    ) -> Iterator[FlushJob]:
        """Yield the jobs of a large flush. Empty ones let the loop serve requests (I16).

        Each slice begins and ends like a flush of its own; they only share the sync.
        """
        parts: deque[FlushJob] = deque()
        for start in range(0, len(entries), SLICE):
            some = filter(self.is_unclean, entries[start : start + SLICE])
            parts.append(self._part({entry.oid: entry for entry in some}))
            yield self._sync_of(())
        if is_all:
            parts.append(self._part({}, is_all))
        while parts:
            yield self._sync_of(parts)
            for _ in range(len(parts)):
                if second := self._end(parts.popleft()):
                    parts.append(second)
                yield self._sync_of(())
        self.unlogged.synced(covered)
        self._files.evict_clean()
        if last := self._revoking(appended):
            yield last

    def _sync_of(self, parts: Collection[FlushJob]) -> FlushJob:
        """Return a job that syncs what these would."""
        files = list(chain.from_iterable(part.files for part in parts))
        directories = set(chain.from_iterable(part.directories for part in parts))
        job = FlushJob(self._disk, self._health, (), files, directories, self._clock, ())
        job.needs_syncfs = any(part.needs_syncfs for part in parts)
        return job

    def _revoking(self, appended: int = 0) -> FlushJob | None:
        """Return the job that makes all revocations and `appended` entries durable, if needed."""
        if not self._log.is_revoking and self._log.durable >= appended:
            return None
        return FlushJob(self._disk, self._health, (), (), (), self._clock, (), log=self._log)

    def begin_deletions(self) -> FlushJob | None:
        """Return a background job that makes deletions durable; None if they already are.

        Raises DiskError.
        """
        self._health.check()
        if not self._emptied:
            return None
        return FlushJob(
            self._disk, self._health, (), (), list(self._emptied), self._clock, (), True
        )

    def _above(self, entries: Sequence[StoredObject]) -> set[str]:
        """Return the changed directories on the paths of these objects."""
        if not (self._directories and entries):
            return set()
        own = {entry.directory for entry in entries}
        paths = {"objects", *own, *(path.rpartition("/")[0] for path in own)}
        return paths & self._directories.keys()

    def _with_bases(self, objects: dict[int, StoredObject]) -> list[StoredObject]:
        """Add the unclean objects that these inherit from. The caller holds the lock."""
        found = dict(objects)
        for entry in objects.values():
            for base in entry.bases:
                unclean = self._layers.get(layer_of(base), {}).get(base)
                if unclean is not None:
                    found[base] = unclean
        return list(found.values())

    def _job(
        self, entries: Sequence[StoredObject], directories: Collection[str], is_second: bool = False
    ) -> FlushJob:
        files = []
        pending = []
        for entry in entries:
            file = entry.file
            if file is None:
                continue  # Synced already, or let go; its directory may still need it.
            self._write_header(entry)
            files.append(file)
            overlay = file.overlay
            if overlay is None:
                continue
            if overlay.pending and not is_second:
                pending.append((entry, overlay.pending, list(overlay.pending)))
            elif overlay.pending is None:
                overlay.pending = {}
        with self._marks.lock:
            objects = [(entry, self._changes.get(entry.oid, 0)) for entry in entries]
            any_file = self.held.for_syncfs(entries)
        job = FlushJob(self._disk, self._health, objects, files, directories, self._clock, pending)
        if any_file is not None:
            job.needs_syncfs, job.let_go = True, self.held.count
            files.append(any_file)
        elif "quarantine" in directories:
            # What was moved there may have been let go, and is not tracked any more.
            job.needs_syncfs = trusts_syncfs(self._disk)
        return job

    def _header_written(self, entry: StoredObject) -> None:
        """Count a new header as a change: no job that began before it makes the object clean."""
        with self._marks.lock:
            if entry.oid in self._changes:
                self._clock += 1
                self._changes[entry.oid] = self._clock

    def end(self, job: FlushJob) -> FlushJob | None:
        """Record that a job has succeeded: what did not change meanwhile is clean. Loop only.

        Returns a job that must follow before all is durable. Raises DiskError: the job failed.
        """
        self._health.check()
        if job.following is not None:
            return _next(job.following)
        if job.log is not None:
            return None
        if second := self._end(job):
            return second
        self.unlogged.synced(job.layers)
        self._files.evict_clean()
        return self._revoking(job.appended)

    def _end(self, job: FlushJob) -> FlushJob | None:
        """Record what a job has synced; return the second one, if overlays need it."""
        again = []
        for entry, pending, blocks in job.pending:
            file = entry.file
            if file is not None and file.overlay is not None and file.overlay.pending is pending:
                file.overlay.released.update(pending.get(block, 0) for block in blocks)
            for block in blocks:
                pending.pop(block, None)
            if file is None or file.overlay is None:
                continue
            # A thread that has taken over `pending` may not have synced the header yet.
            if file.overlay.pending is pending or entry in self._files.all_pinned():
                entry.changed = True
                again.append(entry)
        if late := {entry.oid for entry in again}:
            # Until a base's entries are revoked, a replay could change what its heirs inherit.
            again += [e for e, _ in job.objects if e.oid not in late and late.intersection(e.bases)]
        unfinished = set(again)
        synced = [entry.oid for entry, _ in job.objects if entry not in unfinished]
        self._log.revoke([*synced, *job.gone], job.logged)
        # Read the pins first: a thread that pins an object later also records a change.
        pinned = self._files.all_pinned()
        with self._marks.lock:
            for entry, change in job.objects:
                if job.let_go:
                    self.held.synced(entry, job.let_go)
                unchanged = not entry.changed and self._changes.get(entry.oid) == change
                if unchanged and entry not in pinned and entry not in unfinished:
                    file = entry.file
                    if file is None or file.overlay is None or not file.overlay.pending:
                        self._remove(entry)
            for known in (self._directories, self._emptied):
                for directory in job.directories:
                    if known.get(directory, math.inf) <= job.clock:
                        del known[directory]
            if self._deleted:
                emptied = self._emptied
                self._deleted = {oid: at for oid, at in self._deleted.items() if at in emptied}
        if not again:
            return None
        second = self._job(again, self._above(again), is_second=True)
        second.logged, second.layers, second.appended = job.logged, job.layers, job.appended
        return second

    def _remove(self, entry: StoredObject) -> None:
        objects = self._layers.get(layer_of(entry.oid))
        if objects is not None and objects.get(entry.oid) is entry:
            del objects[entry.oid]
            self._changes.pop(entry.oid, None)
            if (file := entry.file) is not None and file.overlay is not None:
                file.overlay.released = set()
            self._written.add((entry.pool, entry.pg))
            self.held.forget(entry)
            self.unlogged.forget(entry, not objects)
            if not objects:
                del self._layers[layer_of(entry.oid)]


def _next(jobs: Iterator[FlushJob]) -> FlushJob | None:
    job = next(jobs, None)
    if job is not None:
        job.following = jobs
    return job
