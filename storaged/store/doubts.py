"""Blocks that do not match their checksums, and how other copies vouch for them.

In a suspect, a block that differs from the last flush was either written since or is damaged. Its
own table cannot tell which, but other copies can: flushed content is valid after a crash, and
content that two disks agree on is not damage. In any other copy such a block is damaged.

Always holds:
- A block is judged by its checksum, not by its source: a copy that is behind can vouch, too.
- Without a good table all blocks are in doubt, and zeros first of all: a file that lost its content
  reads as zeros, and missing is never zeros (I3).
- A copy that has lost its version cannot tell which others are stale. So if its data shows that
  its table has survived, the blocks that match the table are not in doubt.
- Data where zeros were flushed counts only if a peer vouches for it: zeros are always at hand.
- No write changes an inherited block in place, so a crash does not excuse its damage.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import suppress
from typing import NamedTuple, Self

from sheepfs.core.errors import CorruptError, ObjectNotFoundError, ProtocolError, RecoveringError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import is_intact
from storaged.store.directory import DataDirectory
from storaged.store.disk import closed_on_error
from storaged.store.entry import SUSPECT, OpenFile, StoredObject
from storaged.store.format import (
    EMPTY_TABLE,
    LOST_SUM,
    SUMS,
    TABLE_SIZE,
    UNKNOWN_SUM,
    block_sum,
    own_blocks,
)
from storaged.store.patch import Difference
from storaged.store.reader import MISSING

_ALL = SUMS[BLOCKS_PER_OBJECT]
_UNKNOWN = _ALL.pack(*[UNKNOWN_SUM] * BLOCKS_PER_OBJECT)
_NO_DATA = MISSING, UNKNOWN_SUM, LOST_SUM
_NEVER = (1 << 64) - 1
"""Higher than any real version."""


class Doubts(NamedTuple):
    """What one copy asks the others.

    Attributes:
        version: as of the copy's last flush, like `lineage`.
        flushed: checksums of the blocks in doubt as they were flushed; 0 for all others. Where
            that is not known, or they were zeros, `UNKNOWN_SUM`.
        found: checksums of all blocks as found on disk, here and on the peers asked so far. Empty
            if only flushed content is acceptable.
        table: checksums of all blocks as far as the copy knows them; not sent, like the rest.
        zeros: blocks in doubt that were flushed as zeros.
        damaged: blocks of a suspect that no write explains, with their flushed checksums.
    """

    version: int
    lineage: int
    flushed: bytes
    found: tuple[bytes, ...] = ()
    table: bytes = b""
    zeros: frozenset[int] = frozenset()
    damaged: tuple[tuple[int, int], ...] = ()

    @property
    def blocks(self) -> set[int]:
        """The numbers of the blocks in doubt."""
        return {i for i, value in enumerate(_ALL.unpack(self.flushed)) if value}

    @property
    def has_header(self) -> bool:
        """Whether the copy knows its version."""
        return self.version != _NEVER

    def is_behind(self, version: int) -> bool:
        """Return whether a copy of this version lacks what was flushed here; 0 means unknown.

        Content that several such copies agree on may just be stale.
        """
        return self.has_header and 0 < version < self.version

    def holes_filled_by(self, others: bytes) -> Self:
        """Return doubts for the blocks that are zeros here and hold data in `others`.

        `others`: checksums. They are asked for as if they had been flushed here.
        """
        own, theirs = _ALL.unpack(self.table), _ALL.unpack(others)
        wanted = _ALL.pack(*(0 if a else b for a, b in zip(own, theirs, strict=True)))
        return self._replace(flushed=wanted, found=())

    def without_restored(self, sums: bytes, changed: Container[int]) -> Self:
        """Return the doubts that are left once the `changed` blocks have these checksums."""
        pairs = enumerate(zip(_ALL.unpack(self.flushed), _ALL.unpack(sums), strict=True))
        left = (0 if was == now and i in changed else was for i, (was, now) in pairs)
        return self._replace(flushed=_ALL.pack(*left))

    def encode(self) -> bytes:
        """Return the payload of a VOUCH; version and lineage go into its header."""
        return b"".join((self.flushed, *self.found))

    @classmethod
    def decode(cls, version: int, lineage: int, body: Buffer) -> Doubts:
        """Parse `encode`'s bytes (ProtocolError)."""
        if not body or len(body) % TABLE_SIZE:
            raise ProtocolError("VOUCH carries tables of 8192 bytes")
        first, *found = (
            bytes(body[at : at + TABLE_SIZE]) for at in range(0, len(body), TABLE_SIZE)
        )
        return cls(version, lineage, first, tuple(found))


class Ballot(NamedTuple):
    """A copy's header and table. `blocks`: how many are in its own file."""

    version: int
    lineage: int
    table: bytes
    blocks: int


class Doubter:
    """Finds blocks in doubt, and vouches for those of peers. Its methods block."""

    def __init__(self, directory: DataDirectory) -> None:
        self._directory = directory
        self._disk = directory.disk
        self._catalog = directory.catalog
        self._files = directory.files
        self._reader = directory.reader

    def ballot(self, oid: int) -> Ballot | None:
        """Return what a copy in any state says that it holds; None without a table. Blocks."""
        entry = self._catalog.get(oid)
        if entry is None or (file := self._peek(oid)) is None:
            return None
        sequence = file.sequence
        found = Ballot(entry.version, entry.lineage, bytes(file.table), entry.blocks)
        return found if file.sequence == sequence and not sequence & 1 else None

    def doubts(self, oid: int, agreed: bytes = b"") -> Doubts | None:
        """Find the blocks that differ from the object's last flush; None if none do. Blocks.

        Also None if it became a suspect in this run. Without a good table all blocks are in doubt.
        `agreed`: the table of a majority, which counts instead of its own.
        Raises ObjectNotFoundError, RecoveringError, PacksNeededError, CorruptError, DiskError.
        """
        entry = self._catalog.get(oid)
        if entry is None:
            raise self._catalog.refusal(oid)
        if entry.state == SUSPECT and entry.changed:
            return None  # It became a suspect in this run, whose writes are known.
        file, has_table = self._opened(entry)
        packed = self._reader.packed_sums(entry, file.overlay)
        try:
            found = self._reader.disk_sums(file.fd, file.overlay, 0, BLOCKS_PER_OBJECT)
        except OSError as error:
            raise self._reader.failed(oid, error) from error
        found = [packed.get(i, now) for i, now in enumerate(found)]
        digests = _ALL.pack(*(UNKNOWN_SUM if now in _NO_DATA else now for now in found))
        if not has_table:
            # The version may still be known: from the index, or because only the table is damaged.
            version = entry.version or _NEVER
            unknown = _UNKNOWN if entry.version else self._unconfirmed(entry, file, found)
            lost = tuple((i, UNKNOWN_SUM) for i, now in enumerate(found) if now == LOST_SUM)
            return Doubts(version, entry.lineage, unknown, (digests,), digests, damaged=lost)
        table = _ALL.unpack(agreed or file.table)
        zeros = self._spoilt_zeros(entry, table, found)
        wrong = [0 if is_intact(was, now) else was for was, now in zip(table, found, strict=True)]
        if not (zeros or any(wrong)):
            return None
        flushed = _ALL.pack(*(UNKNOWN_SUM if i in zeros else was for i, was in enumerate(wrong)))
        if entry.state != SUSPECT:
            return Doubts(entry.version, entry.lineage, flushed, (), _ALL.pack(*table), zeros)
        bad = self._unexplained(entry, file, {i: found[i] for i, was in enumerate(wrong) if was})
        damaged = tuple((i, table[i]) for i in sorted(bad))
        return Doubts(entry.version, entry.lineage, flushed, (digests,), digests, zeros, damaged)

    def _spoilt_zeros(
        self, entry: StoredObject, table: Sequence[int], found: Sequence[int]
    ) -> frozenset[int]:
        """Return the blocks that were flushed as zeros, and are something else on disk."""
        # A copy that was being fetched, or patched by an older version, has a blank table.
        if not entry.version or (entry.blocks and not any(table)):
            return frozenset()
        if self._directory.is_stale(entry.oid):
            return frozenset()  # Perhaps only the table is, and the data was flushed.
        blocks = {i for i, now in enumerate(found) if now and not table[i]}
        for heir in self._catalog.dependents(entry.oid) if blocks else ():
            # Zeros are not inherited, so the heir is a witness of a write.
            if (file := self._peek(heir)) and file.overlay:
                blocks -= file.overlay.inherited(entry.oid)
        return frozenset(blocks)

    def _unexplained(self, entry: StoredObject, file: OpenFile, found: dict[int, int]) -> set[int]:
        """Return those of a suspect's bad blocks (-> checksum) that no interrupted write leaves."""
        bad = {i for i, now in found.items() if now in _NO_DATA}
        table, overlay = _ALL.unpack(file.table), file.overlay
        if overlay is None:
            return bad
        # Between the two syncs of a flush, table and count have blocks that the sources lack.
        is_ahead = entry.blocks != own_blocks(table, overlay.sources)
        for oid in overlay.bases:
            blocks = {i for i in overlay.inherited(oid) & found.keys() if table[i] != UNKNOWN_SUM}
            base = self._catalog.get(oid)
            if self._directory.is_stale(oid):
                bad |= blocks
            if not blocks or is_pack(oid) or (base and base.state == SUSPECT):
                continue
            # A base with a lineage may have lost unflushed writes that this copy was made of.
            if not (is_ahead or (base and base.lineage)):
                bad |= blocks
            elif holder := self._peek(oid):
                theirs = _ALL.unpack(holder.table)
                bad |= {i for i in blocks if found[i] != theirs[i]}
        return bad

    def _peek(self, oid: int) -> OpenFile | None:
        """Open an object, if it is here and its table is good."""
        if (entry := self._catalog.get(oid)) is not None:
            with suppress(CorruptError, ObjectNotFoundError, RecoveringError):
                return self._files.peek(entry)
        return None

    def _unconfirmed(self, entry: StoredObject, file: OpenFile, found: list[int]) -> bytes:
        """Return `Doubts.flushed` of a copy that has lost its header, but perhaps not its table."""
        try:
            table = self._files.unchecked_table(file.fd)
        except OSError as error:
            raise self._reader.failed(entry.oid, error) from error
        pairs = list(zip(table, found, strict=True))
        if not any(was == now != 0 for was, now in pairs):
            return _UNKNOWN
        # Zeros match a lost part of the table too: only a suspect, which would be accepted as it
        # is anyway, takes them for holes.
        good = (was == now and (now or entry.state == SUSPECT) for was, now in pairs)
        return _ALL.pack(*(0 if is_good else UNKNOWN_SUM for is_good in good))

    def vouch(self, oid: int, doubts: Doubts) -> Difference:
        """Return those of a peer's doubted blocks that this copy can vouch for. Blocks.

        Works in any state of the object. A block qualifies if it matches the peer's last flush, a
        local flush that is no older, or another disk. For the rest only checksums are returned.
        Raises ObjectNotFoundError, PacksNeededError, CorruptError, DiskError.
        """
        entry = self._catalog.get(oid)
        if entry is None:
            raise self._catalog.refusal(oid)
        file, has_table = self._opened(entry)
        tables = [_ALL.unpack(table) for table in (doubts.flushed, *doubts.found)]
        if entry.lineage == doubts.lineage and entry.version >= doubts.version:
            # The local flush is at least as new as the peer's, so it is as good.
            tables.append(_ALL.unpack(file.table))
        # Two disks also agree if both lost a file's content, or the same flushed writes.
        is_behind = doubts.is_behind(entry.version)
        if is_behind and doubts.flushed != _UNKNOWN:
            del tables[1:]
        knows_zeros = has_table and not is_behind
        packed = self._reader.packed_blocks(file.overlay, doubts.blocks)
        good: dict[int, Buffer] = {}
        zeros = []
        others = {}
        try:
            for i in sorted(doubts.blocks):
                block = packed.get(i) or self._reader.raw(file.fd, file.overlay, i, 1)[0]
                if block is None:
                    continue
                found = block_sum(block)
                if not found and self._may_be_shed(entry, file, i):
                    continue
                if (found or knows_zeros) and any(found == table[i] for table in tables):
                    good[i] = block
                    if not found:
                        zeros.append(i)
                elif found and found != LOST_SUM:
                    others[i] = found
        except OSError as error:
            raise self._reader.failed(oid, error) from error
        blocks = [block for i, block in good.items() if i not in zeros]
        return Difference(entry.version, entry.lineage, list(good), zeros, others, blocks)

    def _may_be_shed(self, entry: StoredObject, file: OpenFile, block: int) -> bool:
        """Return whether a hole may be a block that has just moved to a pack: nobody holds it."""
        (expected,) = SUMS[1].unpack_from(file.table, block * 8)
        return self._directory.superblock.has_packs and not entry.state and expected != 0

    def _opened(self, entry: StoredObject) -> tuple[OpenFile, bool]:
        """Open an object, and say whether its table is good; if not, its data can still vouch."""
        try:
            return self._files.peek(entry), True
        except CorruptError:
            try:
                fd = self._disk.open(entry.path)
                with closed_on_error(self._disk, fd):
                    overlay = self._files.overlay_of(entry, fd)
            except OSError as error:
                raise self._reader.failed(entry.oid, error) from error
            return OpenFile(fd, bytearray(EMPTY_TABLE), self._disk.close, overlay), False
