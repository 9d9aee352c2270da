"""Cached lists of the backups in each target.

Always holds:
- A target is read only while its page is open, and a slow target delays no other page.
- Each intact manifest is read once, since manifests never change.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from functools import partial
from typing import NamedTuple

import trio

from console.cached_views import CachedView
from sheepfs.admin.backup.targets import targets
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.sets import is_state
from sheepfs.admin.backup.targets.sides import Verdict
from sheepfs.admin.backup.vms import saved
from sheepfs.admin.base.client import Client

EVERY_S = 120.0
"""Listing a bucket costs money. This cluster's own new backups show without this wait."""
PATIENCE_S = 300.0
BATCH = 200
"""Manifests that are read together. After a timeout, the next poll goes on with the rest."""


class Backup(NamedTuple):
    """What a page shows of a restore point; see `Point`."""

    id: str
    name: str
    tag: str
    created: float
    size: int
    disk: str
    objection: str = ""
    """Why no restore would choose it by itself; see `Verdict.objection`."""


class Contents(NamedTuple):
    """A target's backups, the newest first, and how many more have a damaged manifest."""

    backups: Sequence[Backup]
    damaged: int
    vms: Sequence[saved.SavedVm] = ()


class TargetViews:
    """Has one view for each target that somebody has looked at."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._views: dict[targets.Target, CachedView[Contents]] = {}
        self._marks: dict[targets.Target, Hashable] = {}
        self._started, self._to_run = trio.open_memory_channel[CachedView[Contents]](math.inf)

    async def run(self) -> None:
        """Poll the views in use, until cancelled."""
        async with trio.open_nursery() as nursery:
            async for view in self._to_run:
                nursery.start_soon(view.run)

    def of(self, target: targets.Target, mark: Hashable) -> CachedView[Contents]:
        """Return a target's view. It is read again at once if `mark` has changed."""
        if target not in self._views:
            read = partial(self._read, target.name, {})
            self._views[target] = CachedView(read, EVERY_S, patience_s=PATIENCE_S)
            self._started.send_nowait(self._views[target])
        if self._marks.get(target) != mark:
            self._marks[target] = mark
            self._views[target].changed()
        return self._views[target]

    async def _read(self, target: str, known: dict[str, Point]) -> Contents:
        """List a target. `known` has the points of earlier calls, by their manifests' names."""
        damaged = 0
        async with targets.opened(self._client, target) as repository:
            listing = await repository.listing()
            for pruned in known.keys() - listing.finished.values():
                del known[pruned]
            new = [point for point, name in listing.finished.items() if name not in known]
            for first in range(0, len(new), BATCH):
                points, errors = await repository.read_points(listing, new[first : first + BATCH])
                damaged += len(errors)
                for one in points:
                    known[listing.finished[one.id]] = saved.brief(one)
            points = sorted(known.values(), key=lambda one: (one.created, one.id), reverse=True)
            vms = await saved.among(repository, points)
        objection = Verdict.of(points, repository.kept_sides).objection
        backups = [
            Backup(one.id, one.name, one.tag, one.created, one.size, one.disk, objection(one))
            for one in points
            if not is_state(one)  # A state disk is restored with its VM, and is useless alone.
        ]
        return Contents(backups, damaged, vms)
