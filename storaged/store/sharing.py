"""Sharing of blocks between objects: making copies, and giving heirs blocks of their own.

Always holds:
- Before a block changes on disk, each heir gets a durable copy of its current bytes: data first,
  then the header. The exception is an heir that expects exactly the new content: the block is
  being repaired, and it keeps inheriting it. A deleted base stays for its heirs (retired.py).
- Sources are resolved when a copy is made, so an heir names the object that really holds a block,
  and a read through any number of copies is one table lookup.
- A block that an heir names is also claimed by its holder's header on disk. Otherwise, after a
  crash, the holder could consider that part of its file unused and overwrite it.
- Copied blocks may use the reserve, so that a resync works on a full disk (I14).
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple
from weakref import WeakValueDictionary

from sheepfs.core.errors import CorruptError, ObjectNotFoundError, RecoveringError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, format_oid
from sheepfs.core.runs import ranges
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import WITHHELD_HOLE
from storaged.store.directory import DataDirectory
from storaged.store.disk import check_descriptors, read_error, write_all
from storaged.store.entry import OpenFile, Overlay, StoredObject, base_named
from storaged.store.format import EMPTY_TABLE, MAX_BASES, SUMS, Sources

log = logging.getLogger(__name__)
_ALL = SUMS[BLOCKS_PER_OBJECT]
_UNREADABLE = _ALL.pack(*[1] * BLOCKS_PER_OBJECT)
"""Stands in for a lost table: no data matches it."""
_PLUS_ONE = bytes([*range(1, 256), 0])


class Copy(NamedTuple):
    """What a new object takes from others.

    Attributes:
        table: the checksums of its blocks.
        overlay: where they lie; None if it inherits nothing.
        own: (block number, bytes) of those that are to be written to its own file.
    """

    table: bytearray
    overlay: Overlay | None
    own: list[tuple[int, Buffer]]


class Sharing:
    """Shares and unshares blocks. Its methods block; each says which thread may call it."""

    def __init__(self, directory: DataDirectory) -> None:
        self._disk = directory.disk
        self._health = directory.health
        self._catalog = directory.catalog
        self._files = directory.files
        self._reader = directory.reader
        self._tracker = directory.tracker
        self._marks = directory.marks
        self._retired = directory.retired
        self._quarantined = directory.quarantined_heirs
        self._allow_packs = directory.allow_packs
        self._locks: WeakValueDictionary[int, threading.RLock] = WeakValueDictionary()
        self._locks_lock = threading.Lock()

    def _lock_of(self, oid: int) -> threading.RLock:
        with self._locks_lock:
            return self._locks.setdefault(oid, threading.RLock())

    @contextmanager
    def rewriting(self, entry: StoredObject) -> Iterator[None]:
        """Keep an object's file open, and its bases as they are, while its sources change.

        The loop may unshare an heir that a thread works on, when it cannot await the thread.
        """
        with self._lock_of(entry.oid):
            self._files.pin(entry)
            try:
                yield
            finally:
                self._files.unpin(entry)

    # -- making copies ----------------------------------------------------------------------

    def copy_of(self, base: int) -> Copy:
        """Return what a copy of a good object consists of. Raises as `Reader.read`."""
        entry = self._catalog.good(base)
        file = entry.file or self._files.acquire(entry)
        entry.used = True
        if file.overlay is not None and file.overlay.pending != {}:
            self._files.sync(entry)
            file.overlay.pending = {}
        sums = _ALL.unpack(file.table)
        bases = [base]
        sources = bytearray(BLOCKS_PER_OBJECT)
        if file.overlay is not None:
            bases += file.overlay.bases
            sources = file.overlay.sources
        if len(bases) <= MAX_BASES:
            return Copy(bytearray(file.table), _overlay_on(bases, sources, sums), [])
        numbers = [sources[i] + 1 if entry_sum else 0 for i, entry_sum in enumerate(sums)]
        try:
            return self._made_of(bytearray(file.table), numbers, bases)
        except OSError as error:
            raise read_error(error, f"read of object {format_oid(base)}") from error

    def compose(self, oid: int, wanted: Sources, trusted: Iterable[int], sums: bytes = b"") -> Copy:
        """Find the blocks of a peer's object that local objects have, for `inherit`. Blocks.

        `wanted` is the peer's `layout`. Blocks are inherited only from `trusted` objects, which
        equal the peer's, and from packs, with the checksums in the peer's table `sums`.
        A trusted base that is no object here is a retired one, which may yet have to be filled.
        Raises NoSpaceError, DiskError.
        """
        allowed = set(trusted)
        table = bytearray(EMPTY_TABLE)
        numbers = [0] * BLOCKS_PER_OBJECT
        bases: list[int] = []
        places: dict[int, int] = {}
        for number, layer in enumerate(wanted.layers, 1):
            base = base_named(oid, layer)
            known: Buffer = sums
            overlay = None
            if is_pack(base):
                self._allow_packs()
            elif base not in allowed or base == oid:
                continue
            elif base not in self._catalog:
                known = _UNREADABLE
            elif file := self._good(base):
                known, overlay = file.table, file.overlay
            else:
                continue
            for i, source in enumerate(wanted.sources):
                if source != number:
                    continue
                holder = base
                if overlay is not None and overlay.sources[i]:
                    holder = overlay.bases[overlay.sources[i] - 1]
                if known[i * 8 : i * 8 + 8] == bytes(8) or holder == oid:
                    continue
                table[i * 8 : i * 8 + 8] = known[i * 8 : i * 8 + 8]
                if holder not in places:
                    bases.append(holder)
                    places[holder] = len(bases)
                numbers[i] = places[holder]
        try:
            return self._made_of(table, numbers, bases)
        except OSError as error:
            raise read_error(error, f"read of what {format_oid(oid)} inherits") from error

    def _good(self, base: int) -> OpenFile | None:
        entry = self._catalog.get(base)
        if entry is None or entry.state:
            return None
        try:
            return entry.file or self._files.acquire(entry)
        except SheepError as error:
            log.info("nothing is inherited from %s: %s", format_oid(base), error)
            return None

    def _made_of(self, table: bytearray, numbers: Sequence[int], bases: Sequence[int]) -> Copy:
        """Drop unused bases, and the least used ones if there are too many (OSError)."""
        uses = Counter(numbers)
        uses.pop(0, None)
        if not uses:
            return Copy(table, None, [])
        # Packs stay: a copy must not need their shards (C7).
        kept = sorted(uses, key=lambda n: (not is_pack(bases[n - 1]), -uses[n]))[:MAX_BASES]
        rename = {number: place for place, number in enumerate(sorted(kept), 1)}
        own: list[tuple[int, Buffer]] = []
        if len(uses) > MAX_BASES:
            for i, number in enumerate(numbers):
                if number and number not in rename:
                    holder = self._reader.base_file(bases[number - 1], True)
                    if holder is None:
                        # Stays unreadable: the table says what should be there.
                        continue
                    (block,) = self._reader.raw(holder.fd, None, i, 1)
                    if block is not None and SUMS[1].unpack_from(table, i * 8)[0] != WITHHELD_HOLE:
                        own.append((i, block))
        sources = bytearray(rename.get(number, 0) for number in numbers)
        return Copy(table, Overlay(sources, [bases[n - 1] for n in sorted(kept)], None), own)

    # -- unsharing --------------------------------------------------------------------------

    def before_change(self, entry: StoredObject, blocks: Sequence[int] | None = None) -> None:
        """Give an object's heirs their own copies of its blocks, or just of `blocks`. Loop only.

        Raises NoSpaceError, DiskError.
        """
        file = entry.file
        if blocks is None or file is None:
            self._retired.release(entry, entry.bases)
        elif (overlay := file.overlay) and (lost := {overlay.sources[i] for i in blocks} - {0}):
            self._retired.release(entry, [overlay.bases[number - 1] for number in lost])
        self._preserve(entry, range(BLOCKS_PER_OBJECT) if blocks is None else blocks)
        for heir in self._catalog.dependents(entry.oid):
            self._marks.mark([heir])
            self.unshare(heir, entry.oid, blocks)

    def _preserve(self, entry: StoredObject, blocks: Sequence[int], table: bytes = b"") -> None:
        try:
            self._quarantined.preserve(entry.oid, entry.path, blocks, table)
        except OSError as error:
            raise self._health.refuse(error, f"heirs of {format_oid(entry.oid)}") from error

    def has_heirs(self, oid: int) -> bool:
        """Return whether an object or a copy in quarantine may inherit from a base. May block."""
        try:
            return bool(self._catalog.dependents(oid) or self._quarantined.of(oid))
        except OSError as error:
            raise self._health.refuse(error, f"heirs of {format_oid(oid)}") from error

    def before_patch(self, entry: StoredObject, blocks: Sequence[int], table: bytes) -> None:
        """Like `before_change`, but blocks that the patch repairs for an heir stay shared.

        `table`: the checksums that the object will have.
        """
        self._preserve(entry, blocks, table)
        for oid in self._catalog.dependents(entry.oid):
            # The table of an heir that a thread is accepting says nothing yet.
            with self._lock_of(oid):
                self._before_patch(oid, entry.oid, blocks, table)

    def _before_patch(self, oid: int, base: int, blocks: Sequence[int], table: bytes) -> None:
        heir = self._catalog.get(oid)
        file = None if heir is None else self._open(heir)
        if file is None or file.overlay is None:
            return
        expected = file.table
        others = [i for i in blocks if expected[i * 8 : i * 8 + 8] != table[i * 8 : i * 8 + 8]]
        if _inherits(file.overlay, base, others, blocks):
            self._marks.mark([oid])
            self.unshare(oid, base, others)

    def open_heirs(self, oid: int) -> None:
        """Load the tables of an object's heirs, so that the loop need not. Blocks."""
        for heir in self._catalog.dependents(oid):
            entry = self._catalog.get(heir)
            if entry is not None and entry.file is None:
                with suppress(SheepError):
                    self._files.acquire(entry)

    def unshare(self, oid: int, base: int, blocks: Sequence[int] | None = None) -> None:
        """Give a marked object its own copy of all it inherits from `base`, durably. Blocks.

        Nothing else may change the object meanwhile. Afterwards it is independent of `base`.
        Changing `base` unshares any remaining heirs.

        Args:
            blocks: only these blocks.

        Raises:
            RetryableError: the object is not marked (any more); nothing changed.
            NoSpaceError: the disk is full; nothing changed.
            DiskError: the disk failed; the store is out of use.
        """
        self._health.check()
        entry = self._catalog.get(oid)
        if entry is not None and base in entry.bases:
            with self.rewriting(entry):
                self._unshare(entry, base, blocks)

    def _unshare(self, entry: StoredObject, base: int, blocks: Sequence[int] | None) -> None:
        file = self._open(entry)
        overlay = file.overlay if file is not None else None
        if file is None or overlay is None or base not in overlay.bases:
            if blocks is None:
                self._catalog.set_bases(entry, tuple(b for b in entry.bases if b != base))
            return
        number = overlay.bases.index(base) + 1
        wanted = [
            i
            for i in (range(BLOCKS_PER_OBJECT) if blocks is None else blocks)
            if overlay.sources[i] == number
        ]
        # Before the first flush the header on disk may name any base.
        if wanted or overlay.pending is None or number in overlay.former():
            # Only an unclean object's file stays open.
            self._tracker.changing(entry)
            file = self._open(entry)
            if file is None or file.overlay is None:
                raise RecoveringError(f"object {format_oid(entry.oid)} was deleted during a copy")
            self._take_over(entry, file, file.overlay, wanted)
        if blocks is None:
            overlay = file.overlay
            self._catalog.set_bases(entry, overlay.used() if overlay is not None else ())

    def _open(self, entry: StoredObject) -> OpenFile | None:
        """Open an heir; None if its own header is lost, and with it what it inherits."""
        for _ in range(2):
            try:
                return entry.file or self._files.acquire(entry)
            except RecoveringError:
                continue  # Its header had an unexpected version, which the entry has now adopted.
            except CorruptError:
                return self._without_table(entry)
            except ObjectNotFoundError:
                return None
        raise RecoveringError(f"object {format_oid(entry.oid)} changed meanwhile")

    def _without_table(self, entry: StoredObject) -> OpenFile | None:
        """Open an object whose table is damaged; peers may yet tell which blocks are good."""
        try:
            fd = self._disk.open(entry.path)
        except OSError as error:
            check_descriptors(error, f"object {format_oid(entry.oid)}")
            log.error("object %s: what it inherits is lost: %s", format_oid(entry.oid), error)
            return None
        try:
            overlay = self._files.overlay_of(entry, fd)
        except (OSError, CorruptError) as error:
            self._disk.close(fd)
            if isinstance(error, OSError):
                check_descriptors(error, f"a base of {format_oid(entry.oid)}")
            log.error("object %s: what it inherits is lost: %s", format_oid(entry.oid), error)
            return None
        return self._files.adopt(entry, fd, bytearray(_UNREADABLE), overlay)

    def _take_over(
        self, entry: StoredObject, file: OpenFile, overlay: Overlay, wanted: Sequence[int]
    ) -> None:
        """Copy inherited blocks to the object's file, durably, then update the header."""
        sums = _ALL.unpack(file.table)
        holes = [i for i in wanted if sums[i] == WITHHELD_HOLE]
        copied = list(holes)
        written = False
        try:
            for first, end in ranges(holes):
                self._disk.punch(file.fd, first * BLOCK_SIZE, (end - first) * BLOCK_SIZE)
            for first, end in ranges(i for i in wanted if sums[i] != WITHHELD_HOLE):
                blocks = self._reader.raw(file.fd, overlay, first, end - first)
                for i, block in enumerate(blocks, first):
                    # A block that is already lost is skipped, and stays unreadable.
                    if block is not None:
                        write_all(self._disk, file.fd, block, i * BLOCK_SIZE)
                        copied.append(i)
            written = True
            self._health.sync(self._disk.fdatasync, file.fd)
            file.sequence += 1
            try:
                # The loop may patch a base before the header is synced.
                overlay.released.update({overlay.sources[i] for i in copied})
                for i in copied:
                    overlay.sources[i] = 0
                overlay.end_pending()
            finally:
                file.sequence += 1
            self._catalog.grow(entry, len(copied) - len(holes))
            self._files.write_meta(entry, file)
            self._health.sync(self._disk.fdatasync, file.fd)
            overlay.released = set()
        except OSError as error:
            failed = self._health.fail if written else self._health.refuse
            raise failed(error, f"copy of blocks to {format_oid(entry.oid)}") from error


def _overlay_on(bases: Sequence[int], sources: bytearray, sums: Sequence[int]) -> Overlay | None:
    """Do what `_made_of` does for a copy of `bases[0]`, without a loop over the blocks.

    `sources` and `sums` are those of that object, and the other `bases` are its own.
    """
    numbers = sources.translate(_PLUS_ONE)
    if 0 in sums:
        has_data = int.from_bytes(bytes(map(bool, sums))) * 0xFF
        numbers[:] = (int.from_bytes(numbers) & has_data).to_bytes(BLOCKS_PER_OBJECT)
    kept = bytes(number for number in range(1, len(bases) + 1) if number in numbers)
    if not kept:
        return None
    rename = bytes.maketrans(kept, _PLUS_ONE[: len(kept)])
    return Overlay(numbers.translate(rename), [bases[number - 1] for number in kept], None)


def _inherits(overlay: Overlay, base: int, blocks: Sequence[int], stored: Sequence[int]) -> bool:
    """Return whether an heir inherits any of `blocks` from `base`, or, on disk, any of `stored`.

    The header on disk may still name the base for blocks written since the last flush. Only the
    table on disk knows what those should contain.
    """
    if base not in overlay.bases:
        return False
    number = overlay.bases.index(base) + 1
    # In this order: a thread adds to `released` before it changes `sources` or `pending`.
    if any(overlay.sources[i] == number for i in blocks):
        return True
    pending = overlay.pending
    return pending is None or number in map(pending.get, stored) or number in overlay.released
