"""Reading: every byte is checked against the object's table before anyone sees it (I11).

Always holds:
- A mismatch is damage only if the open file's sequence number shows that no write overlapped the
  read. Otherwise the read is retried.
- A hole is zeros because the table says so; the disk is not read.
- An inherited block is checked against the heir's table, not the base's. If its base is gone it is
  damaged, never zeros (I3).
- So is a packed block, which must have been fetched (packed.py). `check` skips it.
- An unreadable block is treated like a checksum mismatch.
- `check` bypasses the page cache, except for unflushed data. It leaves a cold object cold: neither
  its file nor its pages evict those that clients use.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import (
    CorruptError,
    RecoveringError,
    RetryableError,
    SheepError,
    UsageError,
)
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE, format_oid
from sheepfs.core.runs import runs
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import TAG, WithheldError, is_intact, is_tagged, withholds
from storaged.store.disk import Disk, DiskHealth, check_descriptors, read_around, read_error
from storaged.store.entry import OpenFile, Overlay, StoredObject, name_of
from storaged.store.format import (
    META_SIZE,
    SUMS,
    TABLE_SIZE,
    UNKNOWN_SUM,
    ZERO_BLOCK,
    Sources,
    bitmap_of,
    block_sum,
    block_sums,
    mismatches,
)
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.open_files import OpenFiles
from storaged.store.packed import PackedBlocks, PackLostError
from storaged.store.retired import RetiredBases, open_base

log = logging.getLogger(__name__)
_NOTHING = bytes(OBJECT_SIZE)
_ZEROS = memoryview(_NOTHING)
_TRIES = 64
"""Attempts at a read that races with writes, before RetryableError is raised."""
_CHUNK = 256
"""Blocks of a whole object that are read at once."""
_CHUNK_TRIES = 4
"""Attempts at a chunk that races with writes, before the object is looked up again."""
_ONE_SUM = SUMS[1].unpack_from
HOLE = -1
MISSING = -1
"""Placeholder checksum of an unreadable block; never a real checksum."""


class Checked(NamedTuple):
    """What a check found.

    Attributes:
        blocks: numbers of the blocks whose data is not what the table says.
        is_header_bad: header or table on disk differ from those in memory.
        read_bytes: bytes read, excluding holes.
        has_tags: some blocks may be withheld; those are not among `blocks`.
    """

    blocks: tuple[int, ...]
    is_header_bad: bool
    read_bytes: int
    has_tags: bool = False

    @property
    def is_good(self) -> bool:
        """Whether nothing is wrong."""
        return not (self.blocks or self.is_header_bad)


class Reader:
    """Reads objects. Every method but `read(wait=False)` may be called from any thread."""

    def __init__(
        self,
        disk: Disk,
        health: DiskHealth,
        catalog: ObjectCatalog,
        files: OpenFiles,
        retired: RetiredBases,
    ) -> None:
        self._disk = disk
        self._health = health
        self._catalog = catalog
        self._files = files
        self._retired = retired
        self.packed = PackedBlocks()

    def read(self, oid: int, offset: int, length: int, *, wait: bool) -> list[Buffer] | None:
        """Read a range of an object, checked.

        Args:
            wait: False is for the loop and returns None if the read would block; call again with
                True in a thread. True blocks.

        Returns:
            Buffers that concatenate to `length` bytes.

        Raises:
            ObjectNotFoundError: there is no such object.
            RecoveringError: it is a suspect.
            CorruptError: checksums do not match, or the disk cannot read it (`blocks` says which; a
                peer has them).
            DiskError: the disk has failed.
            PacksNeededError: blocks must be fetched first.
            RetryableError: every attempt raced with a write.
            UsageError: the range is empty or not within 4 MiB.
        """
        entry = self._catalog.get(oid)
        if entry is None or entry.state or self._health.failed is not None:
            raise self._catalog.refusal(oid)
        end = offset + length
        if not 0 <= offset < end <= OBJECT_SIZE:
            raise UsageError(f"range {offset}+{length} is not within an object")
        first = offset // BLOCK_SIZE
        count = -(-end // BLOCK_SIZE) - first
        entry.used = True
        file = entry.file
        if file is not None and length == BLOCK_SIZE and count == 1:
            try:
                if block := self._block(file, first, wait):
                    return [block]
            except BlockingIOError:
                if not wait:
                    return None
        pieces: list[Buffer]
        if wait:
            pieces = self.read_blocks(entry, first, count)
        else:
            if file is None:
                self._files.evict()
                return None
            sums = SUMS[count].unpack_from(file.table, first * 8)
            try:
                found = self._pieces(file, first, sums, False)
            except OSError as error:
                raise self.failed(oid, error) from error
            if found is None:
                return None
            pieces, bad = found
            if bad:
                raise self._corrupt(entry, bad)
        skip = offset - first * BLOCK_SIZE
        surplus = (first + count) * BLOCK_SIZE - end
        if skip:
            pieces[0] = pieces[0][skip:]
        if surplus:
            pieces[-1] = pieces[-1][:-surplus]
        return pieces

    def locate(self, oid: int, number: int) -> tuple[OpenFile, int] | None:
        """Return the open file that has a block, and its table entry: 0 for a hole. Loop only.

        None: only `read` can tell. A caller that finds another checksum must call `read` too.
        """
        entry = self._catalog.get(oid)
        if entry is None or entry.state or self._health.failed is not None:
            return None
        entry.used = True
        file = entry.file
        if file is None or file.sequence & 1:
            return None
        (expected,) = _ONE_SUM(file.table, number * 8)
        overlay = file.overlay
        if expected and overlay is not None and (source := overlay.sources[number]):
            file = self.base_file(overlay.bases[source - 1], False)
        return None if file is None else (file, expected)

    def pack_of(self, oid: int, number: int) -> int:
        """Return the pack that a block of an open object lies in; else 0. Loop only."""
        entry = self._catalog.get(oid)
        file = None if entry is None else entry.file
        return file.overlay.packed((number,)).get(number, 0) if file and file.overlay else 0

    def _block(self, file: OpenFile, number: int, wait: bool) -> Buffer | None:
        """Return one good block of the object's own file: the fast path of the most common read.

        None: the slow path is needed (a hole, an inherited or bad block, an error).
        Raises BlockingIOError: it is cold, and `wait` is False.
        """
        (expected,) = _ONE_SUM(file.table, number * 8)
        if not expected or (file.overlay is not None and file.overlay.sources[number]):
            return None
        block: Buffer
        try:
            if wait:
                block = self._disk.pread(file.fd, BLOCK_SIZE, number * BLOCK_SIZE)
            else:
                block = bytearray(BLOCK_SIZE)
                self._disk.pread_nowait(file.fd, block, number * BLOCK_SIZE)
        except BlockingIOError:
            raise
        except OSError:
            return None
        # A short read does not match either.
        return block if xxh3_64_intdigest(block) == expected else None

    def read_blocks(self, entry: StoredObject, first: int, count: int) -> list[Buffer]:
        """Read whole blocks. Blocks. Raises as `read`."""
        oid = entry.oid
        for _ in range(_TRIES):
            file = entry.file or self._files.acquire(entry)
            sequence = file.sequence
            sums = SUMS[count].unpack_from(file.table, first * 8)
            try:
                found = self._pieces(file, first, sums, True)
            except OSError as error:
                raise self.failed(oid, error) from error
            if found is not None:
                pieces, bad = found
                if not bad:
                    return pieces
                if self.settled(entry, file, sequence):
                    raise self._corrupt(entry, bad)
            entry = self._catalog.good(oid)
        raise RetryableError(f"object {format_oid(oid)} changes too fast to be read")

    def extents(self, oid: int) -> bytes:
        """Return the 128-byte bitmap of blocks that may hold data. May block. Raises as `read`."""
        return bitmap_of(SUMS[BLOCKS_PER_OBJECT].unpack(self.sums(oid)))

    def sums(self, oid: int) -> bytes:
        """Return the 8 KiB table of a good object; blocks unless it is open. Raises as `read`."""
        return bytes(self._good(oid).table)

    def layout(self, oid: int) -> Sources:
        """Return where a good object's blocks lie; blocks unless it is open. Raises as `read`."""
        overlay = self._good(oid).overlay
        if overlay is None:
            return Sources(bytes(BLOCKS_PER_OBJECT), ())
        return Sources(bytes(overlay.sources), tuple(map(name_of, overlay.bases)))

    def packed_blocks(
        self, overlay: Overlay | None, blocks: Iterable[int]
    ) -> dict[int, Buffer | None]:
        """Return those of some blocks that are packed, unchecked. Raises PacksNeededError."""
        return {} if overlay is None else self.packed.blocks(overlay.packed(blocks))

    def packed_sums(self, entry: StoredObject, overlay: Overlay | None) -> dict[int, int]:
        """Return the checksum of each packed block. Blocks. Raises PacksNeededError.

        A suspect's table does not tell: it may have the checksum of a write that was lost.
        """
        packed = {} if overlay is None else overlay.packed()
        if packed and not entry.state:
            with suppress(CorruptError, RecoveringError):
                table = SUMS[BLOCKS_PER_OBJECT].unpack(self._files.peek(entry).table)
                return {i: table[i] for i in packed}
        return self.packed.sums(packed)

    def withheld(self, oid: int) -> dict[int, int]:
        """Return the real checksum of each withheld block. Blocks. Raises as `read`."""
        file = self._files.peek(self._catalog.good(oid))
        found = self.withheld_blocks(oid, file, range(BLOCKS_PER_OBJECT))
        return {i: block_sum(block) for i, block in found.items()}

    def withheld_blocks(self, oid: int, file: OpenFile, blocks: Iterable[int]) -> dict[int, Buffer]:
        """Return those of some blocks that are withheld. Blocks. Raises as `read`."""
        if TAG not in file.table:
            return {}
        table = SUMS[BLOCKS_PER_OBJECT].unpack(file.table)
        tagged = [i for i in blocks if is_tagged(table[i])]
        packed = self.packed_blocks(file.overlay, tagged)
        try:
            stored = self.raw(file.fd, file.overlay, 0, BLOCKS_PER_OBJECT) if tagged else []
        except OSError as error:
            raise self.failed(oid, error) from error
        found = ((i, packed.get(i) or stored[i] or ZERO_BLOCK) for i in tagged)
        return {i: block for i, block in found if withholds(table[i], block_sum(block))}

    def _good(self, oid: int) -> OpenFile:
        entry = self._catalog.good(oid)
        return entry.file or self._files.acquire(entry)

    def _pieces(
        self, file: OpenFile, first: int, sums: tuple[int, ...], wait: bool
    ) -> tuple[list[Buffer], list[int]] | None:
        """Read blocks from `first` on; return them and the numbers of those that do not match.

        None: not all is in memory and `wait` is False. Raises OSError.
        """
        if file.overlay is not None:
            return self._overlay_pieces(file, file.overlay, first, sums, wait)
        if 0 not in sums:
            data = self._fetch(file.fd, first, len(sums), wait)
            if data is None:
                return None
            bad = mismatches(data, sums)
            return [data], [first + i for i in bad] if bad else bad
        pieces: list[Buffer] = []
        wrong: list[int] = []
        for start, end, is_data in runs(sums, bool):
            if not is_data:
                pieces.append(_ZEROS[: (end - start) * BLOCK_SIZE])
                continue
            data = self._fetch(file.fd, first + start, end - start, wait)
            if data is None:
                return None
            wrong += [first + start + i for i in mismatches(data, sums[start:end])]
            pieces.append(data)
        return pieces, wrong

    def _overlay_pieces(
        self, file: OpenFile, overlay: Overlay, first: int, sums: tuple[int, ...], wait: bool
    ) -> tuple[list[Buffer], list[int]] | None:
        """Like `_pieces`, where some blocks are in other objects' files."""
        sources = overlay.sources[first : first + len(sums)]
        places = [source if entry else HOLE for source, entry in zip(sources, sums, strict=True)]
        pieces: list[Buffer] = []
        wrong: list[int] = []
        packed: Mapping[int, Buffer | None] = {}
        for start, end, place in runs(places):
            if place == HOLE:
                pieces.append(_ZEROS[: (end - start) * BLOCK_SIZE])
                continue
            if place and is_pack(overlay.bases[place - 1]):
                packed = packed or self.packed_blocks(overlay, range(first, first + len(sums)))
                blocks = (packed.get(first + i) or ZERO_BLOCK for i in range(start, end))
                pieces.append(joined := memoryview(b"".join(blocks)))
                wrong += [first + start + i for i in mismatches(joined, sums[start:end])]
                continue
            holder = file if not place else self.base_file(overlay.bases[place - 1], wait)
            if holder is None:
                if not wait:
                    return None
                wrong += range(first + start, first + end)
                continue
            data = self._fetch(holder.fd, first + start, end - start, wait)
            if data is None:
                return None
            wrong += [first + start + i for i in mismatches(data, sums[start:end])]
            pieces.append(data)
        return pieces, wrong

    def base_file(self, oid: int, wait: bool) -> OpenFile | None:
        """Return a base's file; only its descriptor may be used. May block with `wait`.

        None if it is gone or cannot be opened, or if it is not open and `wait` is False.
        Raises NoDescriptorsError.
        """
        entry = self._catalog.get(oid)
        try:
            if entry is None:
                return self._retired.file(oid, wait)
            entry.used = True
            file = entry.file
            if file is not None or not wait:
                return file
            with suppress(SheepError):
                return self._files.acquire(entry)
            # Heirs do not depend on the base's header.
            return OpenFile(open_base(self._disk, entry.path), bytearray(), self._disk.close)
        except FileNotFoundError:
            return None
        except OSError as error:
            check_descriptors(error, f"object {format_oid(oid)}")
            log.error("object %s cannot be opened: %s", format_oid(oid), error)
            return None

    def raw(self, fd: int, overlay: Overlay | None, first: int, count: int) -> list[Buffer | None]:
        """Read own or inherited blocks, unchecked; None for each that is unavailable.

        It is packed, its base is gone, or the disk cannot read it. Blocks. Raises OSError.
        """
        places = bytes(count) if overlay is None else overlay.sources[first : first + count]
        result: list[Buffer | None] = []
        for start, end, place in runs(places):
            size = end - start
            holder: OpenFile | None = None
            if place and overlay is not None:
                holder = self.base_file(overlay.bases[place - 1], True)
                if holder is None:
                    result += [None] * size
                    continue
            data, bad = self._read_around(fd if holder is None else holder.fd, first + start, size)
            data = data.ljust(size * BLOCK_SIZE, b"\0")
            if place and overlay is not None and overlay.bases[place - 1] not in self._catalog:
                # A hole in a retired base is a block that it lacks (I3).
                bad += [i for i in range(size) if data.startswith(ZERO_BLOCK, i * BLOCK_SIZE)]
            view, lost = memoryview(data), set(bad)
            result += [
                None if i in lost else view[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE]
                for i in range(size)
            ]
        return result

    def disk_sums(self, fd: int, overlay: Overlay | None, first: int, count: int) -> list[int]:
        """Return the table entries that the data on disk should have; `MISSING` if it is not there.

        It is packed, its base is gone, or the disk cannot read it. Blocks. Raises OSError.
        """
        if overlay is None:
            data, bad = self._read_around(fd, first, count)
            if not bad and _NOTHING.startswith(data):
                return [0] * count  # Most of a thin disk: comparing is cheaper than summing.
            sums = block_sums(memoryview(data.ljust(count * BLOCK_SIZE, b"\0")))
            for i in bad:
                sums[i] = MISSING
            return sums
        blocks = self.raw(fd, overlay, first, count)
        return [MISSING if block is None else block_sum(block) for block in blocks]

    def disk_table(
        self, fd: int, overlay: Overlay | None, packed: Mapping[int, int] | None = None
    ) -> bytearray:
        """Return the table that the data on disk should have, with `UNKNOWN_SUM` for `MISSING`.

        `packed`: the checksums of packed blocks. Blocks. Raises OSError.
        """
        table = bytearray(TABLE_SIZE)
        for first in range(0, BLOCKS_PER_OBJECT, _CHUNK):
            sums = self.disk_sums(fd, overlay, first, _CHUNK)
            if MISSING in sums:
                sums = [UNKNOWN_SUM if found == MISSING else found for found in sums]
            SUMS[_CHUNK].pack_into(table, first * 8, *sums)
        for i, checksum in (packed or {}).items():
            SUMS[1].pack_into(table, i * 8, checksum)
        return table

    # -- checking ---------------------------------------------------------------------------

    def check(self, oid: int) -> Checked:
        """Check all of a good object: its data, header and table, on the disk. Blocks.

        Raises as `read`.
        """
        for _ in range(_TRIES):
            found = self._check_once(self._catalog.good(oid))
            if found is not None:
                return found
        raise RetryableError(f"object {format_oid(oid)} changes too fast to be checked")

    def _check_once(self, entry: StoredObject) -> Checked | None:
        opened = entry.opened
        file = self._files.peek(entry)
        is_open = entry.file is file

        def settled(sequence: int) -> bool:
            if is_open:
                return self.settled(entry, file, sequence)
            return (
                entry.file is None
                and entry.opened == opened
                and self._catalog.get(entry.oid) is entry
            )

        try:
            if not entry.changed:
                self._disk.drop_cache(file.fd)
            # A retired base has no check of its own.
            for base in self._retired.charged_to(entry.oid):
                if holder := self.base_file(base, True):
                    self._disk.drop_cache(holder.fd)
            # Opening a file checks header and table, so only a cached one needs this.
            is_header_bad = is_open and not self._files.is_as_written(entry, file)
            blocks = self._bad_blocks(file, settled)
            if not is_open:
                self._disk.drop_cache(file.fd)
        except OSError as error:
            raise self.failed(entry.oid, error) from error
        if blocks is None:
            return None
        data = BLOCKS_PER_OBJECT - SUMS[BLOCKS_PER_OBJECT].unpack(file.table).count(0)
        data -= len(file.overlay.packed()) if file.overlay else 0
        return Checked(
            tuple(blocks), is_header_bad, data * BLOCK_SIZE + META_SIZE, TAG in file.table
        )

    def _bad_blocks(self, file: OpenFile, settled: Callable[[int], bool]) -> list[int] | None:
        """Return the blocks that do not match; None if something was written (OSError)."""
        bad: list[int] = []
        for first in range(0, BLOCKS_PER_OBJECT, _CHUNK):
            for _ in range(_CHUNK_TRIES):
                sequence = file.sequence
                sums = SUMS[_CHUNK].unpack_from(file.table, first * 8)
                found = self.disk_sums(file.fd, file.overlay, first, _CHUNK)
                differs = [i for i in range(_CHUNK) if found[i] != sums[i]]
                wrong = [first + i for i in differs if not is_intact(sums[i], found[i])]
                packed = file.overlay.packed(wrong) if file.overlay else {}
                wrong = [i for i in wrong if i not in packed]
                if not wrong or settled(sequence):
                    break
            else:
                return None
            bad += wrong
        return bad

    # -- parts ------------------------------------------------------------------------------

    def _fetch(self, fd: int, first: int, count: int, wait: bool) -> memoryview | None:
        length = count * BLOCK_SIZE
        if wait:
            # Unreadable blocks come back as zeros, and never match: zero blocks are not read.
            return memoryview(self._read_around(fd, first, count)[0])
        buffer = bytearray(length)
        try:
            if self._disk.pread_nowait(fd, buffer, first * BLOCK_SIZE) != length:
                return None
        except OSError:
            return None  # Cold, or an error that the retry in a thread will diagnose.
        return memoryview(buffer)

    def _read_around(self, fd: int, first: int, count: int) -> tuple[bytes, list[int]]:
        """Read blocks of one file; zeros, and their numbers, for those that the disk cannot read.

        Blocks. Raises OSError.
        """
        data, bad = read_around(self._disk, fd, count * BLOCK_SIZE, first * BLOCK_SIZE)
        self._health.unreadable += len(bad)
        return data, bad

    def settled(self, entry: StoredObject, file: OpenFile, sequence: int) -> bool:
        """Return whether nothing was written since `sequence` was read."""
        return (
            not sequence & 1
            and file.sequence == sequence
            and entry.file is file
            and self._catalog.get(entry.oid) is entry
        )

    def _corrupt(self, entry: StoredObject, bad: Sequence[int]) -> CorruptError:
        oid = entry.oid
        text = ", ".join(map(str, bad[:8])) + (", …" if len(bad) > 8 else "")
        file = entry.file
        if file is not None and all(is_tagged(*_ONE_SUM(file.table, i * 8)) for i in bad):
            return WithheldError(f"object {format_oid(oid)}: block {text} is outdated", bad)
        if file is not None and file.overlay and len(file.overlay.packed(bad)) == len(bad):
            return PackLostError(f"object {format_oid(oid)}: the pack of block {text} is lost", bad)
        entry.damaged = True
        log.error("object %s: checksum mismatch in block %s", format_oid(oid), text)
        return CorruptError(f"object {format_oid(oid)}: checksum mismatch in block {text}", bad)

    def failed(self, oid: int, error: OSError) -> SheepError:
        """Return the error for a read that the disk refused, and log it."""
        log.error("object %s: read failed: %s", format_oid(oid), error)
        return read_error(error, f"read of object {format_oid(oid)}")
