"""Which disks a schedule has backed up or received, so that one that drops out is missed.

Always holds:
- A record outlives its schedule and its disk's name. It goes with the disk, or when released.
- That of a promoted standby outlives the disk too, so that the other site learns of the deletion.
- A disk that has joined a schedule without matching its patterns gets no record. It is backed up
  only while a VM uses it, so nothing is missed when it falls out of use.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from sheepfs.admin.backup.schedules.records import ScheduleRecord
from sheepfs.admin.backup.state.records import Member as Member
from sheepfs.admin.backup.targets import history
from sheepfs.admin.backup.targets.history import followed
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import is_data_disk, is_temporary
from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.names import MADE_BY
from sheepfs.metadata.vm_sets import is_state_disk

_AT_ONCE = 100
"""etcd takes 128 changes in a transaction."""


async def covered(client: Client, schedule: ScheduleRecord) -> list[VdiInfo]:
    """Return the disks that a schedule matches, without those of unfinished transfers.

    Only a standby's include state disks and scratch files.
    """
    matching = (disk for disk in await vdis.list_all(client) if schedule.matches(disk.name))
    if schedule.standby:
        return [disk for disk in matching if not is_temporary(disk.name, disk.record)]
    return [disk for disk in matching if is_data_disk(disk.name, disk.record)]


async def given_up(client: Client) -> set[str]:
    """Return the last applied points of the disks that were deleted after a promotion."""
    received = [each for each in await list_all(client) if each.point]
    existing = {disk.id for _, disk, _ in await client.catalog.vdis.all()} if received else set()
    gone = [each for each in received if each.vdi not in existing]
    promoted = await _promoted(client, gone)
    return {each.point for each in gone if each.schedule in promoted}


async def _promoted(client: Client, some: Iterable[Member]) -> set[str]:
    """Return the names of the promoted standbys among the schedules of some members."""
    catalog, found = client.catalog, set()
    for name in {each.schedule for each in some if each.point}:
        schedule = await catalog.records.get(catalog.keys.schedules + name, ScheduleRecord)
        if schedule and schedule.promoted:
            found.add(name)
    return found


async def list_all(client: Client) -> list[Member]:
    """Return the members of all schedules, also of removed ones."""
    return await followed(client, _prefix(client), Member)


async def enrol(client: Client, wanted: Iterable[Member]) -> None:
    """Record those that are new, and forget the disks that are gone."""
    known = {(each.schedule, each.vdi): each for each in await list_all(client)}
    names = await client.catalog.names.all()
    new = [
        each
        for each in wanted
        if not (old := known.get((each.schedule, each.vdi)))
        or (old.target, old.received) != (each.target, each.received)
    ]
    gone = [each for each in known.values() if each.vdi not in names]
    promoted = await _promoted(client, gone)
    gone = [each for each in gone if each.schedule not in promoted]
    await change(client, [each for each in new if each.vdi in names], gone)


async def forget_failures_of_unused(
    client: Client, name: str, target: str, disks: Collection[int]
) -> None:
    """Dismiss the failed backups of disks that had joined a schedule, and are now out of use.

    No run will repeat those, so their failure would be reported for ever.

    Args:
        disks: the ids of those that the schedule backs up now.
    """
    failed = {e.vdi for e in await history.all_last(client) if e.error and e.target == target}
    if failed := failed.difference(disks):
        failed -= {each.vdi for each in await list_all(client) if each.target == target}
    for vdi in sorted(failed.intersection(await client.catalog.names.all()) if failed else ()):
        newest = max(await snapshots.list_all(client, vdi), key=lambda each: each.id, default=None)
        if newest is None or is_state_disk(newest.vdi_name):
            continue
        # After a manual backup, the newest snapshot is not the schedule's.
        if newest.record.attributes.get(MADE_BY) == f"{name}/{newest.tag}":
            await history.forget_failure(client, target, vdi)


def out_of_use(points: Iterable[Point]) -> set[str]:
    """Return the ids of those of a standby's points whose disks have left their VMs since.

    The other site backs an overlay up only while a VM uses it, so no later point is due.
    """
    with_sets = [(each, each.vm_set) for each in points if each.vm_set and each.vm_set.vm]
    with_sets.sort(key=lambda pair: pair[0].snapshot)
    # By schedule too, since the set of one does not list an excluded disk that another backs up.
    newest = {(each.cluster, each.schedule, its.vm_key): its for each, its in with_sets}
    found = set()
    for each, vm_set in with_sets:
        last = newest[each.cluster, each.schedule, vm_set.vm_key]
        if each.vdi not in (*last.disks, *last.left_out):
            found.add(each.id)
    return found


async def change(client: Client, put: Sequence[Member], delete: Sequence[Member] = ()) -> None:
    """Write and delete any number of records, not atomically."""

    def key(member: Member) -> str:
        return f"{_prefix(client)}{member.schedule}/{member.vdi}"

    changes: list[Put | Delete] = [Put(key(each), each.encode()) for each in put]
    changes += [Delete(key(each)) for each in delete]
    for start in range(0, len(changes), _AT_ONCE):
        await client.session.store.commit(Transaction([], changes[start : start + _AT_ONCE]))


def _prefix(client: Client) -> str:
    return client.session.keys.schedule_runs + "disks/"
