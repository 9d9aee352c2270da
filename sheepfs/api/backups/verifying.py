"""Reading backups back, to find the points that could not be restored."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from sheepfs.api.backups.index import Piece
from sheepfs.api.backups.points import Point
from sheepfs.api.backups.repository import IN_FLIGHT, Repository
from sheepfs.api.backups.store import DamagedError
from sheepfs.api.feedback import Moved, progress
from sheepfs.tasks import for_each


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


async def verify(repository: Repository, names: Collection[str] = ()) -> Verified:
    """Read and authenticate all that the points of these disks, or of all, need; each part once."""
    listing = await repository.listing()
    points, unreadable = await repository.read_points(listing, listing.finished)
    points = [point for point in points if not names or point.name in names]
    damaged = [Damage(backup, None, (str(error),)) for backup, error in sorted(unreadable.items())]
    problems: dict[str, set[str]] = {point.id: set() for point in points}
    read = 0
    with progress(f"verifying {repository.name}", None) as moved:
        # Page by page: only pages of one number share pieces, so the rest can be forgotten.
        for number in sorted({number for point in points for number in point.pages}):
            checker = _PageChecker(repository, number, moved)
            for point in points:
                problems[point.id] |= await checker.check(point)
            read += checker.read
    damaged += [
        Damage(point.id, point, tuple(sorted(problems[point.id])))
        for point in points
        if problems[point.id] and await repository.is_listed(point.id)
    ]
    return Verified(len(points) + len(unreadable), read, tuple(damaged))


class _PageChecker:
    """Checks one GiB of many points."""

    def __init__(self, repository: Repository, number: int, moved: Moved) -> None:
        self.read = 0
        self._repository = repository
        self._number = number
        self._moved = moved
        self._pages: dict[str | None, set[str]] = {}
        self._pieces: dict[Piece, str] = {}

    async def check(self, point: Point) -> set[str]:
        """Return what is wrong with a point's page and its pieces."""
        backup = point.pages.get(self._number)
        if backup not in self._pages:
            try:
                page = await self._repository.page(point, self._number)
            except DamagedError as error:
                return {str(error)}
            wanted = [(number, each) for number in page for each in page[number].pieces]
            await for_each(self._check_piece, wanted, IN_FLIGHT)
            self._pages[backup] = {self._pieces[piece] for _, piece in wanted} - {""}
        return self._pages[backup]

    async def _check_piece(self, wanted: tuple[int, Piece]) -> None:
        segment, piece = wanted
        if piece in self._pieces:
            return
        try:
            await self._repository.piece(segment, piece)
            self._pieces[piece] = ""
        except DamagedError as error:
            self._pieces[piece] = str(error)
        self.read += piece.length
        self._moved(piece.length)
