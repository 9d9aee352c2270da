"""The object files of a data directory whose daemon is not running.

Always holds:
- An inherited block is read from where the sources say.
- Files are shown as the replay of the intent log would leave them.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, RETIRED, format_oid
from sheepfs.core.runs import runs
from storaged.legacy import intent_format, names
from storaged.legacy.headers import (
    META_OFFSET,
    META_SIZE,
    decode_first_sector,
    decode_header,
    decode_meta,
    unchecked_table,
)
from storaged.legacy.index import dirty_log
from storaged.legacy.names import FileName
from storaged.legacy.replay import Replay
from storaged.offline.readonly import ReadOnlyDisk
from storaged.offline.stored_copy import StoredCopy
from storaged.store.disk import read_around
from storaged.store.entry import sibling
from storaged.store.format import SUMS, Sources, cluster_hash
from storaged.store.superblock import Superblock

_STEP = 256
"""Blocks read at once."""


class ObjectFiles:
    """`marked`: objects marked dirty. `marks_lost`: that log is damaged, so any object may be."""

    def __init__(self, disk: ReadOnlyDisk, block: Superblock) -> None:
        """Read the logs and the names of all objects (OSError)."""
        self._disk = disk
        self._cluster = cluster_hash(block.cluster)
        marks, self.marks_lost = dirty_log(disk).load()
        replay = Replay(disk, self._cluster, block.log, is_rescue=True)
        self._is_log_damaged = replay.is_damaged
        self.marked = {oid for (oid,) in marks} | replay.objects.keys()
        marked = None if self.marks_lost else self.marked
        self._redone = {redo.path: redo for redo in replay.redo(marked)}
        self._places: dict[int, FileName] = {}
        self._more: dict[int, list[FileName]] = {}
        """Further files with the same id, which a crash may leave."""
        for entry in names.object_files(disk):
            if entry.oid in self._places:
                self._more.setdefault(entry.oid, []).append(entry)
            else:
                self._places[entry.oid] = entry

    def oids(self) -> list[int]:
        """Return the ids of all objects in order, by their files' names."""
        return sorted(self._places)

    def __contains__(self, oid: int) -> bool:
        return oid in self._places

    def copies(self, oid: int) -> list[StoredCopy]:
        """Read the header and table of every file with this id; more than one is rare."""
        first = self._places.get(oid)
        entries = [] if first is None else [first, *self._more.get(oid, ())]
        return [self._read(entry) for entry in entries]

    def blocks(self, copy: StoredCopy, numbers: Iterable[int]) -> dict[int, memoryview]:
        """Read own or inherited blocks, unchecked; `numbers` must be sorted.

        Leaves out packed ones, those of a base that is gone, and those that the disk refuses.
        """
        packed = copy.packed()
        wanted = [number for number in numbers if number not in packed]
        found: dict[int, memoryview] = {}
        sources = bytes(BLOCKS_PER_OBJECT) if copy.sources is None else copy.sources.sources
        # Neighbours from the same file have the same key.
        keys = [sources[n] * 2 * BLOCKS_PER_OBJECT + n - i for i, n in enumerate(wanted)]
        files: dict[int, int] = {}
        try:
            for start, end, _ in runs(keys):
                source = sources[wanted[start]]
                if source not in files:
                    files[source] = self._open_source(copy, source)
                fd = files[source]
                if fd < 0:
                    continue
                for first in range(start, end, _STEP):
                    count = min(_STEP, end - first)
                    found.update(self._fetch(fd, wanted[first], count))
                if redo := self._redone.get(_path_of(copy, source)):
                    logged = redo.blocks.keys() & wanted[start:end]
                    found.update((n, memoryview(redo.blocks[n])) for n in logged)
        finally:
            for fd in files.values():
                self._disk.close_if_open(fd)
        return found

    def _read(self, entry: FileName) -> StoredCopy:
        oid, path = entry.oid, entry.path
        version = lineage = blocks = 0
        sources: Sources | None = None
        table: tuple[int, ...] | None = None
        problem = ""
        changed = 0.0
        meta = b""
        suspect = self.marks_lost or oid in self.marked
        try:
            fd = self._disk.open(path)
            try:
                changed = self._disk.changed(fd)
                meta, bad = read_around(self._disk, fd, META_SIZE, META_OFFSET)
            finally:
                self._disk.close(fd)
            if path in self._redone:
                meta = self._redone[path].meta
            header = decode_first_sector(oid, self._cluster, meta)[0]
            version, lineage, blocks = header.version, header.lineage, header.blocks
            sources = decode_header(oid, self._cluster, meta)[1]
            table = SUMS[BLOCKS_PER_OBJECT].unpack(decode_meta(oid, self._cluster, meta)[1])
        except CorruptError as error:
            problem = str(error).partition(": ")[2] or str(error)
            if bad:
                problem = "cannot be read: a sector of its header or table is bad"
        except OSError as error:
            problem = f"cannot be read: {error.strerror or error}"
        unchecked = () if version else unchecked_table(meta)
        may_be_behind = suspect and self._is_log_damaged
        if may_be_behind and not problem:
            problem = f"may lack its last flushes: {intent_format.NAME} is damaged"
        return StoredCopy(
            oid,
            path,
            version,
            lineage,
            blocks,
            table,
            sources,
            suspect,
            problem,
            changed,
            unchecked,
            may_be_behind,
            entry.pg,
        )

    def _open_source(self, copy: StoredCopy, source: int) -> int:
        """Open the file of a source number; -1 if it is not there or cannot be opened."""
        for suffix in "", RETIRED:
            with suppress(OSError):
                return self._disk.open(_path_of(copy, source) + suffix)
        return -1

    def _fetch(self, fd: int, first: int, count: int) -> dict[int, memoryview]:
        """Read neighbouring blocks; one by one if the disk refuses some of them."""
        try:
            data = self._disk.pread(fd, count * BLOCK_SIZE, first * BLOCK_SIZE)
        except OSError:
            if count == 1:
                return {}
            found: dict[int, memoryview] = {}
            for number in range(first, first + count):
                found.update(self._fetch(fd, number, 1))
            return found
        # A file that was cut short reads as zeros there, which match no checksum.
        view = memoryview(data.ljust(count * BLOCK_SIZE, b"\0"))
        return {first + i: view[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE] for i in range(count)}


def _path_of(copy: StoredCopy, source: int) -> str:
    """Return the file that a source number of a copy stands for."""
    if not source or copy.sources is None:
        return copy.path
    base = format_oid(sibling(copy.oid, copy.sources.layers[source - 1]))
    return copy.path[: -len(base)] + base
