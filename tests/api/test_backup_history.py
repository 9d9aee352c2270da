"""The notes in etcd of each disk's last backup."""

from api.simulated import MIB, simulated
from sheepfs.api import snapshots, vdis
from sheepfs.api.backups import history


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
