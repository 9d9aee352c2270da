"""Each disk's newest point, for a standby that asks every few minutes.

Always holds: a point that is returned was read just now. Of the others, a process remembers what
orders them while the listing shows their manifests unchanged.
"""

from __future__ import annotations

from dataclasses import replace

from sheepfs.api.backups.points import Point, newest, oldest_first
from sheepfs.api.backups.repository import Repository
from sheepfs.api.backups.store import Listed
from sheepfs.api.transfer.disk_settings import DiskSettings
from sheepfs.feedback import note

_SEEN: dict[str, dict[Listed, Point]] = {}
"""By target and manifest: its point, less all that is large."""


async def newest_points(repository: Repository) -> dict[str, Point]:
    """Return what `newest` does for all points; those with a damaged manifest get a note."""
    target, listing = repository.key.fingerprint(repository.store.url), await repository.listing()
    objects, seen = {each.name: each for each in listing.objects}, _SEEN.get(target, {})
    manifests = {backup: objects[name] for backup, name in listing.finished.items()}
    known = {backup: seen[each] for backup, each in manifests.items() if each in seen}
    unread, read = manifests.keys() - known.keys(), set[str]()
    while True:
        points, damaged = await repository.read_points(listing, unread)
        for backup, error in sorted(damaged.items()):
            note(f"point {backup} of {repository.name} is left out: {error}")
        known = {backup: point for backup, point in known.items() if backup not in unread}
        known |= {point.id: point for point in points}
        read |= unread
        found = newest(oldest_first(known.values()))
        if not (unread := {point.id for point in found.values()} - read):
            break
    _SEEN[target] = {
        manifests[backup]: _slim(point) if backup in read else point
        for backup, point in known.items()
    }
    return found


def _slim(point: Point) -> Point:
    return replace(point, settings=DiskSettings(), versions={}, pages={}, digests=None)
