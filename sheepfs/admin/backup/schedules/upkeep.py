"""What a run does in its target besides backing up: verifying, pruning and reporting damage.

Always holds:
- A light run reads only the newest points and those next to what it forgets, and deletes no data.
  A thorough run reads all points, because only their manifests prove which data is needed.
- A run is thorough if something is amiss, if it is time to free space, and at least weekly.
- It forgets no point that `prune` would keep by the rules or for a restore.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from itertools import pairwise

from sheepfs.admin.backup.schedules import members, taking
from sheepfs.admin.backup.schedules.outcome import MAX_REASON, Outcome
from sheepfs.admin.backup.schedules.records import RunRecord, ScheduleRecord
from sheepfs.admin.backup.schedules.status import summary
from sheepfs.admin.backup.targets import (
    history,
    last_points,
    pins,
    pruning,
    retention,
    target_clock,
    verifying,
)
from sheepfs.admin.backup.targets.inventory import IDLE_CHECK_S, Inventory, shows_marks
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import Listing, Repository, marker_name
from sheepfs.admin.backup.targets.store import Bucket, DeniedError
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo
from sheepfs.metadata.vm_sets import VmSet, is_state_disk
from sheepfs.runtime.units import format_size

FEW_POINTS = 1000
"""In a target with no more points, each run that stores data also frees space."""
_FORGOTTEN_SHARE = 1 / 4
"""A larger target is swept once its forgotten points are this share of the listed ones. So sweeps
read about four manifests for each forgotten point, however many points are kept."""
_DAY_S = 86400


class Upkeep:
    """That of one attempt.

    Args:
        disks: the ids of those that it backs up.
    """

    def __init__(
        self, client: Client, repository: Repository, name: str, schedule: ScheduleRecord,
        run: RunRecord, outcome: Outcome, disks: Collection[int],
    ) -> None:  # fmt: skip
        self.inventory = Inventory(repository)
        self._client, self._repository = client, repository
        self._name, self._schedule, self._run, self._outcome = name, schedule, run, outcome
        self._disks = disks
        self._cluster = client.session.config.cluster
        self._verifies = bool(schedule.verify_every_s) and run.verified_by != run.tag

    async def before(self) -> None:
        """Read back a share of what the backups will build on, unless an earlier attempt has."""
        if self._verifies:
            newest = await self._newest(await self._repository.listing())
            self._outcome.verified_to = await verifying.verify_share(
                self._repository, newest, self._share(0), self._run.verified_to
            )

    async def after(self, step: str) -> None:
        """Apply the retention; if need be, also free space and look after the older points."""
        await members.forget_failures_of_unused(
            self._client, self._name, self._schedule.backup, self._disks
        )
        listing = await self._repository.listing()
        wrong = await target_clock.disagreement(self._client, self._repository, listing)
        self._outcome.clock = wrong
        newest = await self._newest(listing)
        if self._may_be_light(listing, newest) and await self._forget_surplus(listing):
            return
        now, outcome = time.time(), self._outcome
        outcome.tend_by = now
        points, unreadable = await self._repository.read_points(listing, listing.finished)
        points = list(filter(self._is_ours, points))
        if self._verifies:
            with outcome.step(step):
                share = self._share(now - (self._run.older_at or now))
                place = await verifying.verify_share(
                    self._repository, points, share, self._run.older_to, without=newest
                )
                outcome.older = place, now
        with outcome.step(step):
            wait_s = await (self._renew_locks() if wrong else self._prune(listing))
            if self._schedule.keep_snapshots:
                wait_s = min(wait_s, _DAY_S)
            # A point that was kept for a restore outlives its snapshot: only a prune finds it.
            outcome.tend_by = now if _shows_pins(listing) else now + wait_s
        await self._report(points, {backup: str(error) for backup, error in unreadable.items()})

    def _share(self, passed_s: float) -> float:
        return max(passed_s, self._schedule.calendar().interval_s) / self._schedule.verify_every_s

    def _is_ours(self, point: Point) -> bool:
        has_joined = point.vdi in self._disks and not is_state_disk(point.name)
        by_hand = not point.schedule and (has_joined or self._schedule.matches(point.name))
        return point.cluster == self._cluster and (point.schedule == self._name or by_hand)

    async def _newest(self, listing: Listing) -> list[Point]:
        last = {
            each.point
            for each in await history.all_last(self._client)
            if each.target == self._schedule.backup and each.vdi in self._disks
        }
        return (await self._repository.read_points(listing, last & listing.finished.keys()))[0]

    def _may_be_light(self, listing: Listing, newest: list[Point]) -> bool:
        # A light run finds the points to forget by their snapshots, which may be gone.
        if self._outcome.clock or (
            self._schedule.keep_snapshots and not self._can_sweep_later(listing)
        ):
            return False
        is_amiss = self._outcome.errors or self._run.damage or shows_marks(listing)
        is_idle = sum(not point.stored for point in newest) == len(self._disks)
        return (
            0 < self._run.tend_by - time.time() <= IDLE_CHECK_S
            and (is_idle or self._can_sweep_later(listing))
            and not (is_amiss or _shows_pins(listing))
        )

    def _can_sweep_later(self, listing: Listing) -> bool:
        listed = len(listing.finished)
        # A forgotten point has lost its marker, but keeps its manifest until the next sweep.
        forgotten = sum(each.name.endswith(".point") for each in listing.objects) - listed
        is_frequent = self._schedule.calendar().interval_s < _DAY_S
        return is_frequent and listed > FEW_POINTS and forgotten < _FORGOTTEN_SHARE * listed

    async def _forget_surplus(self, listing: Listing) -> bool:
        """Forget the points of snapshots that expire; return False if that takes a prune."""
        keep, period = self._schedule.retention(), self._schedule.calendar().format
        modified = {each.name: each.modified for each in listing.objects}
        arrived = {backup: modified[name] for backup, name in listing.finished.items()}
        old: set[str] = set()
        disks = await self._by_snapshots(listing) if keep else []
        vms = _vms_of_complete(disks)
        for snapshots in disks:
            made = {backup: each.created for backup, each in snapshots.items()}
            drop = partial(
                retention.surplus_despite_false_dates,
                keep=keep, made=made.__getitem__, arrived=arrived.__getitem__, period=period,
            )  # fmt: skip
            # What the rules drop from some of a disk's points, they also drop from all.
            surplus = drop(list(made))
            if any(_is_shared(snapshots[backup]) for backup in surplus):
                continue  # Only a prune sees which VMs still need those points.
            # The same holds for the complete sets of its VM.
            vm = vms.get(next(reversed(made)), "")
            if set(surplus) - set(drop([backup for backup in made if vms.get(backup) == vm])):
                return False
            old.update(surplus)
            heirs = {later for each, later in pairwise(made) if each in old} - old
            points, _ = await self._repository.read_points(listing, [*surplus, *heirs])
            fitting = [p for p in points if (p.schedule, p.created) == (self._name, made[p.id])]
            if len(fitting) < len(surplus) + len(heirs):
                return False
            for point in points:
                if point.id in heirs and await self.inventory.evident_damage(point, listing):
                    return False
        try:
            await self._repository.delete([marker_name(backup) for backup in sorted(old)])
        except DeniedError:
            self._note_denied()
        return True

    async def _by_snapshots(self, listing: Listing) -> list[dict[str, SnapshotInfo]]:
        """Return for each disk its snapshots, by the ids of their points, without reading any."""
        named = {name.split(".")[1]: backup for backup, name in listing.finished.items()}
        disks: dict[int, dict[str, SnapshotInfo]] = defaultdict(dict)
        for each in await taking.made_by(self._client, self._name):
            ending = self._repository.key.fingerprint(f"{self._cluster}/{each.vdi_id}/{each.id}")
            is_sent = each.record.attributes.get(taking.BACKED_UP) == self._schedule.backup
            if is_sent and ending in named:
                disks[each.vdi_id][named[ending]] = each
        spared = await pruning.disks_to_spare(self._client)
        return [made for vdi, made in disks.items() if (self._cluster, vdi) not in spared]

    async def _prune(self, listing: Listing) -> float:
        """Prune, and return for how many seconds light runs need not."""
        keep, period = self._schedule.retention(), self._schedule.calendar().format
        try:
            if keep or listing.unfinished:
                done = await pruning.prune(
                    self._repository, keep, schedule=self._name, cluster=self._cluster,
                    period=period, patient=True, interval_s=self._schedule.calendar().interval_s,
                    spared=await pruning.disks_to_spare(self._client),
                    arriving=self._arriving(),
                )  # fmt: skip
                if done.retained:
                    self._note_retained(done.retained)
                if done.locked_until:
                    return min(IDLE_CHECK_S, (done.locked_until - time.time()) / 10)
        except DeniedError:
            self._note_denied()
        return IDLE_CHECK_S

    def _arriving(self) -> set[str]:
        """Return what `pruning.prune` takes as `arriving`."""
        sets = [each for each in self._outcome.busy if isinstance(each, VmSet)]
        return {each.id for each in sets} | {each.run for each in sets if each.shared}

    async def _renew_locks(self) -> float:
        """Like `_prune`, but nothing expires. Object Lock must not lapse over one wrong clock."""
        if isinstance(self._repository.store, Bucket):
            with suppress(DeniedError, target_clock.ClockError):
                await pruning.prune(self._repository, retention.Keep(), abandoned_after_s=math.inf)
        return 0

    def _note_retained(self, size_bytes: int) -> None:
        """Nobody may have chosen versions: Backblaze B2 keeps them in every bucket."""
        self._outcome.notes.append(
            f"{self._schedule.backup} keeps {format_size(size_bytes)} in old versions, which only"
            " a lifecycle rule of the bucket frees"
        )

    def _note_denied(self) -> None:
        target = self._schedule.backup
        self._outcome.notes.append(f"not pruned: the credentials of {target} cannot delete")

    async def _report(self, points: list[Point], damaged: dict[str, str]) -> None:
        """Record which of those that are still listed are damaged, whoever has found it."""
        listing = await self._repository.listing()
        # The run's own may be older than the marks.
        inventory = Inventory(self._repository) if shows_marks(listing) else self.inventory
        for point in points if await inventory.marked() else ():
            if point.id in listing.finished and (damage := await inventory.damage(point)):
                damaged[point.id] = f"{point}: {min(damage[min(damage)].values())}"
        listed = (await self._repository.listing()).finished if damaged else {}
        left = {backup: why for backup, why in sorted(damaged.items()) if backup in listed}
        self._outcome.damage = ""
        if left:
            text = f"{self._repository.name} has damaged points ({len(left)})"
            self._outcome.notes.append(text)
            self._outcome.damage = f"{text}: {summary(left, 1)}"[:MAX_REASON]
        await last_points.review(self._client, self._repository, left)


def _vms_of_complete(disks: list[dict[str, SnapshotInfo]]) -> dict[str, str]:
    """Return, by their ids, the VMs of the points whose sets are complete among these."""
    sets: dict[str, VmSet] = {}
    present: dict[str, set[int]] = defaultdict(set)
    for snapshots in disks:
        for backup, each in snapshots.items():
            if vm_set := VmSet.of(each.record.attributes):
                sets[backup] = vm_set
                present[vm_set.id].add(each.vdi_id)
                present[vm_set.run].add(each.vdi_id)
    return {
        backup: vm_set.vm_key
        for backup, vm_set in sets.items()
        if present[vm_set.id].issuperset(vm_set.disks)
        if present[vm_set.run].issuperset(vm_set.shared)
    }


def _is_shared(snapshot: SnapshotInfo) -> bool:
    vm_set = VmSet.of(snapshot.record.attributes)
    return vm_set is not None and snapshot.vdi_id in vm_set.shared


def _shows_pins(listing: Listing) -> bool:
    since = time.time() - pruning.ABANDONED_AFTER_S
    return any(o.name.startswith(pins.PINS) and o.modified > since for o in listing.objects)
