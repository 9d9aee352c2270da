"""Renewing Object Lock for all that the listed points need.

A bucket locks each object for a period from its upload, but an increment needs packs of any age.

Always holds:
- No lock is shortened, and none that is in force changes its mode.
- Every version of a needed object is locked, since the good one may lie below another.
- A manifest is locked after all else that its point needs. So its lock records that the point is
  done, in a way that a host which can only add objects cannot fake.
Source: "Locking objects with Object Lock" in Amazon's S3 User Guide.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterable
from contextlib import suppress

from sheepfs.admin.backup.targets.marking import Marks, is_ours
from sheepfs.admin.backup.targets.repository import (
    CONFIG,
    IN_FLIGHT,
    Listing,
    Repository,
    marker_name,
)
from sheepfs.admin.backup.targets.store import (
    Bucket,
    DamagedError,
    Lock,
    MissingError,
    Versions,
    in_thread,
)
from sheepfs.runtime.feedback import progress
from sheepfs.runtime.tasks import for_each

LONGEST_S = 3000 * 86400
"""Backblaze B2 refuses a lock that ends later than this from now."""
_CAP_STEP_S = 30 * 86400


def lock_end(period_s: float) -> float:
    """Return until when to lock: at least a period from now.

    It moves twice a period, not with each prune: every move takes two requests for each object.
    Near `LONGEST_S` it moves monthly, and may fall short of the period by up to 31 days.
    """
    step_s = period_s / 2
    if period_s <= LONGEST_S <= period_s + step_s + 86400:
        # A day less, because the server's clock may be behind.
        return (time.time() + LONGEST_S - 86400) // _CAP_STEP_S * _CAP_STEP_S
    return math.ceil((time.time() + period_s) / step_s) * step_s


async def renew(
    repository: Repository, bucket: Bucket, listing: Listing, versions: Versions, suspect: bool
) -> float | None:
    """Lock what the listed points need. Return until when; None without a default retention.

    Args:
        versions: listed after `listing`.
        suspect: the indexes may be false, so lock all data.

    Raises:
        DeniedError: the credentials may not read or set locks.
        DamagedError: a point lacks an object; the others are locked.
    """
    if (rule := await in_thread(bucket.lock_rule)) is None:
        return None
    wanted = Lock(rule.mode, lock_end(rule.period_s))
    locks, marks = _Locks(bucket, versions, wanted), Marks(repository)
    due = await locks.unfinished(listing.finished.values())
    if not due:
        return wanted.until

    async def mark(manifest: str) -> None:
        nonlocal suspect
        try:
            await marks.add_point(manifest)
        except DamagedError:
            suspect = True

    await for_each(mark, set(listing.finished.values()) - due, IN_FLIGHT)
    done = set(marks.names)
    await for_each(mark, due, IN_FLIGHT)
    needed = marks.names - done
    if suspect:
        needed |= {name for name in versions if not versions[name][-1].is_deletion}
    data = {name for name in needed if is_ours(name) and not name.endswith(".point")}
    backups = [backup for backup, name in listing.finished.items() if name in due]
    await locks.extend({CONFIG, *map(marker_name, backups), *data})
    # A point with an object that the listing lacks is not done: its manifest gets another end.
    if missing := data - versions.keys():
        locks = _Locks(bucket, versions, wanted._replace(until=wanted.until - 1))
    await locks.extend(due)
    if missing:
        raise DamagedError(f"{min(missing)} is missing in {repository.name}, so it is not locked")
    return wanted.until


class _Locks:
    """Brings the locks of objects, with all their versions, to one end."""

    def __init__(self, bucket: Bucket, versions: Versions, wanted: Lock) -> None:
        self._bucket, self._versions, self._wanted = bucket, versions, wanted

    def _ids(self, name: str) -> list[str]:
        return [each.id for each in self._versions.get(name, ()) if not each.is_deletion]

    async def unfinished(self, manifests: Iterable[str]) -> set[str]:
        """Return those with another end. A later one is not from here, so it proves nothing."""
        found = set()

        async def check(name: str) -> None:
            ends = set()
            for version in self._ids(name):
                with suppress(MissingError):
                    ends.add((await in_thread(self._bucket.lock_of, name, version)).until)
            if ends != {self._wanted.until}:
                found.add(name)

        await for_each(check, manifests, IN_FLIGHT)
        return found

    async def extend(self, names: Collection[str]) -> None:
        """Lock those that are not locked for long enough."""
        with progress("renewing locks", len(names), things=True) as moved:

            async def extend_one(name: str) -> None:
                for version in self._ids(name):
                    with suppress(MissingError):  # A lifecycle rule has just removed it.
                        await in_thread(self._extend, name, version)
                moved(1)

            await for_each(extend_one, sorted(names), IN_FLIGHT)

    def _extend(self, name: str, version: str) -> None:
        held = self._bucket.lock_of(name, version)
        if held.until < self._wanted.until:
            mode = held.mode if held.until > time.time() else self._wanted.mode
            self._bucket.lock(name, version, Lock(mode, self._wanted.until))
