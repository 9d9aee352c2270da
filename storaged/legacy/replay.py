"""Replay: after a crash, put the intent log's blocks back into their objects.

Always holds:
- Only flushed data is put back, and never over data that was flushed later: that flush revoked the
  entries before it was answered.
- No file is created, so no deleted object comes back.
- A replayed object looks as if its last logged flush had synced its file, and counts as
  dirty. It gets that flush's version even if its header has a later one, whose data may be
  missing.
- A block whose logged data is damaged still gets its checksum, so that peers are asked for it.
  If entries may be lost, no marked object's table is trusted. A revocation may be among them, so
  a block that is intact under a later header then stays.
- All that counts in the log stays until this is durable, so a crash during replay changes nothing.
  Its other blocks are freed first: on a full disk, they are the room that the replay needs.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from sheepfs.core.runs import ranges
from storaged.legacy import names
from storaged.legacy.headers import (
    HEADER_SIZE,
    LOST_BLOCK,
    META_OFFSET,
    META_SIZE,
    SourcesLostError,
    decode_first_sector,
    decode_header,
    encode_meta,
    own_blocks,
    unchecked_table,
    with_first_sector,
)
from storaged.legacy.intent_format import (
    LABELS,
    NAME,
    REVOKE,
    UNLABELLED,
    Entry,
    Frame,
    decode_frame,
    decode_label,
)
from storaged.legacy.names import FileName
from storaged.store.disk import Disk, copies_on_write, fits, must_succeed, read_around, write_all
from storaged.store.format import (
    EMPTY_TABLE,
    SUMS,
    ZERO_BLOCK,
    Sources,
    block_sum,
)

log = logging.getLogger(__name__)
_PIECE = 1 << 20


class Redo(NamedTuple):
    """What replay writes to one object's file: blocks by number, then header and table."""

    path: str
    blocks: dict[int, bytes]
    meta: bytes


class Replay:
    """What the log of a stopped store says. Only `apply` changes anything.

    Attributes:
        objects: object -> its entries that count, oldest first.
        is_damaged: entries that were durable may be lost.
    """

    def __init__(self, disk: Disk, cluster: int, nonce: int, *, is_rescue: bool = False) -> None:
        """Read the log; a `nonce` of 0 means that there is none. Blocks. Raises OSError.

        `is_rescue`: get what there is. A file that cannot be read is no error, and tables stay
        good although the log is damaged.
        """
        self._is_rescue = is_rescue
        self._ignored = (OSError,) if is_rescue else ()
        self._disk = disk
        self._cluster = cluster
        self._data = b""
        self._unused: list[int] = []
        self._last_append: set[Entry] = set()
        self.objects: dict[int, list[Entry]] = {}
        self.is_damaged = False
        if not nonce:
            return
        unreadable = 0
        with suppress(*self._ignored), _opened(disk, NAME) as fd:
            if fd is not None:
                self._data, unreadable = _read_all(disk, fd)
        size = len(self._data) // BLOCK_SIZE
        frames = {i: frame for i in range(size) if (frame := decode_frame(nonce, self._block(i)))}
        entries, has_gaps = _in_order(frames.values())
        labels = [decode_label(nonce, self._block(i)) or 0 for i in range(LABELS)]
        if not any(labels) and UNLABELLED in disk.listdir(""):
            labels = [size]
        # The loss of the newest frame leaves no gap, and two blocks may be both of its headers.
        self.is_damaged = has_gaps or not 0 < max(labels) <= size or unreadable > 1
        self.objects = _unrevoked(entries)
        durable = max((frame.begin for frame in frames.values()), default=0)
        self._last_append = {entry for number, entry in entries if number >= durable}
        if not self.is_damaged:
            last = max(frames.values(), key=lambda frame: frame.end)
            used = {i for i, f in frames.items() if f.end > last.floor or f.end == last.end}
            used.update(entry.place for each in self.objects.values() for entry in each)
            self._unused = [i for i in range(LABELS, size) if i not in used]

    def _block(self, place: int) -> bytes:
        return self._data[place * BLOCK_SIZE : (place + 1) * BLOCK_SIZE]

    def redo(self, marked: Collection[int] | None) -> Iterator[Redo]:
        """Yield what is to be written to each file. Blocks. Raises OSError.

        `marked`: the objects that may have been dirty; None: all.
        """
        files: Iterable[FileName] = (
            FileName(oid, entries[-1].pool, entries[-1].pg) for oid, entries in self.objects.items()
        )
        if self.is_damaged:
            files = (
                file
                for file in names.object_files(self._disk)
                if marked is None or file.oid in marked or file.oid in self.objects
            )
        for file in files:
            found = None
            with suppress(*self._ignored), _opened(self._disk, file.path) as fd:
                found = None if fd is None else self._redo(file, fd)
            if found is not None:
                yield found

    def _redo(self, file: FileName, fd: int) -> Redo:
        meta = read_around(self._disk, fd, META_SIZE, META_OFFSET)[0].ljust(META_SIZE, b"\0")
        entries = self.objects.get(file.oid, [])
        if self.is_damaged:
            entries = self._not_overtaken(file.oid, fd, meta, entries)
        by_block: dict[int, list[Entry]] = {}
        for entry in entries:
            by_block.setdefault(entry.block, []).append(entry)
        blocks = {}
        for number, history in by_block.items():
            data = self._newest_good(fd, history)
            if data is not None:
                blocks[number] = data
        return Redo(file.path, blocks, self._meta(file.oid, meta, entries, blocks.keys()))

    def _not_overtaken(self, oid: int, fd: int, meta: bytes, entries: list[Entry]) -> list[Entry]:
        """Leave out the entries whose blocks the file has, as its own, in a later version."""
        try:
            header, sources, _ = decode_header(oid, self._cluster, meta)
        except CorruptError:
            return entries
        table = unchecked_table(meta)
        return [
            entry
            for entry in entries
            if entry.version >= header.version
            or (sources is not None and sources.sources[entry.block])
            or block_sum(self._own(fd, entry.block)) != table[entry.block]
        ]

    def _own(self, fd: int, number: int) -> bytes:
        return read_around(self._disk, fd, BLOCK_SIZE, number * BLOCK_SIZE)[0]

    def _newest_good(self, fd: int, history: list[Entry]) -> bytes | None:
        """Return the latest logged content of a block that the log or the object still has.

        An earlier one will do for a rescue, or if the entry may be void or torn by the crash.
        """
        own = None
        for entry in reversed(history):
            # Zeros cannot be in doubt: their table entry is that of a hole.
            data = self._block(entry.place) if entry.check else ZERO_BLOCK
            if len(data) == BLOCK_SIZE and block_sum(data) == entry.check:
                return data
            own = own or self._own(fd, entry.block)
            if len(own) == BLOCK_SIZE and block_sum(own) == entry.check:
                return own
            if not (self._is_rescue or self.is_damaged or entry in self._last_append):
                return LOST_BLOCK
        return None

    def _meta(self, oid: int, meta: bytes, entries: list[Entry], own: Collection[int]) -> bytes:
        """Return header and table with the logged blocks in them; damage stays damage."""
        table = bytearray(meta[HEADER_SIZE:])
        for entry in entries:
            SUMS[1].pack_into(table, entry.block * 8, entry.check)
        try:
            header, bases, check = decode_first_sector(oid, self._cluster, meta)
        except CorruptError:
            # A table of the logged blocks alone would pass all others off as holes (I3).
            return meta if meta[HEADER_SIZE:] == EMPTY_TABLE else meta[:HEADER_SIZE] + table
        is_good = xxh3_64_intdigest(meta[HEADER_SIZE:]) == check
        is_good = is_good and (self._is_rescue or not self.is_damaged)
        # No table has this checksum, whatever further replays make of it.
        check = xxh3_64_intdigest(table) if is_good else 0
        # Version 0 is a later file that was still being fetched: it lacks the rest of that flush.
        if entries and header.version:
            newest = max(header.version, *(entry.version for entry in entries))
            header = header._replace(version=newest if self.is_damaged else entries[-1].version)
        try:
            sources = decode_header(oid, self._cluster, meta)[1]
        except SourcesLostError:
            return with_first_sector(meta[:HEADER_SIZE] + table, header, bases, check)
        inherited = bytearray(BLOCKS_PER_OBJECT if sources is None else sources.sources)
        # The count includes inherited blocks that were being overwritten; see `Meta.pending`.
        pending = header.blocks - own_blocks(unchecked_table(meta), inherited) if is_good else 0
        for number in own:
            inherited[number] = 0
        pending = max(pending, len({entry.block for entry in entries if inherited[entry.block]}))
        if sources is not None:
            sources = Sources(bytes(inherited), sources.layers)
        sums = SUMS[BLOCKS_PER_OBJECT].unpack(table)
        header = header._replace(blocks=own_blocks(sums, inherited) + pending)
        return with_first_sector(encode_meta(header, table, sources), header, bases, check)

    def apply(self, marked: Collection[int] | None) -> None:
        """Replay durably, once what a killed process left is synced. Blocks. Raises OSError."""
        self._free_unused()
        if self.is_damaged:
            log.error("%s is damaged, so dirty objects may lack flushed writes", NAME)
        elif not self.objects:
            return
        changed = None if marked is None else {*marked, *self.objects}
        # Data first: an overlay's header must not claim a block that is not durable.
        for redo in self.redo(marked):
            with _opened(self._disk, redo.path) as fd:
                if fd is not None:
                    self._put_blocks(fd, redo.blocks)
        names.sync_leftovers(self._disk, changed)
        for redo in self.redo(marked):
            with _opened(self._disk, redo.path) as fd:
                if fd is not None:
                    write_all(self._disk, fd, redo.meta, META_OFFSET)
        names.sync_leftovers(self._disk, changed)
        log.info("%d objects were replayed from %s", len(self.objects), NAME)

    def _free_unused(self) -> None:
        with _opened(self._disk, NAME) as fd:
            if fd is not None and self._unused:
                # The append that made these blocks void must not be lost after them.
                must_succeed(self._disk.fdatasync, fd)
                for start, end in ranges(self._unused):
                    fits(self._disk.punch, fd, start * BLOCK_SIZE, (end - start) * BLOCK_SIZE)
                if copies_on_write(self._disk) and self._disk.space().free < _PIECE:
                    fits(self._free_labels, fd)

    def _free_labels(self, fd: int) -> None:
        """Free the log's first extent, which btrfs keeps for as long as any block of it is used."""
        self._disk.close(self._disk.open(UNLABELLED, create=True))
        must_succeed(self._disk.fsync_dir, "")
        self._disk.punch(fd, 0, LABELS * BLOCK_SIZE)

    def _put_blocks(self, fd: int, blocks: dict[int, bytes]) -> None:
        for number, data in blocks.items():
            if copies_on_write(self._disk) and self._own(fd, number) == data:
                continue
            if data == ZERO_BLOCK:
                self._disk.punch(fd, number * BLOCK_SIZE, BLOCK_SIZE)
            else:
                write_all(self._disk, fd, data, number * BLOCK_SIZE)


@contextmanager
def _opened(disk: Disk, path: str) -> Iterator[int | None]:
    """Open a file to read what the disk has; None if it is not there (OSError)."""
    fd = None
    with suppress(FileNotFoundError):
        fd = disk.open(path)
    try:
        if fd is not None:
            # After a failed sync the kernel calls pages clean that it never wrote (I5).
            disk.drop_cache(fd)
        yield fd
    finally:
        if fd is not None:
            disk.close(fd)


def _read_all(disk: Disk, fd: int) -> tuple[bytes, int]:
    """Read a whole file, and count its unreadable blocks, which are zeros (OSError)."""
    pieces: list[bytes] = []
    unreadable = 0
    while not pieces or len(pieces[-1]) == _PIECE:
        piece, bad = read_around(disk, fd, _PIECE, len(pieces) * _PIECE)
        pieces.append(piece)
        unreadable += len(bad)
    return b"".join(pieces), unreadable


def _in_order(frames: Collection[Frame]) -> tuple[list[tuple[int, Entry]], bool]:
    """Return the numbered entries from the floor on, and whether durable ones are missing."""
    if not frames:
        return [], True
    last = max(frames, key=lambda frame: frame.end)
    found = {n: entry for frame in frames for n, entry in enumerate(frame.entries, frame.first)}
    is_whole = all(n in found for n in range(max(last.begin, last.floor), last.end))
    # Half an append would give an object a version without naming all of its blocks.
    numbers = range(last.floor, last.end if is_whole else last.begin)
    entries = [(n, found[n]) for n in numbers if n in found]
    return entries, len(entries) < len(numbers)


def _unrevoked(entries: Collection[tuple[int, Entry]]) -> dict[int, list[Entry]]:
    void: dict[int, int] = {}
    for _, entry in entries:
        if entry.block == REVOKE:
            void[entry.oid] = max(entry.version, void.get(entry.oid, 0))
    objects: dict[int, list[Entry]] = {}
    for number, entry in entries:
        if entry.block != REVOKE and number >= void.get(entry.oid, 0):
            objects.setdefault(entry.oid, []).append(entry)
    return objects
