"""Converting an old data directory to a segment store, in place (docs/internals/conversion.md).

The conversion is a generator that blocks between its steps. Its caller reports the progress, and
may close it after any step. The next conversion goes on from there, as it does after a crash.

Always holds:
- Nothing changes until the check for room has passed (I14).
- The superblock has `is_converting` from before the first file changes until nothing old is left.
- A file overrules its object's record, and is unlinked only when that record is durable. So the
  files that are left are the work that is left.
- A staged record overrules its file's data, and stays until all files of its family are gone.
- The superblock records a loss before the file that shows it is unlinked.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, NamedTuple

from sheepfs.core.errors import NoSpaceError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, describe_oid, layer_of
from storaged.legacy import names, room
from storaged.legacy.blocking_store import BlockingStore
from storaged.legacy.hidden_records import NOTED, NOTES, STAGED, Note, former_file, is_placeholder
from storaged.legacy.inventory import OldFile, families
from storaged.legacy.mending import Copy, mend
from storaged.legacy.old_directory import Meta, OldDirectory
from storaged.legacy.staging import ALL_BLOCKS, HOLE, Blocks, locate, staged_blocks, staged_record
from storaged.store import ballast, superblock
from storaged.store.disk import Disk, DiskHealth, disk_error, opened
from storaged.store.entry import sibling
from storaged.store.format import MAX_BASES
from storaged.store.opening import reading_the_store
from storaged.store.reserve import SpaceGuard
from storaged.store.rows import SHELF, Patch
from storaged.store.segments.keys import HIDDEN_NAMES
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.store import SegmentStore, create
from storaged.store.superblock import LOST_LOG
from storaged.store.workers import Inline

log = logging.getLogger(__name__)
_EMPTY_STORE = "log", "manifest", "manifest.second"


class NoRoomToConvertError(UsageError):
    """The directory is as the older version left it, and an operator has to make room."""


class Progress(NamedTuple):
    """How many of the files that this run found have been through an activity."""

    activity: str
    done: int
    total: int

    def __str__(self) -> str:
        return f"{self.activity}: {self.done} of {self.total} files are done"


def convert(
    disk: Disk, reserve_bytes: int | None = None, *, is_restored: bool = False
) -> Generator[Progress, None, None]:
    """Convert a directory that the store has refused with OldFormatError.

    Args:
        is_restored: the node has already served from a converted directory, so this is an older
            copy. Its log position cannot show that, because the conversion makes a new log.

    Raises:
        NoRoomToConvertError: the conversion has not begun.
        ShortageError: the drive has filled up since it began. Call this again later.
        DiskError: the drive has failed.
    """
    try:
        with ExitStack() as stack:
            stack.callback(disk.close, _lock(disk))
            state, space = _State(disk), SpaceGuard(disk, reserve_bytes)
            old = OldDirectory(disk, state.superblock)
            sizes = Sizes.of_drive(disk.space().total)
            sizes = sizes._replace(reserve=space.reserve_bytes // BLOCK_SIZE)
            if not state.superblock.has_segments:
                yield from _begin(disk, state, old, sizes, space)
            state.record(is_converting=True)
            if is_restored:
                state.note_loss(LOST_LOG, "the data directory is a copy from before the upgrade")
            _free(disk, _garbage(disk))
            old.recover()
            with reading_the_store(health := DiskHealth()):
                store = SegmentStore(disk, health, Inline(), sizes, on_loss=state.note_loss)
                stack.enter_context(closing(store))
                yield from _Converter(disk, state, old, BlockingStore(store)).run()
                store.stop()
            old.remove_logs()
            state.record(is_converting=False, log=0)
    except OSError as error:
        raise disk_error(error, "converting the data directory") from error


def _lock(disk: Disk) -> int:
    try:
        return disk.lock(superblock.LOCK)
    except BlockingIOError as error:
        raise UsageError("the data directory is in use by another program") from error


class _State:
    """The superblock, which carries all that a later run or the daemon has to know."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        if not (block := superblock.read(disk)):
            raise UsageError(f"the data directory has no {superblock.NAME}")
        self.superblock = block

    def record(self, **changes: Any) -> None:
        """Change fields durably."""
        if (block := replace(self.superblock, **changes)) != self.superblock:
            superblock.write(self._disk, block)
            self.superblock = block

    def note_crash(self) -> None:
        """Have the cluster treat this node as crashed, so that its copies are compared."""
        self.record(ended=())

    def note_loss(self, part: str, reason: str) -> None:
        """Record a lost part of the store. `LOST_LOG` stands for any loss of flushed writes."""
        log.error("%s: this node has lost data, and needs the copies of its peers", reason)
        with suppress(FileNotFoundError):
            self._disk.unlink("suspects")  # That note covers only an earlier loss.
            self._disk.fsync_dir("")
        self.record(lost=tuple(sorted({*self.superblock.lost, part})), ended=())


# -- the beginning ------------------------------------------------------------------------------


def _begin(
    disk: Disk, state: _State, old: OldDirectory, sizes: Sizes, space: SpaceGuard
) -> Iterator[Progress]:
    """Check for room, create an empty store, and raise the format, so older versions stay out."""
    if "tables" in disk.listdir("") and disk.listdir("tables"):
        raise UsageError(f"there is a segment store, but {superblock.NAME} has an older format")
    garbage = [*_garbage(disk), *_EMPTY_STORE]  # An interrupted beginning leaves an empty store.
    available = disk.space().free + _allocated_bytes(disk, garbage) - space.reserve_bytes
    available -= room.fixed_bytes(sizes) + old.replay_bytes
    need = yield from _peak_growth(old, room.worst_growth)
    if need > available:
        need = yield from _peak_growth(old, partial(room.family_growth, read_meta=old.meta))
    try:
        if need > available:
            raise NoSpaceError(f"{-((available - need) >> 20)} MiB more must be free")
        space.check_inode()
        _free(disk, garbage)
        create(disk, sizes)
    except NoSpaceError as error:
        _free(disk, list(_EMPTY_STORE))
        raise NoRoomToConvertError(
            f"no room to convert the data directory: {error}. Its data is unchanged. Make room on"
            " its file system and start again; or run the older version, and first delete disks"
            " or lower this node's weight (docs/operation/upgrade.md)"
        ) from error
    # Only now can a missing file be told from one that is converted.
    if vanished := old.count_vanished():
        state.note_loss(LOST_LOG, f"{vanished} object files have vanished since the last stop")
    if not old.was_clean:
        state.note_crash()
    state.record(has_segments=True, is_converting=True)


def _peak_growth(
    old: OldDirectory, growth_of: Callable[[list[OldFile]], room.Growth]
) -> Generator[Progress, None, int]:
    """Return the most bytes that the metadata grows by, at any time of the conversion."""
    done = lasting = temporary = peak = 0
    for family in families(old.files):
        growth = growth_of(family)
        lasting += growth.lasting
        # Table files never shrink, so the room that staged records took stays in use.
        temporary = max(temporary, growth.peak - growth.lasting)
        peak = max(peak, lasting + temporary)
        done += len(family)
        yield Progress("checking for room to convert", done, len(old.files))
    return peak


def _garbage(disk: Disk) -> list[str]:
    """Return the files that only take up room."""
    return [ballast.PATH, *(f"tmp/{n}" for n in disk.listdir("tmp") if names.is_removed(n))]


def _allocated_bytes(disk: Disk, paths: list[str]) -> int:
    total = 0
    for path in paths:
        with suppress(FileNotFoundError), opened(disk, path) as fd:
            total += disk.allocated(fd)
    return total


def _free(disk: Disk, paths: list[str]) -> None:
    for path in paths:
        with suppress(FileNotFoundError):
            # Truncate first, because XFS frees an unlinked file only in the background.
            disk.close(disk.open(path, truncate=True))
            disk.unlink(path)


# -- the files ----------------------------------------------------------------------------------


class _Converter:
    """Turns files into records, family by family. A batch of files shares its syncs."""

    def __init__(self, disk: Disk, state: _State, old: OldDirectory, store: BlockingStore) -> None:
        self._disk = disk
        self._state = state
        self._old = old
        self._store = store
        self._staged_table = lru_cache(maxsize=2 * MAX_BASES)(store.table)
        self._done = 0
        # The batch: what to free once the rows so far are durable.
        self._to_punch: set[OldFile] = set()
        self._to_unlink: set[OldFile] = set()
        self._to_unstage: list[int] = []
        self._copied_bytes = 0

    def run(self) -> Iterator[Progress]:
        """Leave only ordinary records."""
        for family in families(self._old.files):
            yield from self._convert_family(family)
        self._end_batch()
        for stat in self._store.records(NOTES):
            self._resolve_placeholder(stat.name - NOTED, Note.of(stat))
            yield self._end_step()
        self._store.flush()
        for stat in self._store.records(HIDDEN_NAMES):
            self._store.delete([stat.name])
            yield self._end_step()
        self._store.settle()

    def _convert_family(self, family: list[OldFile]) -> Iterator[Progress]:
        oid = family[0].oid
        records = set(self._store.family(oid))
        staged = {layer_of(name) for name in records if STAGED <= name < NOTED}
        # An interrupted run may have left records of these files, and 64228979 their notes.
        own = {kind + file.name for file in family if file.name for kind in (0, NOTED)}
        self._store.delete(sorted(records & own))
        if len(family) > 1:
            yield from self._stage_bases(family, staged)
        for previous, file in zip([None, *family], family, strict=False):
            if file.name:
                self._convert_file(file, file.name, previous, staged)
            self._to_unlink.add(file)
            self._done += 1
            yield self._end_step()
        self._to_unstage += [STAGED + sibling(oid, layer) for layer in sorted(staged)]
        self._staged_table.cache_clear()

    def _stage_bases(self, family: list[OldFile], staged: set[int]) -> Iterator[Progress]:
        """Stage the files that others inherit from, and add their layers to `staged`."""
        bases: set[int] = set()
        for file in family:
            meta = self._old.meta(file)
            # A file whose sources are lost may inherit from any relative.
            bases |= meta.bases if meta.sources else {each.layer for each in family}
            yield self._end_step()
        for file in family:
            if file.is_quarantined or file.layer not in bases:
                continue
            if file.layer not in staged:
                meta, blocks = self._old.meta(file), self._read_blocks(file)
                self._store.apply([staged_record(STAGED + file.oid, meta, blocks)])
                staged.add(file.layer)
            self._to_punch.add(file)
            yield self._end_step()

    def _convert_file(
        self, file: OldFile, name: int, previous: OldFile | None, staged: set[int]
    ) -> None:
        """Make a file's record. `staged`: the layers of its family's staged records."""
        meta = self._old.meta(file)
        templates = [self._store.table(n) for n in room.template_names(file, meta, previous)]
        if not file.is_quarantined and (table := self._staged_table(STAGED + file.oid)):
            own = staged_blocks(table)
            templates.append(table)
            meta = replace(meta, changed=table.stat.changed)  # A punch changes the file's time.
        else:
            own = self._read_blocks(file)
        layers = sorted(meta.bases)
        if meta.sources is None:  # Its blocks are searched for in the nearest older layers.
            layers = sorted(layer for layer in staged if layer < file.layer)[-MAX_BASES:]
        tables = {layer: self._staged_table(STAGED + sibling(file.oid, layer)) for layer in layers}
        found = locate(meta, own, {layer: table for layer, table in tables.items() if table})
        if copy := self._mend(name, meta, found):
            self._store.apply(room.rows_for(name, copy, meta.changed, filter(None, templates)))

    def _resolve_placeholder(self, name: int, note: Note) -> None:
        """Mend a copy that 64228979 has left unresolved, in one row."""
        placeholder, evidence = self._store.table(name), self._store.contents(note.evidence(name))
        if not (placeholder and evidence):
            return
        stat, is_quarantined = placeholder.stat, name >= SHELF
        if not (is_quarantined or is_placeholder(stat)):
            return
        meta, found = former_file(note, placeholder, evidence)
        if is_quarantined and self._old.was_dirty_in_quarantine(name % SHELF, stat.version):
            meta = replace(meta, is_dirty=True)
        if not (copy := self._mend(name, meta, found)):
            self._store.delete([name])
            return
        blocks = dict.fromkeys(ALL_BLOCKS, HOLE) | copy.blocks
        stamps = stat.version, stat.lineage, copy.version, copy.lineage
        # Any time of change but 0 shows that the record is no placeholder.
        self._store.apply([Patch(name, *stamps, blocks, changed=meta.changed or 1)])

    def _mend(self, name: int, meta: Meta, found: Blocks) -> Copy | None:
        """Call `mend`, and record what its result means for the node."""
        copy = mend(meta, found)
        if name >= SHELF:  # Operators and notes know a copy in quarantine by its version.
            return copy._replace(version=meta.version) if copy else None
        if meta.lacks_flushes:
            self._state.note_loss(LOST_LOG, f"{describe_oid(name)} may lack flushed writes")
        if not copy or (copy.version, copy.lineage) != (meta.version, meta.lineage):
            self._state.note_crash()
        if not copy:
            log.warning("%s was never flushed, or has lost its content", describe_oid(name))
        elif damaged := copy.count_damaged():
            log.error(
                "%s has %d damaged blocks; a read or a scrub repairs them from another copy",
                describe_oid(name), damaged,
            )  # fmt: skip
        return copy

    def _read_blocks(self, file: OldFile) -> Blocks:
        blocks = self._old.blocks(file)
        self._copied_bytes += len(blocks) * BLOCK_SIZE
        return blocks

    def _end_step(self) -> Progress:
        files = len(self._to_punch) + len(self._to_unlink)
        if files >= room.BATCH_FILES or self._copied_bytes >= room.BATCH_BYTES:
            self._end_batch()
        return Progress("converting object files", self._done, len(self._old.files))

    def _end_batch(self) -> None:
        """Make the rows durable, and then free what they have replaced."""
        disk = self._disk
        self._store.flush()
        for file in sorted(self._to_punch - self._to_unlink):
            with opened(disk, file.path) as fd:
                disk.punch(fd, 0, OBJECT_SIZE)
                disk.fdatasync(fd)  # Some file systems count the room as free only then.
        for file in sorted(self._to_unlink):
            disk.unlink(file.path)
        for folder in sorted({file.folder for file in self._to_unlink}):
            disk.fsync_dir(folder)
        if self._to_unstage:
            self._store.delete(self._to_unstage)
            self._store.settle()
        self._to_punch, self._to_unlink, self._to_unstage = set(), set(), []
        self._copied_bytes = 0
