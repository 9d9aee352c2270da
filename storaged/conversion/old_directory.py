"""What the old files say, and how far a crash has left them to be trusted. All of it blocks.

Always holds:
- The old logs and the index stay until the last file is gone, so every start finds the same
  suspects.
- A replay that has ended is not repeated: files may have been punched since.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE, RETIRED, format_oid
from sheepfs.core.runs import ranges, runs
from sheepfs.core.stripes import is_pack
from storaged.conversion.inventory import Inventory, OldFile
from storaged.conversion.notes import Fact, Note
from storaged.old_format import headers, intent_format, names
from storaged.old_format.index import Index, Indexed, change_log, dirty_log
from storaged.old_format.names import CHANGES, CLEAN, MARKS, RUNNING, is_removed
from storaged.old_format.replay import Replay
from storaged.segments.rows import Block
from storaged.store.disk import Disk, disk_error, prefetcher, read_around, read_error
from storaged.store.entry import StoredObject, sibling
from storaged.store.format import UNKNOWN_SUM, Sources, block_sums, cluster_hash

_INTENTS = intent_format.NAME, intent_format.UNLABELLED
_PLAIN = Sources(bytes(BLOCKS_PER_OBJECT), ())
_ZEROS = bytes(256 << 10)


class Meta(NamedTuple):
    """A file's header and table.

    Attributes:
        sources: None if they are lost.
        is_whole: header and table are good.
        is_ahead: a flush was interrupted, so the table may describe writes to inherited blocks.
        is_outdated: it may lack flushed writes.
        is_stale: it surely does.
        changed: the time of change, if it is known.
        blocks: its own, by the header.
    """

    version: int
    lineage: int
    table: Sequence[int]
    sources: Sources | None
    is_whole: bool
    is_ahead: bool
    is_suspect: bool
    is_outdated: bool
    is_stale: bool
    changed: int | None
    blocks: int
    note: Note

    @property
    def is_trusted(self) -> bool:
        return self.is_whole and not self.is_suspect

    @property
    def packs(self) -> tuple[int, ...]:
        numbers, layers = self.sources or _PLAIN
        return tuple(sorted(filter(is_pack, {layers[n - 1] for n in set(numbers) if n})))


class OldDirectory:
    """Lists the files and replays the intent log. The caller holds the directory's lock.

    `cluster` and `log` are those of the old superblock. Raises ShortageError, DiskError.
    """

    def __init__(self, disk: Disk, cluster: str, log: int) -> None:
        self.disk, self._cluster = disk, cluster_hash(cluster)
        self._replayed = f"intent.replayed.{log:x}"
        self.logs = MARKS, CHANGES, CLEAN, RUNNING, *_INTENTS, self._replayed
        try:
            self.removed = {f"tmp/{name}" for name in disk.listdir("tmp") if is_removed(name)}
            """Files of deleted objects, which the old store had yet to free."""
            self.files = Inventory(disk)
            self._recover(log if self.files else 0)
            if sum(map(self._quarantine_rivals, self.files.repeated)):
                self.files = Inventory(disk)
        except OSError as error:
            raise disk_error(error, "conversion") from error

    def _recover(self, log: int) -> None:
        disk = self.disk
        logs = dirty_log(disk), change_log(disk)
        (marks, marks_lost), (changes, changes_lost) = (each.load() for each in logs)
        self._index, self._changed = Index(disk, CLEAN), set[int]()
        is_clean = self._index.is_valid
        self.was_clean = is_clean and not marks_lost
        replay = Replay(disk, self._cluster, 0 if is_clean else log)
        if not (is_clean or changes_lost or any(each.was_torn for each in logs)):
            self._index, self._changed = Index(disk, RUNNING), {oid for (oid,) in changes}
        self._marked = None if marks_lost else {oid for (oid,) in marks} | replay.objects.keys()
        # Also after a clean stop: a killed conversion may have unlinked a file, but not durably.
        names.sync_leftovers(disk, self._marked)
        if self._replayed not in disk.listdir("") and (replay.objects or replay.is_damaged):
            replay.apply(self._marked)
            disk.close(disk.open(self._replayed, create=True))
            disk.fsync_dir("")
        self._lost_flushes = replay.is_damaged

    def _quarantine_rivals(self, oid: int) -> int:
        """Keep the best of an object's files, of which a crash may have left one in two groups."""
        files = [file for file in self.files.with_id(oid) if file.name == oid]
        metas = {file: self.meta(file) for file in files if len(files) > 1}
        losers = sorted(metas, key=lambda file: (metas[file].is_whole, metas[file].version))[:-1]
        for file in losers:
            entry = StoredObject(oid, 0, 0, metas[file].version)
            self.disk.rename(file.path, names.quarantine_path(self.disk, entry))
            self.disk.fsync_dir("quarantine")
            self.disk.fsync_dir(file.folder)
        return len(losers)

    def is_marked(self, oid: int) -> bool:
        """Return whether an object may have been in the middle of a change."""
        return self._marked is None or oid in self._marked

    def indexed(self, file: OldFile) -> Indexed | None:
        """Return what the index says of a file, if that still holds."""
        if file.suffix or self.is_marked(file.oid) or file.oid in self._changed:
            return None
        return self._index.get(file.oid)

    def at_last_stop(self) -> Iterator[tuple[int, int]]:
        """Return id and version of each object that the old store had, if it stopped cleanly."""
        return self._index.versions() if self.was_clean else iter(())

    def meta(self, file: OldFile) -> Meta:
        """Read a header and table, as far as they have survived."""
        oid, indexed = file.oid, self.indexed(file)
        raw, bad, changed = b"", list[int](), None
        if file.name:
            raw, bad, changed = self._read(file, headers.META_SIZE, headers.META_OFFSET)
        table, sources, stamp = (
            headers.unchecked_table(raw),
            None,
            indexed[:2] if indexed else (0, 0),
        )
        has_header = has_table = is_whole = is_ahead = False
        is_marked, blocks = not file.suffix and self.is_marked(oid), 0
        with suppress(CorruptError):
            header = headers.decode_first_sector(oid, self._cluster, raw)[0]
            stamp, blocks, has_header = (header.version, header.lineage), header.blocks, True
            _, found, check = headers.decode_header(oid, self._cluster, raw)
            sources = found or _PLAIN
            # A copy that was being fetched or patched has a blank table, which means no zeros.
            is_blank = not any(stamp) or (is_marked and blocks and not any(table))
            has_table = xxh3_64_intdigest(raw[headers.HEADER_SIZE :]) == check
            is_whole = has_table and not is_blank
            is_ahead = is_marked and blocks != headers.own_blocks(table, sources.sources)
        if not file.group:
            stamp = file.kept_version, stamp[1]
        expected = indexed[:2] if indexed else stamp
        is_stale = stamp[0] < expected[0]
        is_suspect, lost_flushes = is_marked or stamp != expected, is_marked and self._lost_flushes
        facts = {
            Fact.SUSPECT: is_suspect,
            Fact.TABLE: has_table if is_suspect else is_whole,
            Fact.HOLES: is_whole and stamp[0] and not (is_stale or lost_flushes),
            Fact.OWN_BLOCKS: blocks,
            Fact.LOST_FLUSHES: lost_flushes,
            Fact.LOST_SOURCES: not sources and (has_header or bad or any(table)),
        }
        named = 0 if is_marked else expected[0] * is_suspect
        note = Note(Fact(sum(fact for fact, holds in facts.items() if holds)), named)
        doubts = is_suspect, is_stale or lost_flushes, is_stale
        return Meta(*stamp, table, sources, is_whole, is_ahead, *doubts, changed, blocks, note)

    def verified(self, file: OldFile, offset: int, length: int) -> bytes | None:
        """Read a range of an object; None unless its files have all of it, and that is good."""
        return self._verified(file, self.meta(file), offset, length)

    def verified_blocks(
        self, file: OldFile, meta: Meta, numbers: Iterable[int]
    ) -> dict[int, bytes] | None:
        """Like `verified`, for ascending blocks, and from the drive."""
        found: dict[int, bytes] = {}
        for start, end in ranges(numbers):
            span = start * BLOCK_SIZE, (end - start) * BLOCK_SIZE
            if (data := self._verified(file, meta, *span, is_cold=True)) is None:
                return None
            found.update(enumerate(struct.unpack(f"{BLOCK_SIZE}s" * (end - start), data), start))
        return found

    def _verified(
        self, file: OldFile, meta: Meta, offset: int, length: int, *, is_cold: bool = False
    ) -> bytes | None:
        first, read = offset // BLOCK_SIZE, partial(self._read, is_cold=is_cold)
        if not (meta.is_trusted and meta.sources):
            return None
        (numbers, layers), pieces = meta.sources, []
        blocks = range(first, -(-(offset + length) // BLOCK_SIZE))
        for start, end, number in runs([numbers[n] if meta.table[n] else -1 for n in blocks]):
            size, at = (end - start) * BLOCK_SIZE, (first + start) * BLOCK_SIZE
            if number < 0:
                pieces.append(bytes(size))
            elif not number:
                pieces.append(read(file, size, at)[0])
            elif not is_pack(layers[number - 1]):
                base = file._replace(oid=sibling(file.oid, layers[number - 1]))
                retired = base._replace(suffix=RETIRED)
                pieces.append(read(base, size, at)[0] or read(retired, size, at)[0])
        data = b"".join(pieces)
        is_good = block_sums(memoryview(data)) == [*meta.table[first : blocks.stop]]
        return data[offset % BLOCK_SIZE :][:length] if is_good else None

    def blocks(self, file: OldFile) -> dict[int, Block]:
        """Read all blocks of a file but zeros, with the checksums of what was found."""
        data, bad, _ = self._read(file, OBJECT_SIZE, 0)
        found, view = {}, memoryview(data)
        for at in range(0, len(data), len(_ZEROS)):
            sums = () if data.startswith(_ZEROS, at) else block_sums(view[at:][: len(_ZEROS)])
            for n, checksum in enumerate(sums, at // BLOCK_SIZE):
                if checksum:
                    found[n] = Block(view[n * BLOCK_SIZE : (n + 1) * BLOCK_SIZE], checksum)
        return found | dict.fromkeys(bad, Block(None, UNKNOWN_SUM))

    def _read(
        self, file: OldFile, length: int, offset: int, *, is_cold: bool = False
    ) -> tuple[bytes, list[int], int | None]:
        """Return whole blocks, those that are unreadable or cut off, and the time of change."""
        data, bad, changed = b"", list[int](), None
        try:
            fd = self.disk.open(file.path)
            try:
                if is_cold or self.is_marked(file.oid):
                    self.disk.drop_cache(fd)  # It may hide a failed sync (I5).
                prefetcher(self.disk)(fd, length, offset)
                data, bad = read_around(self.disk, fd, length, offset)
                changed = int(self.disk.changed(fd))
            finally:
                self.disk.close(fd)
        except OSError as error:
            failure = read_error(error, f"object {format_oid(file.oid)}")
            if not (isinstance(failure, CorruptError) or isinstance(error, FileNotFoundError)):
                raise failure from error
        count = len(data) // BLOCK_SIZE
        # A file that was never flushed may end anywhere. Its peers judge its zeros.
        may_be_short = changed is not None and not file.suffix and self.is_marked(file.oid)
        cut = range(count, length // BLOCK_SIZE) if file.name and not may_be_short else ()
        return data[: count * BLOCK_SIZE], [*bad, *cut], changed
