"""Forgetting points, and deleting what no point needs: mark and sweep, without locks.

Always holds, with any number of backups and prunes at once, and if any of them is killed:
- Only objects that were listed before the marking began are deleted.
- Marking goes on until a listing shows nothing new, so it includes every point and every running
  backup that could pass one of those objects on.
- Nothing is swept while the index of a listed point cannot be read.
- A disk's points are not forgotten while one that would stay lacks an object, or the newest needs
  one that is marked as damaged.
- A disk's newest point is forgotten only if its cluster's last catalogue reports the disk deleted,
  and the target's own clock shows that this was first reported long enough ago.
- The rules count a VM's complete sets too, so incomplete ones never displace them.
- A VM's state stays as long as any disk of its set that was not shared.
- The points of one side of a split cluster never displace those of another.
- Nothing is forgotten while the clocks of this host and the target disagree.
- Retention forgets no point that a restore has pinned.
- Nothing is deleted while the bucket shows that a needed object was overwritten.
- Locks are renewed also if damage, or a lack of rights, stops the deleting.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from sheepfs.admin.backup.targets import (
    catalogue,
    locking,
    metadata_copies,
    pins,
    retention,
    sides,
    target_clock,
)
from sheepfs.admin.backup.targets.inventory import mark_name
from sheepfs.admin.backup.targets.marking import Marks, backup_of
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import (
    DATA,
    Listing,
    Repository,
    marker_name,
    pack_name,
    page_name,
)
from sheepfs.admin.backup.targets.resuming import RECEIPT
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.sets import Sets, vm_of
from sheepfs.admin.backup.targets.store import (
    Bucket,
    DamagedError,
    DeniedError,
    Listed,
    MissingError,
    in_thread,
)
from sheepfs.admin.backup.targets.target_clock import ClockError
from sheepfs.admin.backup.targets.versions import is_overwritten
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.text import command, moment
from sheepfs.admin.repair import doubts
from sheepfs.core.errors import SheepError, VdiNotFoundError
from sheepfs.metadata.vm_sets import proxmox_vm
from sheepfs.runtime.feedback import note, progress

ABANDONED_AFTER_S = 86400.0
"""A backup that has stored nothing for this long is taken for dead."""
RESUMABLE_S = 7 * 86400.0
"""Attempts that get no more data through keep what was sent for this long."""
DELETED_S = 30 * 86400.0
"""The least time for which a schedule's points outlive their disk."""
_PACK = re.compile(r"/pack-\d+$")
_DELETE_AT_ONCE = 1000


@dataclass(frozen=True, slots=True)
class Pruned:
    """Outcome of a prune."""

    forgotten: tuple[Point, ...]
    objects: int
    """How many were deleted."""
    freed: int
    """The bytes that the target has got back; in a versioned bucket, none."""
    retained: int = 0
    """The bytes of old versions in the bucket; if it does not list them, those from this prune."""
    locked_until: float | None = None
    """Until when Object Lock holds all that the listed points need, if that was ensured."""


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
    within_s: float = 0.0,
    patient: bool = False,
    interval_s: float = 0.0,
    deleted_s: float | None = None,
    spared: Collection[tuple[str, int]] = (),
    arriving: Collection[str] = (),
) -> Pruned:
    """Forget each disk's points that `keep` does not keep; then free space.

    A disk keeps its newest point until it has been deleted for as long as `keep` reaches back, and
    for `DELETED_S`. Then the points that schedules made of it expire.

    Args:
        schedule, cluster, names: only points of this schedule, this cluster id, these disks.
        period: see `retention.surplus`.
        within_s: also keep each point that the target got in this time before now.
        patient: spare a backup that can be resumed for `RESUMABLE_S`, even if it is silent.
        interval_s: the time between two points, which says how far `keep.last` reaches back.
        deleted_s: instead, all points of a disk expire this long after its deletion.
        spared: the cluster id and the id of each disk that keeps all its points.
        arriving: the ids of the sets that are still being sent, which keep their points. For a
            set with a shared disk, also its `run`, since other sets of that run complete it.

    Raises:
        ClockError: this host's clock differs from the target's; nothing was changed.
        DamagedError: a point that should stay is damaged; the disk's older ones are kept.
        DeniedError: the credentials cannot delete, and no damage was found.
    """
    keep = keep or Keep(last=1 if within_s else 0)
    listing = await repository.listing()
    now = await _confirmed_time(repository, listing)
    # Pins and silent backups do not age during a time that the target has not confirmed.
    if (unconfirmed_s := time.time() - now) > retention.CLOCK_SKEW_S and abandoned_after_s:
        abandoned_after_s += unconfirmed_s
    arrivals = await _arrivals(repository, listing) if keep or deleted_s is not None else {}
    ruled = {
        point
        for point in arrivals
        if schedule in (None, point.schedule)
        and cluster in (None, point.cluster)
        and (not names or point.name in names)
    }
    grace_s = max(DELETED_S, keep.reach_s(interval_s)) if deleted_s is None else deleted_s
    expired = await _expired(repository, listing, now - max(grace_s, within_s)) if ruled else {}
    sets = await _sets(repository, list(arrivals))
    rules = _Rules(keep, period, arrivals, ruled, expired, is_explicit=deleted_s is not None)
    unspared = {point for point in ruled if (point.cluster, point.vdi) not in spared}
    old = {
        point
        for point in unspared & await rules.outdated_on_every_side(repository, sets)
        if not (within_s and arrivals[point] >= now - within_s)
        and not _is_arriving(point, arriving)
    }
    plan = await _plan(repository, sets, set(arrivals), unspared, old, abandoned_after_s)
    if not dry_run:
        return await _carry_out(repository, plan, abandoned_after_s, patient)
    if plan.failure is not None:
        raise plan.failure
    return Pruned(plan.forgotten, 0, 0)


def _is_arriving(point: Point, arriving: Collection[str]) -> bool:
    if not (vm_set := point.vm_set):
        return False
    return vm_set.id in arriving or (bool(vm_set.shared) and vm_set.run in arriving)


async def _confirmed_time(repository: Repository, listing: Listing) -> float:
    try:
        return await target_clock.confirmed_time(repository, listing)
    except ClockError as error:
        raise ClockError(f"nothing was pruned, because {error}") from error


async def _sets(repository: Repository, points: Sequence[Point]) -> Sets:
    """Return the sets as a restore sees them. Deletions matter only for points that record none."""
    is_plain = all(point.vm_set for point in points) or not any(
        point.vm_set or proxmox_vm(point.name) for point in points
    )
    return Sets(points, () if is_plain else (await catalogue.read(repository)).deleted_ids)


@dataclass(frozen=True, slots=True)
class _Rules:
    """What one prune's retention makes of the `ruled` points, before any check for safety."""

    keep: Keep
    period: Callable[[float, str], str]
    arrivals: Mapping[Point, float]
    ruled: Collection[Point]
    expired: Mapping[tuple[str, float], str]
    is_explicit: bool
    """The caller has said how long deleted disks are kept."""

    async def outdated_on_every_side(self, repository: Repository, sets: Sets) -> set[Point]:
        """Return the points that neither all `sets` nor any one side of a split cluster keeps."""
        outdated = self._outdated(sets)
        for history in sides.histories(list(self.arrivals), repository.kept_sides):
            outdated -= set(history) - self._outdated(await _sets(repository, history))
        return outdated

    def _outdated(self, sets: Sets) -> set[Point]:
        """Return which of the `ruled` points neither their disk nor their VM keeps."""
        old: set[Point] = set()
        due: set[Point] = set()
        for points in sets.disks:
            if own := [point for point in points if point in self.ruled]:
                old.update(self._surplus(own))
                due.update(self._expiring(own))
        kept = sets.kept(self._surplus, self.ruled)
        newest = (points[-1] for points in sets.disks)
        # A VM lives as long as any of its disks does, be it only its state disk.
        living = {(p.cluster, vm_of(p)) for p in newest if vm_of(p) and p not in due}
        alive = (p for p in kept if (p.cluster, vm_of(p)) in living and not sets.missing(p))
        needed = {member for point in alive for member in sets.members(point)}
        return (old - kept) | (due if self.is_explicit else due - needed)

    def _expiring(self, group: Sequence[Point]) -> list[Point]:
        """Return one disk's points that expire because the disk was deleted."""
        if (spared := self.expired.get((group[-1].disk, group[-1].born))) is None:
            return []
        # A backup that was made by hand may be the archive of a disk that was then deleted.
        return [each for each in group if (each.schedule or self.is_explicit) and each.id != spared]

    def _surplus(self, points: list[Point]) -> list[Point]:
        """Return the points of one disk that `keep` does not keep."""
        return retention.surplus_despite_false_dates(
            points, self.keep, lambda point: point.created, self.arrivals.__getitem__, self.period
        )


@dataclass(frozen=True, slots=True)
class _Plan:
    """The points to forget, and the only objects that the sweep may delete from `DATA`."""

    forgotten: tuple[Point, ...]
    data: list[Listed]
    failure: SheepError | None
    was_overwritten: bool


async def _plan(
    repository: Repository,
    sets: Sets,
    listed: set[Point],
    ruled: set[Point],
    old: set[Point],
    abandoned_after_s: float,
) -> _Plan:
    """Plan to forget the `old` points, except those that damage, a pin or a staying disk keeps."""
    data = await repository.objects(DATA)
    overwritten = await _find_overwritten(repository)
    forgotten, damage = await _unless_damaged(repository, sets, ruled, old, data)
    forgotten = await pins.unpinned(repository, forgotten, abandoned_after_s)
    states = sets.states_of(listed.difference(forgotten))
    forgotten = [point for point in forgotten if point not in states]
    return _Plan(tuple(forgotten), data, overwritten or damage, bool(overwritten))


async def _unless_damaged(
    repository: Repository, sets: Sets, ruled: set[Point], old: set[Point], data: Sequence[Listed]
) -> tuple[list[Point], DamagedError | None]:
    """Return the `old` points except those of VMs with a damaged disk, and the first damage."""
    sizes = {each.name: each.size_bytes for each in data}
    failure, damaged = None, set[Point]()
    for points in sets.disks:
        own = [point for point in points if point in ruled]
        kept = [point for point in own if point not in old]
        heirs = (own[-1], sets.best(points)) if len(kept) < len(own) else ()
        try:
            await _check_present(repository, kept, sizes, heirs)
        except DamagedError as error:
            failure = failure or error
            damaged.update(own)
    needed = damaged.union(*map(sets.members, damaged))
    # The set of a shared disk does not list the VMs that need it.
    needed.update(*(members for members in sets.complete if damaged.intersection(members)))
    old = old - needed
    return [point for points in sets.disks for point in points if point in old], failure


async def disks_to_spare(client: Client) -> dict[tuple[str, int], str]:
    """Return the names of the doubtful disks, under the keys that `prune` takes as `spared`.

    Raises TerminalError: a restored cluster awaits the adoption.
    """
    await doubts.check_adopted(client.catalog)
    cluster, marked = client.session.config.cluster, await doubts.marked_disks(client.catalog)
    return {(cluster, record.id): name for name, record in marked.items()}


async def _carry_out(
    repository: Repository, plan: _Plan, abandoned_after_s: float, patient: bool
) -> Pruned:
    """Forget points, sweep, and renew the locks. The plan's `failure` is raised only afterwards."""
    done, garbage, failure = Pruned(plan.forgotten, 0, 0), [], plan.failure
    try:
        if not plan.was_overwritten:
            await repository.delete([marker_name(point.id) for point in plan.forgotten])
            garbage = await _sweep(repository, plan.data, abandoned_after_s, patient)
    except (DamagedError, DeniedError) as error:
        failure = failure or error
    try:
        done = await _count_and_lock(repository, done, garbage, plan.was_overwritten)
    except DamagedError as error:
        failure = failure if isinstance(failure, DamagedError) else error
    if failure is not None:
        raise failure
    return done


async def _expired(
    repository: Repository, listing: Listing, before: float
) -> dict[tuple[str, float], str]:
    """Return `disk` and `born` of the disks that were deleted before a time.

    Each comes with the id of a point that must stay all the same, or an empty text.
    """
    old = {
        each.name.removeprefix(catalogue.TOMBSTONES)
        for each in listing.others
        if each.name.startswith(catalogue.TOMBSTONES) and each.modified <= before
    }
    disks = (await catalogue.read(repository)).disks if old else ()
    existing = {disk.point.disk for disk in disks if not disk.deleted_by}
    # Without that point, the disk of the other site that this one took over would seem to exist.
    return {
        (point.disk, point.born): point.id if point.took_over in existing else ""
        for point, deleted_by, last in disks
        if last in old and point.cluster in deleted_by
    }


async def _arrivals(repository: Repository, listing: Listing) -> dict[Point, float]:
    """Return all points, oldest first, with the times at which the target got them."""
    modified = {each.name: each.modified for each in listing.objects}
    points, _ = await repository.read_points(listing, listing.finished)
    arrivals = {point: modified[listing.finished[point.id]] for point in points}
    if early := [p for p, at in arrivals.items() if p.created > at + retention.CLOCK_SKEW_S]:
        note(
            f"point {early[0].id} is dated {moment(early[0].created)}, but was stored at"
            f" {moment(arrivals[early[0]])}: a clock is wrong, or it is forged"
            + (f"; likewise {len(early) - 1} more" if early[1:] else "")
        )
    return arrivals


async def _find_overwritten(repository: Repository) -> DamagedError | None:
    """Return the error to report if a listed point needs an object that was overwritten."""
    bucket = repository.store
    if not isinstance(bucket, Bucket):
        return None
    versions = await in_thread(bucket.versions) or {}
    changed = set()
    for name, history in versions.items():
        # A version may just have expired; and not all credentials may read one.
        with suppress(MissingError, DeniedError):
            if len(history) > 1 and await in_thread(is_overwritten, bucket, name, history):
                changed.add(name)
    marks = Marks(repository)
    for manifest in (await repository.listing()).finished.values() if changed else ():
        with suppress(DamagedError):
            await marks.add_point(manifest)
    if not (changed := changed & marks.names):
        return None
    at, name = min((versions[name][1].modified, name) for name in changed)
    return DamagedError(
        f"nothing was pruned, because {name} was overwritten at {moment(at)}"
        + (f", and {len(changed) - 1} more since" if len(changed) > 1 else "")
        + ". Restore with --as-of and an earlier time"
    )


async def _count_and_lock(
    repository: Repository, done: Pruned, garbage: Sequence[Listed], suspect: bool
) -> Pruned:
    """Add what became of the deleted objects, and renew the locks of those that stay."""
    bucket = repository.store
    done = replace(done, objects=len(garbage), freed=sum(each.size_bytes for each in garbage))
    if not isinstance(bucket, Bucket):
        return done
    listing = await repository.listing()
    if (versions := await in_thread(bucket.versions)) is None:
        return replace(done, freed=0, retained=done.freed) if bucket.keeps_deleted else done
    # With versioning suspended, some are gone and some are not.
    gone = [each for each in garbage if all(v.is_deletion for v in versions.get(each.name, ()))]
    retained = sum(each.size_bytes for history in versions.values() for each in history[:-1])
    done = replace(done, freed=sum(each.size_bytes for each in gone), retained=retained)
    try:
        until = await locking.renew(repository, bucket, listing, versions, suspect)
    except DeniedError as error:
        note(f"the locks of older data were not renewed: {error}")
        return done
    return replace(done, locked_until=until)


async def _check_present(
    repository: Repository,
    points: Sequence[Point],
    sizes: Mapping[str, int],
    heirs: Collection[Point | None],
) -> None:
    """Raise DamagedError if a listed point lacks an object; an increment would not notice.

    Marks of damage count only for `heirs`, the points that a restore would choose.
    So the next backup lets pruning go on.
    """
    checked: set[tuple[int, str]] = set()
    for point in points[::-1]:
        try:
            for number, backup in point.pages.items() - checked:
                needed = {page_name(backup, number)}
                for segment in (await repository.page(point, number)).values():
                    for piece in segment.pieces:
                        needed.add(name := pack_name(piece.backup, piece.pack))
                        if sizes.get(name, 0) < piece.offset + piece.length:
                            raise DamagedError(f"{name} is missing or cut off")
                if point in heirs and (bad := [n for n in needed if mark_name(n) in sizes]):
                    raise DamagedError(f"{min(bad)} was found damaged")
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


async def give_up(repository: Repository, backup: str) -> None:
    """Delete what an unfinished backup has sent, unless another one has gone on from it."""
    await repository.delete([marker_name(backup)])
    own = await repository.objects(f"{DATA}{backup}/")
    if own and not await _find_overwritten(repository):
        await _delete_unneeded(repository, own, math.inf)


async def _sweep(
    repository: Repository, data: list[Listed], abandoned_after_s: float, patient: bool
) -> list[Listed]:
    listing = await repository.listing()
    if not listing.objects:
        return []  # Nothing to free; or a copy of the target that has not got that far.
    await _forget_abandoned(repository, listing, data, time.time() - abandoned_after_s, patient)
    return await _delete_unneeded(repository, data, abandoned_after_s)


async def _delete_unneeded(
    repository: Repository, data: list[Listed], abandoned_after_s: float
) -> list[Listed]:
    marks = Marks(repository)
    known: set[str] = set()
    while True:
        listing = await repository.listing()
        names = {each.name for each in listing.objects}
        if names <= known:
            break
        await marks.add(listing, known)
        known |= names
    garbage = [each for each in (*data, *listing.objects) if not marks.needs(each)]
    garbage += pins.expired(listing, abandoned_after_s)
    garbage += await catalogue.outdated(repository, listing)
    garbage += target_clock.stale_probes(listing)
    garbage += metadata_copies.outdated(listing.objects)
    with progress(f"pruning {repository.name}", len(garbage), things=True) as moved:
        for start in range(0, len(garbage), _DELETE_AT_ONCE):
            batch = garbage[start : start + _DELETE_AT_ONCE]
            await repository.delete([each.name for each in batch])
            moved(len(batch))
    return garbage


async def _forget_abandoned(
    repository: Repository, listing: Listing, data: list[Listed], before: float, patient: bool
) -> None:
    """Delete the markers of dead backups. One that lives after all notices it, and fails."""
    lively = {backup_of(each) for each in (*data, *listing.objects) if each.modified > before}
    since = min(before, time.time() - RESUMABLE_S)
    # Not by the receipts' times: a full target may take those, and no pack.
    advanced = {
        backup_of(each) for each in data if each.modified > since and _PACK.search(each.name)
    }
    if patient:
        lively |= advanced & {backup_of(each) for each in data if RECEIPT.fullmatch(each.name)}
    for backup, marker in (await repository.markers(lively & listing.unfinished)).items():
        if not advanced.isdisjoint((backup, *marker.resumes)):
            lively.update(marker.resumes)
    dead = listing.unfinished - lively
    await repository.delete([marker_name(backup) for backup in sorted(dead)])
