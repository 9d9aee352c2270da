"""Reading backups back, to find the points that could not be restored."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from sheepfs.admin.backup.targets import index
from sheepfs.admin.backup.targets.index import Page, Piece, Segment
from sheepfs.admin.backup.targets.inventory import Inventory, mark, mark_names
from sheepfs.admin.backup.targets.points import Point, by_disk
from sheepfs.admin.backup.targets.repository import IN_FLIGHT, Repository, pack_name, page_name
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.transfer import digests
from sheepfs.admin.transfer.digests import SUM_BYTES
from sheepfs.core.errors import SheepError
from sheepfs.runtime.feedback import Moved, note, progress
from sheepfs.runtime.tasks import for_each

_IS_ZERO = b"\1".ljust(256, b"\0")


@dataclass(frozen=True, slots=True)
class Damage:
    """A point that cannot be restored."""

    id: str
    point: Point | None
    """None if its manifest is damaged."""
    problems: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Verified:
    """Outcome of a verification."""

    points: int
    read: int
    """Bytes."""
    damaged: tuple[Damage, ...]
    is_recorded: bool = True
    """The target took the marks that make later backups avoid the damage."""


def mismatch(number: int) -> str:
    """Say that a page's data is authentic, but wrong."""
    return f"the data from {number} to {number + 1} GiB does not have the digest of its source"


async def verify(repository: Repository, names: Collection[str] = ()) -> Verified:
    """Read all that the points of these disks, or of all, need, and compare it with their digests.

    What is damaged gets a mark in the target. A check of all disks removes those of good objects.
    """
    marked = set() if names else await Inventory(repository).marked()
    listing = await repository.listing()
    points, unreadable = await repository.read_points(listing, listing.finished)
    points = [point for point in points if not names or point.name in names]
    damaged = [Damage(backup, None, (str(error),)) for backup, error in sorted(unreadable.items())]
    problems: dict[str, dict[str, str]] = {point.id: {} for point in points}
    read, seen = 0, set()
    with progress(f"verifying {repository.name}", None) as moved:
        for _, number, group in _pages(points):
            checker = _PageChecker(repository, number, moved)
            for point in group:
                problems[point.id] |= await checker.check(point)
            read += checker.read
            seen |= checker.names & marked
    hit = [point for point in points if problems[point.id] and await repository.is_listed(point.id)]
    damaged += [Damage(each.id, each, tuple(sorted(problems[each.id].values()))) for each in hit]
    bad = {name for point in hit for name in problems[point.id]}
    try:
        await repository.delete([each for name in sorted(seen - bad) for each in mark_names(name)])
    except SheepError as error:
        note(f"objects that are good again stay marked as damaged: {error}")
    is_recorded = await mark(repository, bad)
    return Verified(len(points) + len(unreadable), read, tuple(damaged), is_recorded)


async def verify_share(
    repository: Repository,
    points: Sequence[Point],
    share: float,
    after: str,
    without: Collection[Point] = (),
) -> str:
    """Authenticate about a share of what points need, at least a piece, and mark what is damaged.

    Args:
        after: what the last call returned; empty for the start.
        without: the newest points of disks; what they need is left out.

    Raises:
        DamagedError: damage was found, and could not be marked.
    """
    newest = {(point.cluster, point.vdi): point for point in without}

    def spared(disk: Sequence[Point]) -> list[Point]:
        return [point] if (point := newest.get((disk[-1].cluster, disk[-1].vdi))) else []

    sizes = (
        (0 if spared(disk) else disk[0].allocated) + sum(point.stored for point in disk[1:])
        for disk in by_disk(points)
    )
    left = max(share * sum(sizes), 1)
    for place, number, group in _pages(points):
        if place < after[: len(place)]:
            continue
        checker = _PageChecker(repository, number, lambda _count: None)
        pieces, due = await checker.pieces(group) - await checker.pieces(spared(group)), []
        places = {f"{place}{p.backup}/{p.pack:010}/{p.offset:010}": (n, p) for n, p in pieces}
        ahead = sorted(each for each in places if each > after)
        for each in ahead:
            if left > 0:
                due.append(places[each])
                after, left = each, left - places[each][1].length
        await for_each(checker.check_piece, due, IN_FLIGHT)
        if not await mark(repository, checker.bad):
            raise DamagedError(min(checker.bad.values()))
        if len(due) < len(ahead):
            return after
    return ""


async def digests_of(repository: Repository, point: Point) -> dict[int, int]:
    """Read a point back, and return the digests of its pages; damaged ones are left out."""
    found = {}
    with progress(f"verifying {point}", None) as moved:
        for number in point.pages:
            digest, bad = await _PageChecker(repository, number, moved).digest(point)
            await mark(repository, bad)
            if not bad:
                found[number] = digest
    return found


def _pages(points: Sequence[Point]) -> Iterator[tuple[str, int, list[Point]]]:
    """Yield each GiB of each disk: an ascending name, its number, and the disk's points.

    Only these share pieces, so all else can be forgotten meanwhile.
    """
    disks = {f"{d[-1].cluster}/{d[-1].vdi:010}/{d[-1].born}/": d for d in by_disk(points)}
    for disk, group in sorted(disks.items()):
        for number in sorted(
            {n for point in group for n in (*point.pages, *(point.digests or ()))}
        ):
            yield f"{disk}{number:010}/", number, group


class _PageChecker:
    """Checks one GiB of many points.

    Attributes:
        names: of the objects that were asked for.
        bad: what is wrong, by object.
    """

    def __init__(self, repository: Repository, number: int, moved: Moved) -> None:
        self.read = 0
        self.names: set[str] = set()
        self.bad: dict[str, str] = {}
        self._repository = repository
        self._number = number
        self._moved = moved
        self._pages: dict[str | None, tuple[int, dict[str, str]]] = {}
        self._sums: dict[Piece, bytes] = {}
        """Pieces with a checksum in place of each block; empty if damaged."""
        self._segments: dict[int, tuple[Segment, int]] = {}

    async def check(self, point: Point) -> dict[str, str]:
        """Return what is wrong with a point's page and its pieces, by object."""
        backup = point.pages.get(self._number)
        if backup not in self._pages:
            self._pages[backup] = await self.digest(point)
        digest, bad = self._pages[backup]
        if bad or point.digests is None or digest == point.digests.get(self._number, 0):
            return bad
        return {self._name(point): mismatch(self._number)}

    async def digest(self, point: Point) -> tuple[int, dict[str, str]]:
        """Return the digest of what a restore would give, or else what is wrong."""
        page = await self._page(point)
        wanted = [(number, each) for number in page for each in page[number].pieces]
        await for_each(self.check_piece, wanted, IN_FLIGHT)
        packs = {pack_name(each.backup, each.pack) for _, each in wanted if not self._sums[each]}
        if names := self.bad.keys() & {self._name(point), *packs}:
            return 0, {name: self.bad[name] for name in names}
        digest = 0
        for number, segment in page.items():
            if number not in self._segments or self._segments[number][0] != segment:
                self._segments[number] = segment, self._of_segment(number, segment)
            digest ^= self._segments[number][1]
        return digest, {}

    async def pieces(self, points: Sequence[Point]) -> set[tuple[int, Piece]]:
        """Return the pieces of all these points, each with its segment."""
        found: set[tuple[int, Piece]] = set()

        async def add(point: Point) -> None:
            page = await self._page(point)
            found.update((number, each) for number in page for each in page[number].pieces)

        await for_each(add, {p.pages.get(self._number): p for p in points}.values(), IN_FLIGHT)
        return found

    async def check_piece(self, wanted: tuple[int, Piece]) -> None:
        """Read a piece of a segment, unless that was done."""
        segment, piece = wanted
        if piece in self._sums:
            return
        self.names.add(name := pack_name(piece.backup, piece.pack))
        try:
            contents = await self._repository.piece(segment, piece)
            at = index.header_bytes(contents)
            self._sums[piece] = contents[:at] + digests.sums_of(memoryview(contents)[at:])
        except DamagedError as error:
            self._sums[piece], self.bad[name] = b"", str(error)
        self.read += piece.length
        self._moved(piece.length)

    def _name(self, point: Point) -> str:
        return page_name(point.pages.get(self._number, point.id), self._number)

    async def _page(self, point: Point) -> Page:
        self.names.add(self._name(point))
        try:
            return await self._repository.page(point, self._number)
        except DamagedError as error:
            self.bad[self._name(point)] = str(error)
            return {}

    def _of_segment(self, number: int, segment: Segment) -> int:
        sums = bytearray(index.SEGMENT_BLOCKS * SUM_BYTES)
        for piece in segment.pieces:
            index.lay_over(sums, self._sums[piece], SUM_BYTES)
        for start, end in index.runs_of(segment.owners.translate(_IS_ZERO)):
            index.mark(sums, start * SUM_BYTES, end * SUM_BYTES, 0)
        return digests.of_tables(index.by_object(number, bytes(sums)))
