"""Collecting what snapshots and state disks say of Proxmox guests, for `proxmox_keys`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress

from sheepfs.admin.backup.schedules import state_disks
from sheepfs.admin.backup.schedules.proxmox_keys import History, SavedGuest
from sheepfs.admin.backup.targets.lineage import COPY_OF
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.hypervisor import proxmox_syntax
from sheepfs.admin.hypervisor.vm_archive import PROXMOX_KINDS
from sheepfs.admin.transfer.access import image_info
from sheepfs.core.errors import SheepError
from sheepfs.core.names import MADE_BY
from sheepfs.runtime.tasks import for_each

_STATES_AT_ONCE = 8


def of_snapshots(taken: Sequence[SnapshotInfo], with_sets: Collection[int]) -> History:
    """Return the history without any state disk. `with_sets` has the disks with a last set."""
    restored = {each.vdi_id for each in taken if image_info(each).is_restored}
    scheduled = {each.vdi_id for each in taken if MADE_BY in each.record.attributes}
    return History(restored=restored, before_sets=scheduled.difference(with_sets, restored))


async def read_saved(
    client: Client, states: Sequence[VdiInfo], taken: Sequence[SnapshotInfo]
) -> dict[str, SavedGuest]:
    """Return `History.saved` for some state disks. Those that cannot be read are left out."""
    heirs: dict[str, set[int]] = defaultdict(set)  # By the `cluster/id` of the original.
    restored_at: dict[int, int] = {}
    for each in sorted(taken, key=lambda each: each.id):
        if image_info(each).is_restored:
            heirs[each.record.attributes.get(COPY_OF, "")].add(each.vdi_id)
            restored_at[each.vdi_id] = each.id
    found: dict[int, SavedGuest] = {}

    async def read(state: VdiInfo) -> None:
        with suppress(SheepError):
            archive = await state_disks.read(connected, state)
            if archive.kind not in PROXMOX_KINDS:
                return
            ids = {disk.id for disk in archive.disks.values()}
            disks = {heir for vdi in ids for heir in heirs[f"{archive.cluster}/{vdi}"]}
            if archive.cluster == client.session.config.cluster:
                disks |= ids
            # Release 0.6 saved no ids, and a restore's snapshot may have been deleted since.
            is_vague = not ids or state.id in restored_at
            uuid = proxmox_syntax.guest_uuid(archive.definition)
            found[state.id] = SavedGuest(archive.name, uuid, frozenset(disks), is_vague)

    with suppress(SheepError):  # A caller that may only read etcd still finds the guests.
        async with client.connected() as connected:
            await for_each(read, states, _STATES_AT_ONCE)
    newest_first = sorted(states, key=lambda each: -restored_at.get(each.id, each.id))
    return {
        state_disks.key_of(each.name): found[each.id] for each in newest_first if each.id in found
    }
