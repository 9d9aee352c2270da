"""Taking over what interrupted backups of a disk have sent.

A pack has a receipt with the checksums of its blocks. So a later attempt, from any host and of any
snapshot, can tell which of them the disk still has, and needs no state in the cluster.

Always holds:
- A block is taken over for its checksum, never for an id; and only from a pack that is listed,
  long enough and not marked as damaged.
- Each attempt has an id of its own, so it rewrites nothing, even if the earlier one still runs.
- A receipt that is lost or damaged costs only the upload of its pack.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

import re
import struct
from array import array
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from operator import eq
from typing import NamedTuple, TypeAlias

from sheepfs.admin.backup.targets import index
from sheepfs.admin.backup.targets.index import PAGE_SEGMENTS, SEGMENT_BLOCKS, Piece, Run, Segment
from sheepfs.admin.backup.targets.inventory import mark_name
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import (
    DATA,
    ID,
    IN_FLIGHT,
    Listing,
    Marker,
    Repository,
    pack_name,
)
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.transfer.digests import SUM_BYTES, UNREADABLE
from sheepfs.core.errors import MALFORMED
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.runtime.feedback import Moved, note
from sheepfs.runtime.tasks import for_each

RECEIPT = re.compile(rf"{DATA}({ID})/sent-([0-9]+)-([0-9]+)-([0-9]+)")
"""The numbers are those of its pack, and of the first and the last page that this has data of."""
_FORMAT = b"\1"
_ENTRY = struct.Struct("<QIIH")
_MOST_TIMES_THE_DISK = 3
"""A backup that fails for ever, of a disk that keeps changing, lets go of its oldest attempts."""

SumsOf: TypeAlias = Callable[[int], Awaitable[bytes]]
"""Returns the checksums of a segment's blocks."""


class Sent(NamedTuple):
    """A piece, as a receipt describes it."""

    segment: int
    piece: Piece
    runs: list[Run]
    sums: bytes


def receipt(pack: Sequence[Sent]) -> tuple[str, bytes]:
    """Return the name and the contents of a pack's receipt."""
    parts = [_FORMAT]
    for segment, piece, runs, sums in pack:
        parts += _ENTRY.pack(segment, piece.offset, piece.length, len(runs)), _encode(runs), sums
    first, last = (pack[at].segment // PAGE_SEGMENTS for at in (0, -1))
    return f"{DATA}{piece.backup}/sent-{piece.pack}-{first}-{last}", b"".join(parts)


def _encode(runs: Sequence[Run]) -> bytes:
    return b"".join(index.RUN.pack(*run) for run in runs)


def _decode(backup: str, pack: int, data: bytes) -> Iterator[Sent]:
    at = len(_FORMAT)
    while data.startswith(_FORMAT) and at < len(data):
        segment, offset, length, count = _ENTRY.unpack_from(data, at)
        sums_at = at + _ENTRY.size + count * index.RUN.size
        runs = list(index.RUN.iter_unpack(data[at + _ENTRY.size : sums_at]))
        blocks = sum(end - start for start, end in runs)
        at = sums_at + blocks * SUM_BYTES
        is_inside = all(start < end <= SEGMENT_BLOCKS for start, end in runs)
        if not (is_inside and 0 < blocks <= index.PIECE_BLOCKS and at <= len(data)):
            return
        piece = Piece(backup, pack, offset, length, runs[0][0], blocks)
        yield Sent(segment, piece, runs, data[sums_at:at])


class _Receipt(NamedTuple):
    name: str
    backup: str
    pack: int
    pack_bytes: int


class Leftovers:
    """What earlier attempts have left for one backup. It holds the receipts of one page at a time.

    Attributes:
        receipts: the names of all that the new point makes useless.
        taken_bytes: the size of the pieces that were taken over.
    """

    def __init__(
        self, repository: Repository, draft: Point, sums_of: SumsOf, skipped: Moved
    ) -> None:
        self.receipts: list[str] = []
        self.taken_bytes = 0
        self._repository = repository
        self._draft = draft
        self._sums_of = sums_of
        self._skipped = skipped
        self._disk = f"{draft.cluster}/{draft.vdi}"
        self._waiting: list[tuple[int, int, _Receipt]] = []
        """With their first and last pages; the next one is at the end."""
        self._sent: dict[int, list[Sent]] = defaultdict(list)
        self._taken: dict[str, set[int]] = defaultdict(set)

    async def begin(self, listing: Listing, base: Point | None) -> None:
        """Find the attempts to go on from, and write the marker that protects them from prune."""
        found: dict[str, dict[str, int]] = {}
        room = _MOST_TIMES_THE_DISK * self._draft.size
        for backup in await self._attempts(listing, base):
            sizes = await self._sizes(backup) if room > 0 else {}
            receipts = filter(None, map(RECEIPT.fullmatch, sizes))
            if any(pack_name(backup, int(each[2])) in sizes for each in receipts):
                found[backup], room = sizes, room - sum(sizes.values())
        await self._repository.begin(self._draft.id, base, self._disk, sorted(found))

        async def add(backup: str) -> None:
            if await self._repository.is_listed(backup):
                self._add(found[backup])

        await for_each(add, found, IN_FLIGHT)
        self._waiting.sort(reverse=True)
        if self._waiting:
            note(f"resuming an interrupted backup of {self._draft.name}")

    async def _attempts(self, listing: Listing, base: Point | None) -> list[str]:
        """Return the disk's unfinished backups that no point has gone on from, newest first."""
        markers = await self._repository.markers(
            backup for backup in listing.unfinished if not base or backup > base.id
        )

        def fits(marker: Marker) -> bool:
            # An increment leaves alone what an interrupted `--full` has sent.
            return marker.disk == self._disk and bool(marker.base or not base)

        attempts = {backup for backup, marker in markers.items() if fits(marker)}
        if attempts and not base:  # A full backup shares no object with another point.
            oldest = min(attempts)
            later = await self._repository.markers(b for b in listing.finished if b > oldest)
            attempts.difference_update(*(marker.resumes for marker in later.values()))
        return sorted(attempts, reverse=True)

    async def _sizes(self, backup: str) -> dict[str, int]:
        found = await self._repository.objects(f"{DATA}{backup}/")
        return {each.name: each.size_bytes for each in found}

    def _add(self, sizes: dict[str, int]) -> None:
        for found in filter(None, map(RECEIPT.fullmatch, sizes)):
            self.receipts.append(found[0])
            number, first, last = map(int, found.groups()[1:])
            pack = pack_name(found[1], number)
            if pack in sizes and mark_name(pack) not in sizes:
                each = _Receipt(found[0], found[1], number, sizes[pack])
                self._waiting.append((first, last, each))

    async def turn_to(self, page: int) -> None:
        """Read the receipts of a page. Pages come in order."""
        for number in [each for each in self._sent if each < page * PAGE_SEGMENTS]:
            del self._sent[number]
        due = []
        while self._waiting and self._waiting[-1][0] <= page:
            _, last, each = self._waiting.pop()
            if last >= page:
                due.append(each)
        await for_each(self._read, due, min(len(due), IN_FLIGHT))

    async def _read(self, found: _Receipt) -> None:
        with suppress(DamagedError, struct.error, *MALFORMED):
            data = await self._repository.unsealed(found.name)
            for sent in _decode(found.backup, found.pack, data):
                if sent.piece.offset + sent.piece.length <= found.pack_bytes:
                    self._sent[sent.segment].append(sent)

    async def take(self, number: int, segment: Segment, wanted: list[Run]) -> list[Run]:
        """Add to a segment the pieces that save an upload; return the blocks still to be stored."""
        offered = sorted(self._sent.pop(number, ()))
        if not (offered and wanted):
            return wanted
        try:
            sums, lacking = array("Q", await self._sums_of(number)), bytearray(SEGMENT_BLOCKS)
        except UNREADABLE:
            return wanted  # The lost object may be one that the base's point has.
        for start, end in wanted:
            index.mark(lacking, start, end, 1)
        before, count = set(segment.pieces), lacking.count(1)
        for sent in offered:
            if sent.piece not in before and len(segment.pieces) < index.MAX_OLD_PIECES:
                _lay_over(segment, sent, sums, lacking)
        index.keep_pieces(segment, sorted(set(segment.owners) - {0}))
        for piece in set(segment.pieces) - before:
            self.taken_bytes += piece.length
            self._taken[piece.backup].add(piece.pack)
        self._skipped((count - lacking.count(1)) * BLOCK_SIZE)
        return index.runs_of(lacking)

    async def check(self) -> None:
        """Raise DamagedError if a pack is gone: an earlier version's prune does not spare them."""
        for backup, packs in self._taken.items():
            names = {pack_name(backup, number) for number in packs}
            if gone := names - (await self._sizes(backup)).keys():
                raise DamagedError(f"{min(gone)} was deleted during the backup: run it again")


def _lay_over(segment: Segment, sent: Sent, sums: array[int], lacking: bytearray) -> None:
    """Put a piece on top if fewer blocks are lacking then.

    It hides what older pieces have, so each of its outdated blocks must be stored anew.
    """
    blocks = [block for start, end in sent.runs for block in range(start, end)]
    now = [sums[block] for block in blocks]
    is_same = list(map(eq, now, array("Q", sent.sums)))
    outdated = [bool(each) and not same for each, same in zip(now, is_same, strict=True)]
    if sum(outdated) < sum(lacking[block] for block in blocks):
        segment.pieces.append(sent.piece)
        for block, same, lacks in zip(blocks, is_same, outdated, strict=True):
            segment.owners[block], lacking[block] = len(segment.pieces) * same, lacks
