"""Keeping a standby's VMs whole, although it updates their disks one by one.

Always holds: a disk keeps the snapshot of its last complete set until all disks of a later set have
arrived. So a promotion can make each VM whole without the target.
Source: docs/internals/vm-sets.md.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from sheepfs.admin.backup.targets.following import (
    DELETED_KEEP_S,
    Steps,
    clashes,
    former_name,
    free_path,
    name_aside,
)
from sheepfs.admin.backup.targets.points import Point, includes, versions_of
from sheepfs.admin.backup.targets.sets import Sets, is_shared, is_state
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.text import command
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.transfer.access import Access, ImageInfo, image_info
from sheepfs.admin.transfer.switching import UPDATED, is_same
from sheepfs.core.errors import ConflictError, SnapshotNotFoundError
from sheepfs.core.names import DIGEST, INTERNAL
from sheepfs.core.record_format import LATER, Record
from sheepfs.metadata.vm_sets import is_state_disk
from sheepfs.runtime.feedback import note

RECEIVED = INTERNAL + "received-set"
"""Attribute of a standby's snapshot: a `ReceivedSet`."""
_MISSING = "0/1"
"""Stands for the members that the target lacks. No disk has the id 0."""
_MAX_GAPS = 1500
"""Bytes. The mark shares the room of a snapshot's attributes."""


@dataclass(frozen=True, slots=True)
class ReceivedSet(Record):
    """The part of a set that a standby covers."""

    vm: str
    cluster: str
    snapshots: str
    """Each as `vdi/snapshot` in that cluster, separated by spaces."""
    has_state: bool = False
    """The set has a state disk. That is not among `snapshots`, so no disk goes back for it."""
    has_old_state: bool = field(default=False, metadata=LATER)
    """That state disk could not be renewed for this set."""
    uuid: str = field(default="", metadata=LATER)
    shared: str = field(default="", metadata=LATER)
    """Its shared disks, each as `vdi/snapshot=digest`. They belong to no VM, so they are not among
    `snapshots`: none goes back for a VM, and no VM for them."""
    shared_written: str = field(default="", metadata=LATER)
    """Likewise, but a VM writes to them, so no later state will do."""
    gaps: str = field(default="", metadata=LATER)
    """What the VM had, but the set lacks; one sentence on each line."""

    @property
    def vm_key(self) -> str:
        """See `VmSet.vm_key`. VMs of different hosts may have the same name."""
        return self.uuid or self.vm

    def identities(self) -> list[str]:
        """Return those of its snapshots, as `Access.identity` gives them."""
        return [f"{self.cluster}/{each}" for each in self.snapshots.split()]


def mark_of(point: Point, sets: Sets, covered: Collection[str], gaps: Sequence[str] = ()) -> str:
    """Return `RECEIVED` for a point; empty if it needs no other.

    Args:
        covered: the ids of all points that the standby should have.
        gaps: of the point's set.
    """
    if not (own := point.vm_set):
        return ""
    members = [each for each in sets.members(point) if not is_state(each)]
    private = (each for each in members if each.id in covered and not is_shared(each))
    ids = sorted(f"{each.vdi}/{each.snapshot}" for each in private)
    shared = {p.vdi: f"{p.vdi}/{p.snapshot}={p.digest}" for p in members if is_shared(p)}
    if not sets.fits(point):
        ids.append(_MISSING)
    received = ReceivedSet(
        own.vm,
        point.cluster,
        " ".join(ids),
        bool(own.state),
        bool(own.has_old_state),
        own.uuid,
        shared=" ".join(shared[vdi] for vdi in sorted(shared.keys() - own.shared_written)),
        shared_written=" ".join(shared[vdi] for vdi in sorted(shared.keys() & own.shared_written)),
        gaps=_fitted(gaps),
    )
    return received.encode().decode() if own.vm or shared or ids[1:] else ""


def _fitted(gaps: Sequence[str]) -> str:
    """Return the value of `ReceivedSet.gaps`."""
    lines = list(gaps)
    while len(json.dumps(lines)) > _MAX_GAPS:
        lines.pop()
    if len(lines) < len(gaps):
        lines.append(f"{len(gaps) - len(lines)} more, which sheepctl vm list TARGET shows")
    return "\n".join(lines)


class Received:
    """The snapshots that updates have left on a standby's disks."""

    def __init__(self, access: Access, found: Sequence[ImageInfo]) -> None:
        self._access = access
        self._present = set(map(access.identity, found))
        self._digests = {each.attributes[DIGEST] for each in found if each.attributes.get(DIGEST)}
        self._updates: dict[str, list[ImageInfo]] = defaultdict(list)
        for each in sorted(found, key=lambda each: each.snapshot):
            if each.is_marked(UPDATED):
                self._updates[each.name].append(each)

    @classmethod
    async def load(cls, access: Access, disks: Collection[int]) -> Received:
        """Read those of the disks with these ids."""
        listed = await snapshots.list_all(Client.over(access.connection))
        own = (each for each in listed if each.vdi_id in disks and not each.vdi_deleted)
        return cls(access, [*map(image_info, own)])

    def _is_whole(self, snapshot: ImageInfo) -> bool:
        return self._present.issuperset(_set_of(snapshot.attributes).identities())

    def _agreed(self, updates: Sequence[ImageInfo]) -> ImageInfo:
        """Return a disk's snapshot of the last set that has arrived whole.

        If none is whole by now, a sibling has been deleted or has moved on. It is then the oldest.
        """
        return next(filter(self._is_whole, reversed(updates)), updates[0])

    async def delete_outdated(self, busy: Collection[object]) -> None:
        """Delete the snapshots to which no promotion would go back.

        Args:
            busy: has the names of the disks that are being updated, and the marks of their sets.
        """
        for name, updates in self._updates.items():
            agreed = self._agreed(updates)
            for each in updates[:-1]:
                if not (each is agreed or name in busy or each.attributes.get(RECEIVED) in busy):
                    await self._access.delete_snapshot(each)

    async def forget_sets(self, names: Collection[str]) -> None:
        """Take disks out of their sets, so that no promotion misses their former siblings."""
        for name in names:
            for each in self._updates.get(name, ()):
                if each.attributes.get(RECEIVED):
                    with suppress(SnapshotNotFoundError):
                        await self._access.annotate(each, {RECEIVED: ""})

    async def make_whole(self, steps: Steps) -> None:
        """Roll back the disks that are ahead of their siblings. It can be repeated after a kill."""
        await self.delete_outdated(())
        for name, updates in self._updates.items():
            agreed = self._agreed(updates)
            if later := updates[updates.index(agreed) + 1 :]:
                with steps.step(name):
                    await self._roll_back(agreed, later)
        for each in self._last_whole():
            with steps.step(each.name):
                await self._give_name_back(await self._access.find_again(each))

    def _last_whole(self) -> list[ImageInfo]:
        """Return the snapshots of each VM's last set that has arrived whole."""
        agreed = sorted(map(self._agreed, self._updates.values()), key=lambda each: each.snapshot)
        sets = [(each, _set_of(each.attributes)) for each in agreed if self._is_whole(each)]
        last = {own.vm_key: own for each, own in sets if own.vm and not is_state_disk(each.name)}
        identities = {one for own in last.values() for one in own.identities()}
        return [each for each, own in sets if identities.intersection(own.identities())]

    async def _give_name_back(self, disk: ImageInfo) -> None:
        """Undo that a disk has made way for disks whose set has not arrived."""
        if not (name := former_name(disk)):
            return
        client = Client.over(self._access.connection)
        rivals = [self._agreed(own) for other, own in self._updates.items() if clashes(name, other)]
        for rival in rivals:
            if self._is_whole(rival):
                raise ConflictError(f"its VM knows it as {name}, but {rival.name} is another disk")
            await client.catalog.claims.check_not_open(rival.name, rival.vdi)
        for rival in rivals:
            # The shorter name is that of the folder, which a disk inside it has to leave.
            aside = name_aside(min(name, rival.name, key=len), rival.vdi)
            await vdis.rename(client, rival.vdi, aside)
            note(f"the newer {rival.name} is now {aside}")
        await free_path(self._access, name)
        await vdis.rename(client, disk.vdi, name)
        note(f"{disk.name} is {name} again, because its VM's next backup has not fully arrived")

    def broken(self) -> dict[str, str]:
        """Return the disks that are ahead of a sibling and cannot go back, each with its VM."""
        agreed = [self._agreed(updates) for updates in self._updates.values()]
        sets = {each.name: _set_of(each.attributes) for each in agreed}
        data = (each for each in agreed if not is_state_disk(each.name))
        whole = {sets[each.name].vm_key for each in data if self._is_whole(each)} - {""}
        reached = versions_of(self._present, {})
        return {
            each.name: sets[each.name].vm
            for each in agreed
            if sets[each.name].vm_key not in whole
            and not all(includes(reached, one) for one in sets[each.name].identities())
        }

    def vms(self) -> list[ReceivedSet]:
        """Return each VM's last set that its disks have."""
        agreed = sorted(map(self._agreed, self._updates.values()), key=lambda each: each.snapshot)
        sets = [(each, _set_of(each.attributes)) for each in agreed]
        # A state disk stands only for a VM whose disks are all shared.
        of_data = [own for each, own in sets if not (is_state_disk(each.name) and own.snapshots)]
        return list({own.vm_key: own for own in of_data if own.vm}.values())

    def without_shared(self) -> dict[str, str]:
        """Return the disks whose VM lacks a shared disk as its set had it, each with that VM."""
        reached = versions_of(self._present, {})
        sets = {name: _set_of(self._agreed(own).attributes) for name, own in self._updates.items()}
        now_shared = {
            f"{own.cluster}/{own.shared.partition('/')[0]}" for own in sets.values() if not own.vm
        }

        def has(cluster: str, shared: str, *, may_be_later: bool) -> bool:
            snapshot, _, digest = shared.partition("=")
            identity = f"{cluster}/{snapshot}"
            is_same = identity in self._present or digest in self._digests
            return is_same or (may_be_later and includes(reached, identity))

        def has_all(own: ReceivedSet) -> bool:
            # A disk that has become shared since is updated without waiting for its former VM.
            gone = set(own.identities()) - self._present
            if any(identity.rpartition("/")[0] in now_shared for identity in gone):
                return False
            # A VM without disks of its own has none that a later state would not match.
            exact = own.shared_written.split() if own.snapshots else []
            shared = (*own.shared.split(), *own.shared_written.split())
            return all(has(own.cluster, each, may_be_later=each not in exact) for each in shared)

        lacking = [own for own in self.vms() if not has_all(own)]
        return {name: own.vm for name, own in sets.items() if own in lacking}

    def without_state(self) -> dict[str, str]:
        """Return the disks whose set has arrived without a current state, each with its VM."""
        sets = {each.name: _set_of(each.attributes) for each in self._last_whole()}
        with_state = {own.vm_key for name, own in sets.items() if is_state_disk(name)}
        return {
            name: own.vm
            for name, own in sets.items()
            if own.has_old_state or (own.has_state and own.vm_key not in with_state)
        }

    async def _roll_back(self, agreed: ImageInfo, later: Sequence[ImageInfo]) -> None:
        access = self._access
        # Attached throughout, so that nobody writes between the check and the rollback.
        async with access.open(agreed.name) as volume:
            await volume.attach()
            disk = await access.find_again(agreed)
            if disk.parent != agreed.snapshot:
                if not await is_same(access, disk, later[-1]):
                    raise ConflictError(
                        f"the other disks of its VM are at {agreed.tag}, but it was written to."
                        f" To match them: {command('sheepctl vdi rollback', disk.name, agreed.tag)}"
                    )
                await access.roll_to(disk, disk.name, agreed.tag)
        for each in later:
            await access.delete_snapshot(each, DELETED_KEEP_S)
        note(
            f"{disk.name} went back to {agreed.tag}, because {later[-1].tag} has not arrived for"
            " all disks of its VM. That snapshot is in the trash"
        )


def _set_of(attributes: Mapping[str, str]) -> ReceivedSet:
    mark = attributes.get(RECEIVED)
    return ReceivedSet.decode(mark.encode()) if mark else ReceivedSet("", "", "")
