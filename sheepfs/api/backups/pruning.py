"""Forgetting points, and deleting what no point needs: mark and sweep, without locks.

Always holds, with any number of backups and prunes at once, and if any of them is killed:
- Only objects that were listed before the marking began are deleted.
- Marking goes on until a listing shows nothing new, so it includes every point and every running
  backup that could pass one of those objects on.
- Nothing is swept while the index of a listed point cannot be read.
- A disk's points are not forgotten while one that would stay lacks an object.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from sheepfs.api.backups import retention
from sheepfs.api.backups.points import Point, by_disk
from sheepfs.api.backups.repository import (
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
from sheepfs.api.backups.retention import Keep
from sheepfs.api.backups.store import DamagedError, Listed
from sheepfs.api.feedback import progress
from sheepfs.api.text import command
from sheepfs.core.errors import VdiNotFoundError
from sheepfs.tasks import for_each

ABANDONED_AFTER_S = 86400.0
"""A backup that has stored nothing for this long is taken for dead."""
_DELETE_AT_ONCE = 1000
_OURS = re.compile(
    rf"{DATA}{ID}/(page|pack)-\d+(\.[0-9a-f]{{8}}\.part)?|{BACKUPS}{ID}\.[0-9a-f]{{16}}\.point"
)


@dataclass(frozen=True, slots=True)
class Pruned:
    """Outcome of a prune."""

    forgotten: tuple[Point, ...]
    objects: int
    """How many were deleted."""
    freed: int
    """Their bytes."""


async def prune(
    repository: Repository,
    keep: Keep,
    *,
    schedule: str | None = None,
    cluster: str | None = None,
    names: Collection[str] = (),
    period: Callable[[float, str], str] = retention.local_period,
    abandoned_after_s: float = ABANDONED_AFTER_S,
    dry_run: bool = False,
) -> Pruned:
    """Forget each disk's points that `keep` does not keep, never its newest; then free space.

    Args:
        schedule, cluster, names: only points of this schedule, this cluster id, these disks.
        period: see `retention.surplus`.

    Raises:
        DeniedError: the credentials cannot delete.
        DamagedError: a point that should stay is damaged; the disk's older ones are kept.
    """
    points = [
        point
        for point in (await repository.points() if keep else ())
        if schedule in (None, point.schedule)
        and cluster in (None, point.cluster)
        and (not names or point.name in names)
    ]
    data = await repository.objects(DATA)
    sizes = {each.name: each.size_bytes for each in data}
    forgotten: list[Point] = []
    damage = None
    for group in by_disk(points):
        old = retention.surplus(group, keep, lambda point: point.created, period)
        try:
            await _check_present(repository, [each for each in group if each not in old], sizes)
            forgotten += old
        except DamagedError as error:
            damage = error
    garbage = []
    if not dry_run:
        await repository.delete([marker_name(point.id) for point in forgotten])
        garbage = await _sweep(repository, data, abandoned_after_s)
    if damage is not None:
        raise damage
    return Pruned(tuple(forgotten), len(garbage), sum(each.size_bytes for each in garbage))


async def _check_present(
    repository: Repository, points: Sequence[Point], sizes: Mapping[str, int]
) -> None:
    """Raise DamagedError if a listed point lacks an object; an increment would not notice."""
    checked: set[tuple[int, str]] = set()
    for point in points:
        try:
            for number, backup in point.pages.items() - checked:
                for segment in (await repository.page(point, number)).values():
                    for piece in segment.pieces:
                        name = pack_name(piece.backup, piece.pack)
                        if sizes.get(name, 0) < piece.offset + piece.length:
                            raise DamagedError(f"{name} is missing or cut off")
                checked.add((number, backup))
        except DamagedError as error:
            if await repository.is_listed(point.id):
                raise DamagedError(
                    f"no point of {point.name} was forgotten, because {point.id} is damaged:"
                    f" {error}. Run {command('sheepctl backup verify', repository.name)}"
                ) from error


async def forget(repository: Repository, backups: Sequence[str]) -> None:
    """Forget points by id, also damaged ones; the next prune frees their space.

    Raises:
        VdiNotFoundError: there is no such point; none was forgotten.
    """
    listing = await repository.listing()
    for backup in backups:
        if backup not in listing.finished:
            raise VdiNotFoundError(f"{repository.name} has no point {backup!r}")
    await repository.delete([marker_name(backup) for backup in backups])


async def _sweep(
    repository: Repository, data: list[Listed], abandoned_after_s: float
) -> list[Listed]:
    listing = await repository.listing()
    if not listing.objects:
        return []  # Nothing to free; or a copy of the target that has not got that far.
    await _forget_abandoned(repository, listing, data, time.time() - abandoned_after_s)
    marks = _Marks(repository)
    known: set[str] = set()
    while True:
        listing = await repository.listing()
        names = {each.name for each in listing.objects}
        if names <= known:
            break
        await marks.add(listing, known)
        known |= names
    garbage = [each for each in (*data, *listing.objects) if not marks.needs(each)]
    with progress(f"pruning {repository.name}", len(garbage), things=True) as moved:
        for start in range(0, len(garbage), _DELETE_AT_ONCE):
            batch = garbage[start : start + _DELETE_AT_ONCE]
            await repository.delete([each.name for each in batch])
            moved(len(batch))
    return garbage


async def _forget_abandoned(
    repository: Repository, listing: Listing, data: list[Listed], before: float
) -> None:
    """Delete the markers of dead backups. One that lives after all notices it, and fails."""
    lively = {_backup_of(each) for each in (*data, *listing.objects) if each.modified > before}
    dead = listing.started.keys() - listing.finished.keys() - lively
    await repository.delete([marker_name(backup) for backup in sorted(dead)])


def _backup_of(found: Listed) -> str:
    return found.name.split("/")[1].partition(".")[0]


class _Marks:
    """The objects that are needed."""

    def __init__(self, repository: Repository) -> None:
        self._repository = repository
        self._names: set[str] = set()
        self._running: set[str] = set()

    def needs(self, found: Listed) -> bool:
        """Return whether an object must stay."""
        is_marked = found.name in self._names or _backup_of(found) in self._running
        return is_marked or not _OURS.fullmatch(found.name)

    async def add(self, listing: Listing, known: Collection[str]) -> None:
        """Mark what the backups need whose marker or manifest is not among the known names."""

        async def add_one(backup: str) -> None:
            manifest = listing.finished.get(backup)
            if manifest is None and marker_name(backup) not in known:
                await self._add_running(backup)
            elif manifest is not None and not (manifest in known and marker_name(backup) in known):
                await self._add_listed(backup, manifest)

        await for_each(add_one, listing.started, IN_FLIGHT)

    async def _add_running(self, backup: str) -> None:
        self._running.add(backup)
        # If its base cannot be read, it fails too; or it has finished, and is listed next time.
        with suppress(DamagedError):
            if base := await self._repository.base_of(backup):
                await self._add_point(base)

    async def _add_listed(self, backup: str, manifest: str) -> None:
        try:
            await self._add_point(manifest)
        except DamagedError as error:
            if await self._repository.is_listed(backup):
                remedy = command("sheepctl backup forget", self._repository.name, backup)
                raise DamagedError(
                    f"no space was freed, because point {backup} cannot be read: {error}."
                    f" To give it up: {remedy}"
                ) from error

    async def _add_point(self, manifest: str) -> None:
        """Mark all that can be read; then raise DamagedError if that was not everything."""
        self._names.add(manifest)
        point, damage = await self._repository.manifest(manifest), None
        for number, backup in point.pages.items():
            if page_name(backup, number) in self._names:
                continue
            try:
                page = await self._repository.page(point, number)
            except DamagedError as error:
                damage = error
                continue
            self._names.add(page_name(backup, number))
            for segment in page.values():
                self._names.update(pack_name(each.backup, each.pack) for each in segment.pieces)
        if damage is not None:
            raise damage
