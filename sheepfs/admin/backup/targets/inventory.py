"""Which objects of a target are missing, or were found damaged: what no backup may build on.

Always holds:
- Findings are kept in the target, so they reach the next backup from any host, and outlive etcd.
- A mark only has data sent again, and reported. It never keeps a restore from trying.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import trio

from sheepfs.admin.backup.targets.index import Piece
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import (
    BACKUPS,
    DATA,
    IN_FLIGHT,
    MARK_FLAG,
    Listing,
    Repository,
    pack_name,
    page_name,
)
from sheepfs.admin.backup.targets.store import DamagedError, Listed, MissingError
from sheepfs.core.errors import SheepError
from sheepfs.runtime.feedback import note
from sheepfs.runtime.tasks import for_each

IDLE_CHECK_S = 7 * 86400
"""How often a large target is searched for missing objects while nothing changes."""
_MARK = "/damaged-"
_CONTENTS = b"No backup builds on the object of this name.\n"


def mark_name(name: str) -> str:
    """Return the name of the mark of a pack or a page."""
    return _MARK.join(name.rsplit("/", 1))


def mark_names(name: str) -> tuple[str, str]:
    """Return that, and the name of its copy among the points, which every backup lists."""
    return mark_name(name), BACKUPS + name.removeprefix(DATA).replace("/", MARK_FLAG)


def shows_marks(listing: Listing) -> bool:
    """Return whether any object of the target is marked as damaged."""
    return listing.has_marks


def marked_by(name: str) -> str:
    """Return the object that a mark names; any other name as it is."""
    if MARK_FLAG in name:
        return DATA + name.removeprefix(BACKUPS).replace(MARK_FLAG, "/")
    return name.replace(_MARK, "/")


async def mark(repository: Repository, names: Iterable[str]) -> bool:
    """Mark packs and pages as damaged; return whether the target took that."""

    async def put(name: str) -> None:
        try:
            await trio.to_thread.run_sync(repository.store.get, name, abandon_on_cancel=True)
        except MissingError:
            await repository.put(name, _CONTENTS)

    try:
        await for_each(put, sorted(each for name in names for each in mark_names(name)), IN_FLIGHT)
    except SheepError as error:
        note(f"the damage cannot be recorded in {repository.name}: {error}")
        return False
    return True


class Inventory:
    """One listing of a target's data, for all backups of a run. It is made when first needed."""

    def __init__(self, repository: Repository) -> None:
        self._repository = repository
        self._sizes: dict[str, int] = {}
        self._marked: set[str] = set()
        self._listed: set[str] = set()
        self._listing = trio.Lock()
        self._is_large = False
        self._pages: dict[str, dict[str, str]] = {}

    async def _list(self, folder: str) -> None:
        async with self._listing:
            if folder not in self._listed:
                self._add(folder, await self._repository.objects(folder))

    def _add(self, folder: str, objects: Iterable[Listed]) -> None:
        for each in objects:
            self._sizes[each.name] = each.size_bytes
            if _MARK in each.name:
                self._marked.add(marked_by(each.name))
        self._listed.add(folder)

    async def marked(self) -> set[str]:
        """Return the names of the objects that are marked as damaged."""
        await self._list(DATA)
        return self._marked

    async def evident_damage(self, point: Point, listing: Listing) -> dict[int, Mapping[str, str]]:
        """Like `damage`, but search a large target only if something in it is marked."""
        async with self._listing:
            if not (self._is_large or DATA in self._listed):
                few = await self._repository.few_objects(DATA)
                self._is_large = few is None
                if few is not None:
                    self._add(DATA, few)
        return await self.damage(point) if DATA in self._listed or shows_marks(listing) else {}

    async def damage(self, point: Point) -> dict[int, Mapping[str, str]]:
        """Return by page a point's bad objects, and what is wrong with each. No data is read."""
        found: dict[int, Mapping[str, str]] = {}

        async def check(number: int) -> None:
            name = page_name(point.pages[number], number)
            if name not in self._pages:
                self._pages[name] = await self._check_page(point, number, name)
            if self._pages[name]:
                found[number] = self._pages[name]

        marked = await self.marked()
        await for_each(check, point.pages, IN_FLIGHT)
        new = {name for bad in found.values() for name in bad} - marked
        if new and await self._repository.is_listed(point.id):
            marked |= new
            await mark(self._repository, new)
        return found

    async def _check_page(self, point: Point, number: int, name: str) -> dict[str, str]:
        if name in self._repository.archived:
            return {name: f"{name} is in an archive class"}
        try:
            page = await self._repository.page(point, number)
        except DamagedError as error:
            return {name: str(error)}
        if name in self._marked:
            return {name: f"{name} was found damaged"}
        bad = {}
        for piece in (piece for segment in page.values() for piece in segment.pieces):
            pack = pack_name(piece.backup, piece.pack)
            if not await self._has(pack, piece):
                bad[pack] = f"{pack} is missing or cut off"
            elif pack in self._repository.archived:
                bad[pack] = f"{pack} is in an archive class"
            elif pack in self._marked:
                bad[pack] = f"{pack} was found damaged"
        return bad

    async def _has(self, pack: str, piece: Piece) -> bool:
        if pack not in self._sizes:  # It may be younger than the listing.
            await self._list(f"{DATA}{piece.backup}/")
        return self._sizes.get(pack, 0) >= piece.offset + piece.length
