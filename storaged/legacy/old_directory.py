"""Reading an old directory: its files, and what its logs and its index say about them.

Everything here blocks, and raises OSError. A sector that cannot be read is damage, not an error.

Always holds:
- Only `recover` and `remove_logs` change the directory.
- The logs and the index outlast the last object file, so a resumed conversion judges each file
  as the first run would have.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import groupby

from xxhash import xxh3_64_hexdigest, xxh3_64_intdigest

from sheepfs.core.errors import MALFORMED, CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE
from sheepfs.core.stripes import is_pack
from storaged.legacy import headers, intent_format, names
from storaged.legacy.index import Index, change_log, dirty_log
from storaged.legacy.inventory import QUARANTINE, OldFile, list_files
from storaged.legacy.names import FileName
from storaged.legacy.replay import Replay
from storaged.store.disk import Disk, opened, prefetcher, read_around, read_error, read_if_good
from storaged.store.format import UNKNOWN_SUM, block_sums, cluster_hash
from storaged.store.rows import Block
from storaged.store.superblock import Superblock

LOST = Block(None, UNKNOWN_SUM)
"""A damaged block whose checksum is unknown."""
NO_SOURCES = NO_CHECKSUMS = (0,) * BLOCKS_PER_OBJECT
_ZEROS = bytes(256 << 10)


@dataclass(frozen=True, slots=True)
class Meta:
    """What is known about a file, apart from its data.

    Attributes:
        version: like `lineage`, 0 if it is unknown.
        table: each block's checksum, or 0 for a hole.
        table_sum: the checksum that the header has for the table; None without a header.
        has_table: the table fits that checksum.
        sources: each block's base layer or pack, or 0 for this file; None if they are lost.
        is_dirty: the object was open for writes at a crash, so its data may differ from its table.
        pending: how many inherited blocks an interrupted flush was overwriting. The table has
            their new checksums, while `sources` still names their bases.
        lacks_flushes: the file is older than the index says, or its intent log is damaged.
        changed: the time of its last change, in seconds since 1970.
    """

    version: int = 0
    lineage: int = 0
    table: Sequence[int] = NO_CHECKSUMS
    table_sum: int | None = None
    has_table: bool = False
    sources: Sequence[int] | None = None
    is_dirty: bool = False
    pending: int = 0
    lacks_flushes: bool = False
    changed: int | None = None

    @property
    def bases(self) -> set[int]:
        """The layers that the file is known to inherit from."""
        return {source for source in set(self.sources or ()) if source and not is_pack(source)}


class OldDirectory:
    """The old part of a data directory whose lock the caller holds.

    Attributes:
        files: the object files that were there when it was opened.
        was_clean: the last daemon of the old format stopped cleanly.
    """

    def __init__(self, disk: Disk, block: Superblock) -> None:
        self._disk = disk
        self._cluster = cluster_hash(block.cluster)
        self._replayed_marker = f"intent.replayed.{block.log:x}"
        self.files = list_files(disk)
        self._index = Index(disk, names.CLEAN)
        self.was_clean = self._index.is_valid
        needs_replay = self.files and not self.was_clean
        self._replay = Replay(disk, self._cluster, block.log if needs_replay else 0)
        self._dirty_in_quarantine = set(_dirty_in_quarantine(disk))

        logs = dirty_log(disk), change_log(disk)
        (marks, marks_lost), (changes, changes_lost) = (log.load() for log in logs)
        self._dirty: set[int] | None = {oid for (oid,) in marks} | self._replay.objects.keys()
        """None: any object may be dirty."""
        self._not_indexed: set[int] = set()
        if self.was_clean:
            self._dirty.update(self._index.suspects())
        elif marks_lost:
            self._dirty = None
        elif not (changes_lost or any(log.was_torn for log in logs)):
            self._index = Index(disk, names.RUNNING)
            self._not_indexed = {oid for (oid,) in changes}

    @property
    def replay_bytes(self) -> int:
        """The most that `recover` adds to the files."""
        return sum(map(len, self._replay.objects.values())) * BLOCK_SIZE

    def count_vanished(self) -> int:
        """Return how many objects were there at a clean stop, and have no file now."""
        if not self.was_clean:
            return 0
        present = {file.oid for file in self.files if file.is_object}
        return sum(oid not in present for oid in self._index.oids)

    def was_dirty_in_quarantine(self, oid: int, version: int) -> bool:
        """Return whether a copy in quarantine was dirty when it was put there."""
        return (oid, version) in self._dirty_in_quarantine

    def meta(self, file: OldFile) -> Meta:
        """Read a file's header and table, as far as they have survived."""
        raw, _, changed = self._read(file, headers.META_SIZE, headers.META_OFFSET)
        is_dirty = self._is_dirty(file)
        meta = self._decode(file.oid, raw, Meta(is_dirty=is_dirty, changed=changed))
        if file.is_quarantined:
            return replace(meta, version=file.quarantined_version)
        if is_dirty:
            return replace(meta, lacks_flushes=self._replay.is_damaged)
        indexed = self._index.get(file.oid)
        if not indexed or file.oid in self._not_indexed:
            return meta
        if meta.table_sum is None:
            return replace(meta, version=indexed.version, lineage=indexed.lineage)
        return replace(meta, lacks_flushes=meta.version < indexed.version)

    def blocks(self, file: OldFile) -> dict[int, Block]:
        """Read a file's blocks, except zeros, each with the checksum of what was read."""
        data, unreadable, _ = self._read(file, OBJECT_SIZE, 0)
        blocks, view = {}, memoryview(data)
        for offset in range(0, len(data), len(_ZEROS)):
            if data.startswith(_ZEROS, offset):
                continue
            checksums = block_sums(view[offset : offset + len(_ZEROS)])
            for n, checksum in enumerate(checksums, offset // BLOCK_SIZE):
                if checksum:
                    blocks[n] = Block(view[n * BLOCK_SIZE : (n + 1) * BLOCK_SIZE], checksum)
        return blocks | dict.fromkeys(unreadable, LOST)

    def recover(self) -> None:
        """Replay the intent log, and leave one file for each object. Durable on return."""
        disk, replay = self._disk, self._replay
        # A killed daemon or conversion may have left changes that only the page cache has.
        names.sync_leftovers(disk, self._dirty)
        # A second replay would misjudge the files that the conversion has punched since the first.
        if (replay.objects or replay.is_damaged) and self._replayed_marker not in disk.listdir(""):
            replay.apply(self._dirty)
            disk.close(disk.open(self._replayed_marker, create=True))
            disk.fsync_dir("")
        if duplicates := list(self._duplicates()):
            for file in duplicates:
                entry = FileName(file.oid, 0, 0, self.meta(file).version)
                disk.rename(file.path, names.quarantine_path(disk, entry))
                disk.fsync_dir(QUARANTINE)
                disk.fsync_dir(file.folder)
            self.files = list_files(disk)

    def remove_logs(self) -> None:
        """Remove the logs and the index, once all object files are durably gone."""
        intents = intent_format.NAME, intent_format.UNLABELLED, self._replayed_marker
        for path in names.MARKS, names.CHANGES, names.CLEAN, names.RUNNING, *intents:
            with suppress(FileNotFoundError):
                self._disk.unlink(path)
        self._disk.fsync_dir("")

    def _duplicates(self) -> Iterator[OldFile]:
        """Yield all but the best file of each object that a crash has left in several groups."""

        def quality(file: OldFile) -> tuple[bool, int]:
            meta = self.meta(file)
            return meta.has_table, meta.version

        for _, same_id in groupby(self.files, lambda file: file.oid):
            files = [file for file in same_id if file.is_object]
            if len(files) > 1:
                yield from sorted(files, key=quality)[:-1]

    def _is_dirty(self, file: OldFile) -> bool:
        if file.is_quarantined:
            return self.was_dirty_in_quarantine(file.oid, file.quarantined_version)
        return self._dirty is None or file.oid in self._dirty

    def _decode(self, oid: int, raw: bytes, meta: Meta) -> Meta:
        """Return `meta` with what a header and table say."""
        table = headers.unchecked_table(raw)
        try:
            header, _, table_sum = headers.decode_first_sector(oid, self._cluster, raw)
        except CorruptError:
            return replace(meta, table=table)
        if not (header.version or header.lineage):
            return meta  # The file was still being fetched, so its holes do not stand for zeros.
        # While a resync patched a file, that file had a blank table.
        is_blank = meta.is_dirty and header.blocks and not any(table)
        has_table = xxh3_64_intdigest(raw[headers.HEADER_SIZE :]) == table_sum and not is_blank
        meta = replace(meta, version=header.version, lineage=header.lineage)
        meta = replace(meta, table=table, table_sum=table_sum, has_table=has_table)
        try:
            _, stored, _ = headers.decode_header(oid, self._cluster, raw)
        except headers.SourcesLostError:
            return meta
        sources = [k and stored.layers[k - 1] for k in stored.sources] if stored else NO_SOURCES
        pending = header.blocks - headers.own_blocks(table, sources) if meta.is_dirty else 0
        return replace(meta, sources=sources, pending=pending)

    def _read(self, file: OldFile, length: int, offset: int) -> tuple[bytes, list[int], int | None]:
        """Return whole blocks, the numbers of the unreadable ones, and the time of change."""
        try:
            with opened(self._disk, file.path) as fd:
                if self._is_dirty(file):
                    self._disk.drop_cache(fd)  # It may have what a failed sync never wrote (I5).
                prefetcher(self._disk)(fd, length, offset)
                data, unreadable = read_around(self._disk, fd, length, offset)
                changed = int(self._disk.changed(fd))
        except OSError as error:
            if not isinstance(read_error(error, file.path), CorruptError):
                raise
            return b"", list(range(length // BLOCK_SIZE)), None
        return data[: len(data) - len(data) % BLOCK_SIZE], unreadable, changed


def _dirty_in_quarantine(disk: Disk) -> Iterator[tuple[int, int]]:
    """Yield id and version of the copies that were dirty when an outage put them in quarantine."""
    for name in "diverged", "diverged.second", "overruled", "overruled.second":
        with suppress(*MALFORMED):
            body, checksum = (read_if_good(disk, name) or b"").splitlines()
            if checksum.decode() == xxh3_64_hexdigest(body):
                for oid, version, (_, was_dirty) in json.loads(body)["content"]:
                    if was_dirty:
                        yield oid, version
