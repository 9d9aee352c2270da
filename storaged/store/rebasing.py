"""Rebasing: taking an object's blocks from a pack, or from an older object, instead.

Always holds:
- No byte, checksum or version changes (C3): a block moves only if it has the expected checksum.
- Only a clean object is rebased, so its header on disk is the one in memory, and the intent log
  has nothing of it.
- The moved blocks are pending (entry.py). So the new bases are durable in the header before any
  source names them, and each mix of old and new sectors is valid.
- A block is punched only when no header on this disk points at it, an heir's included (C3).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

from sheepfs.core.errors import RetryableError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, format_oid
from sheepfs.core.runs import ranges
from sheepfs.core.stripes import is_pack
from sheepfs.core.withheld import WITHHELD_HOLE
from storaged.store.directory import DataDirectory
from storaged.store.disk import read_error
from storaged.store.entry import OpenFile, Overlay, Place, StoredObject
from storaged.store.format import MAX_BASES, SUMS
from storaged.store.sharing import Sharing

_ALL = SUMS[BLOCKS_PER_OBJECT]


class Rebasing:
    """The caller holds an object from before `prepare` until after its flush, and `shed`."""

    def __init__(self, directory: DataDirectory, sharing: Sharing) -> None:
        self._directory = directory
        self._catalog = directory.catalog
        self._files = directory.files
        self._tracker = directory.tracker
        self._sharing = sharing

    def places(self, oid: int) -> dict[int, Place]:
        """Return where each block with data lies. Blocks. Raises as `Reader.read`."""
        file = self._files.peek(self._catalog.good(oid))
        overlay, sums = file.overlay, _ALL.unpack(file.table)
        sources, bases = bytes(BLOCKS_PER_OBJECT), [0]
        if overlay is not None:
            sources, bases = bytes(overlay.sources), [0, *overlay.bases]
        return {
            i: Place(bases[sources[i]], checksum) for i, checksum in enumerate(sums) if checksum
        }

    def bases_of(self, oid: int, blocks: Iterable[int]) -> dict[int, int]:
        """Return the base of each of some blocks, or 0. Blocks. Raises as `Reader.read`."""
        overlay = self._files.peek(self._catalog.good(oid)).overlay
        if overlay is None:
            return dict.fromkeys(blocks, 0)
        bases = [0, *overlay.bases]
        return {i: bases[overlay.sources[i]] for i in blocks}

    def charged(self, oid: int) -> set[int]:
        """Return an object's blocks in the retired bases that are charged to it. As `places`."""
        bases = self._directory.retired.charged_to(oid)
        overlay = self._files.peek(self._catalog.good(oid)).overlay if bases else None
        return set().union(*map(overlay.inherited, bases)) if overlay else set()

    def prepare(self, oid: int, bases: Collection[int]) -> float:
        """Do all that `rebase` would have to wait for. Blocks. Raises as `Reader.read`.

        Returns when the object last changed, for `keep_age`.
        """
        if any(map(is_pack, bases)):
            self._directory.allow_packs()
        self._directory.marks.mark([oid])
        for base in bases:
            with suppress(SheepError):
                self._files.acquire(self._catalog.good(base))
        file = self._files.acquire(self._catalog.good(oid))
        try:
            return self._directory.disk.changed(file.fd)
        except OSError as error:
            raise read_error(error, f"object {format_oid(oid)}") from error

    def changed_at(self, oids: Iterable[int]) -> dict[int, float]:
        """Return when objects last changed, in seconds since 1970, as far as is known. Blocks."""
        disk, times = self._directory.disk, {}
        for entry in filter(None, map(self._catalog.get, oids)):
            with suppress(OSError):
                fd = disk.open(entry.path)
                try:
                    times[entry.oid] = disk.changed(fd)
                finally:
                    disk.close(fd)
        return times

    def keep_age(self, oid: int, changed: float) -> None:
        """Let an object that was only rebased stay as old as it was, if that is easily done.

        Otherwise each base that is packed would put off the packing of all its heirs.
        """
        entry = self._catalog.get(oid)
        if entry is not None and (file := entry.file) is not None:
            with suppress(OSError):
                self._directory.disk.set_changed(file.fd, changed)

    def rebase(self, oid: int, wanted: Mapping[int, Place], filled: Collection[int] = ()) -> None:
        """Move the blocks that can be moved, and forget packs that no block is in. Loop only.

        Durable when the object is flushed. `filled`: blocks whose base the caller holds, and has
        filled with them (shared_blocks.py).

        Raises:
            RetryableError: it is not clean, marked and open, or has too many bases.
            NoSpaceError, DiskError: its header cannot be written.
        """
        entry, file = self._clean(oid)
        sums = _ALL.unpack(file.table)
        packs = set(filter(is_pack, {place.base for place in wanted.values()}))
        moves = {
            block: place.base
            for block, place in wanted.items()
            if sums[block] == place.checksum != 0
            # One of its own takes no room, and must not be counted as freed.
            and (sums[block] != WITHHELD_HOLE or (file.overlay and file.overlay.sources[block]))
            and (place.base in packs or block in filled or self._can_supply(oid, block, place))
        }
        overlay = _moved(file.overlay, moves)
        self._tracker.changing(entry, is_write=True)
        file = self._files.acquire(entry)  # A thread may have closed it until now.
        file.sequence += 1
        file.overlay = overlay
        file.sequence += 1
        self._catalog.grow(entry, -list((overlay.pending or {}).values()).count(0))
        self._directory.retired.release(entry, [overlay.bases[n - 1] for n in overlay.former()])
        self._catalog.set_bases(entry, overlay.used())
        try:
            # Now, because any sync from here on ends the wait of pending blocks.
            self._files.write_meta(entry, file)
        except OSError as error:
            raise self._directory.health.fail(error, f"header of {format_oid(oid)}") from error

    def _can_supply(self, oid: int, block: int, place: Place) -> bool:
        """Return whether an older object has a block durably, as its own."""
        try:
            _, file = self._clean(place.base)
        except SheepError:
            return False
        is_own = file.overlay is None or not file.overlay.sources[block]
        (found,) = SUMS[1].unpack_from(file.table, block * 8)
        return place.base < oid and is_own and found == place.checksum

    def is_unclean(self, oid: int) -> bool:
        """Return whether an object is here, and has to be flushed before `rebase` or `shed`."""
        entry = self._catalog.get(oid)
        return entry is not None and self._tracker.is_unclean(entry)

    def _clean(self, oid: int) -> tuple[StoredObject, OpenFile]:
        entry = self._catalog.good(oid)
        file = entry.file
        if file is None or self._tracker.is_unclean(entry):
            raise RetryableError(f"object {format_oid(oid)} is busy")
        return entry, file

    def shed(self, oid: int, moved: Iterable[int] = ()) -> None:
        """Give back the space of a clean object's packed blocks, and `moved` ones. Loop only.

        Those that the quarantine needs stay. Blocks if other heirs still inherit them.
        Raises RetryableError, NoSpaceError, DiskError.
        """
        entry = self._catalog.good(oid)
        if self._tracker.is_unclean(entry):
            raise RetryableError(f"object {format_oid(oid)} is not flushed")
        file = self._files.acquire(entry)
        if (overlay := file.overlay) is None:
            return
        unused = {*overlay.packed(), *(i for i in moved if overlay.sources[i])}
        try:
            blocks = sorted(unused - self._directory.quarantined_heirs.needed(oid))
            self._sharing.before_change(entry, blocks)
            for start, end in ranges(blocks):
                self._directory.disk.punch(file.fd, start * BLOCK_SIZE, (end - start) * BLOCK_SIZE)
        except OSError as error:
            raise self._directory.health.refuse(error, f"punch of {format_oid(oid)}") from error


def _moved(old: Overlay | None, moves: Mapping[int, int]) -> Overlay:
    """Return a new overlay, in which each block -> base is pending. Raises RetryableError."""
    sources = bytearray(BLOCKS_PER_OBJECT if old is None else old.sources)
    bases = [] if old is None else list(old.bases)
    new = set(moves.values())
    free = [n for n, base in enumerate(bases) if n + 1 not in sources and base not in new]
    for base in sorted(new.difference(bases)):
        if free:
            bases[free.pop()] = base
        elif len(bases) < MAX_BASES:
            bases.append(base)
        else:
            raise RetryableError("an object has too many bases")
    numbers = {base: number for number, base in enumerate(bases, 1)}
    pending = {}
    for block, base in moves.items():
        if sources[block] != numbers[base]:
            pending[block], sources[block] = sources[block], numbers[base]
    return Overlay(sources, bases, pending)
