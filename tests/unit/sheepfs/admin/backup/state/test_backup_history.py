"""The notes in etcd of each disk's last backup."""

import pytest

from sheepfs.admin.backup.targets import history
from sheepfs.admin.disks import snapshots, vdis
from unit.sheepfs.admin.simulated import MIB, simulated


@simulated
async def test_a_new_note_removes_those_of_disks_that_are_gone_for_good(client, two):
    ids = {}
    for name in "live", "trashed", "retired", "purged":
        ids[name] = (await vdis.create(client, name, MIB)).id
        await history.note_failure(client, "offsite", ids[name], "full")
    await snapshots.create(client, "retired", "stays")
    await vdis.delete(client, "retired", keep_s=0)
    await vdis.delete(client, "trashed")
    await vdis.delete(client, ids.pop("purged"), keep_s=0)
    await history.note_failure(client, "other", ids["live"], "full")
    assert {last.vdi for last in await history.all_last(client)} == set(ids.values())


@simulated
async def test_the_new_notes_of_one_run_share_a_sweep(client, two):
    ids = [(await vdis.create(client, name, MIB)).id for name in "abc"]
    await history.note_failure(client, "offsite", ids[0], "full")
    await vdis.delete(client, ids[0], keep_s=0)
    await history.note_failure(client, "offsite", ids[1], "full")
    assert {last.vdi for last in await history.all_last(client)} == set(ids[:2])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(history, "SWEEP_EVERY_S", 0)
        await history.note_failure(client, "offsite", ids[2], "full")
    assert {last.vdi for last in await history.all_last(client)} == set(ids[1:])
