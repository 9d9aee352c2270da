"""Finding the objects that points and running backups need."""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress

from sheepfs.admin.backup.targets.inventory import marked_by
from sheepfs.admin.backup.targets.repository import (
    BACKUPS,
    DATA,
    ID,
    IN_FLIGHT,
    Listing,
    Repository,
    marker_name,
    pack_name,
    page_name,
)
from sheepfs.admin.backup.targets.store import DamagedError, Listed
from sheepfs.admin.base.text import command
from sheepfs.runtime.tasks import for_each

_OURS = re.compile(
    rf"{DATA}{ID}/((damaged-)?(page|pack)|sent-\d+-\d+)-\d+(\.[0-9a-f]{{8}}\.part)?"
    rf"|{BACKUPS}{ID}\.([0-9a-f]{{16}}\.point|damaged-(page|pack)-\d+)"
)


def is_ours(name: str) -> bool:
    """Return whether a name is that of a manifest, a page, a pack, a receipt or a mark."""
    return bool(_OURS.fullmatch(name))


def backup_of(found: Listed) -> str:
    """Return the id of the backup that stored an object."""
    return found.name.split("/")[1].partition(".")[0]


class Marks:
    """The objects that are needed."""

    def __init__(self, repository: Repository) -> None:
        self._repository = repository
        self.names: set[str] = set()
        self._pages_read: set[str] = set()
        self._running: set[str] = set()

    def needs(self, found: Listed) -> bool:
        """Return whether an object must stay."""
        # A note of damage stays as long as the object that it names.
        name = marked_by(found.name)
        is_marked = name in self.names or backup_of(found) in self._running
        return is_marked or not is_ours(found.name)

    async def add(self, listing: Listing, known: Collection[str]) -> None:
        """Mark what the backups need whose marker or manifest is not among the known names."""

        async def add_one(backup: str) -> None:
            manifest = listing.finished.get(backup)
            if manifest is None and marker_name(backup) not in known:
                await self._add_running(backup)
            elif manifest is not None and not (manifest in known and marker_name(backup) in known):
                await self._add_listed(backup, manifest)

        await for_each(add_one, listing.started, IN_FLIGHT)
        for manifest in listing.rivals:
            with suppress(DamagedError):
                await self.add_point(manifest)

    async def _add_running(self, backup: str) -> None:
        self._running.add(backup)
        # If its base cannot be read, it fails too; or it has finished, and is listed next time.
        with suppress(DamagedError):
            marker = await self._repository.marker(backup)
            self._running.update(marker.resumes)
            if marker.base:
                await self.add_point(marker.base)

    async def _add_listed(self, backup: str, manifest: str) -> None:
        try:
            await self.add_point(manifest)
        except DamagedError as error:
            if await self._repository.is_listed(backup):
                remedy = command("sheepctl backup forget", self._repository.name, backup)
                raise DamagedError(
                    f"no space was freed, because point {backup} cannot be read: {error}."
                    f" To give it up: {remedy}"
                ) from error

    async def add_point(self, manifest: str) -> None:
        """Mark all that can be read; then raise DamagedError if that was not everything."""
        self.names.add(manifest)
        point, damage = await self._repository.manifest(manifest), None
        for number, backup in point.pages.items():
            self.names.add(name := page_name(backup, number))
            if name in self._pages_read:
                continue
            try:
                page = await self._repository.page(point, number)
            except DamagedError as error:
                damage = error
                continue
            self._pages_read.add(name)
            for segment in page.values():
                self.names.update(pack_name(each.backup, each.pack) for each in segment.pieces)
        if damage is not None:
            raise damage
