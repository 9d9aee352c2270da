"""Which new file gets the snapshots of the one that had its name, and which does not."""

from dataclasses import replace

import pytest
import trio

from fakes.snapshot_taker import KEYS, put, take_snapshot
from sheepfs.cluster.unlinked_names import RECREATED_WITHIN_S, UnlinkedNames
from sheepfs.core.cold_records import ColdPolicy
from sheepfs.core.errors import VdiExistsError
from sheepfs.core.names import HANDOVER, STAND_IN
from sheepfs.core.records import LockRecord
from sheepfs.metadata import replacement
from sheepfs.metadata.catalog import Catalog

NAME, OWNER = "vm.raw", 7


@pytest.fixture
async def catalog(fake_etcd):
    catalog = Catalog(fake_etcd, KEYS)
    await catalog.vdis.create(NAME, 5, uid=OWNER)
    for tag in "daily", "weekly":
        await take_snapshot(catalog, fake_etcd, NAME, tag, protected=True)
    return catalog


async def unlink(catalog):
    """Delete the disk as a mount does, and return that mount's notes."""
    notes = UnlinkedNames(catalog)
    await notes.note(NAME, await catalog.vdis.delete(NAME, lives_on=True))
    return notes


async def create(catalog, notes, uid=OWNER):
    return await catalog.vdis.create(NAME, 0, uid=uid, after=notes.get(NAME))


async def owners(catalog):
    return {each.file: each.record.vdi for each in await catalog.snapshots.all()}


@pytest.mark.parametrize("is_in_use", [False, True])
@pytest.mark.parametrize("how", ["rm, create", "rm, mv", "mv"])
async def test_the_new_file_gets_them_and_the_former_can_be_restored(
    catalog, fake_etcd, how, is_in_use
):
    former, _ = await catalog.vdis.get(NAME)
    elsewhere = Catalog(fake_etcd, KEYS)
    daily = (await elsewhere.snapshots.get(NAME, "daily")).record
    if is_in_use:
        await put(fake_etcd, KEYS.lock(former.id), LockRecord(former.id, 0, "host").encode())
    notes = UnlinkedNames(catalog) if how == "mv" else await unlink(catalog)
    if how == "rm, create":
        new = await create(catalog, notes)
    else:
        new = await catalog.vdis.create("temporary", 0, uid=OWNER)
        await catalog.vdis.rename("temporary", NAME, True, inherits=True, after=notes.get(NAME))

    found = await elsewhere.snapshots.find(daily.id)
    assert (found.record.vdi, found.record.map, found.record.protected) == (new.id, daily.map, True)
    restore = catalog.vdis.bring_back if is_in_use else catalog.trash.restore
    await restore(former.id, "former.raw")
    assert (await catalog.vdis.get("former.raw"))[0].size == 5
    assert await owners(catalog) == {"vm@daily.raw": new.id, "vm@weekly.raw": new.id}
    await catalog.vdis.rename(NAME, "other.raw")
    await catalog.names.check_free(NAME)


@pytest.mark.parametrize("how", ["rm, create", "rm, mv", "mv"])
async def test_the_new_file_gets_the_settings_that_it_lacks(catalog, fake_etcd, how):
    visible = {HANDOVER: "on", "team": "red"}
    former = await catalog.vdis.update(
        NAME, lambda r: replace(r, iops=5, bandwidth=6, attributes={**visible, STAND_IN: ""})
    )
    await put(fake_etcd, KEYS.cold_policy(former.id), ColdPolicy(9).encode())
    notes = UnlinkedNames(catalog) if how == "mv" else await unlink(catalog)
    if how == "rm, create":
        await create(catalog, notes)
    else:
        visible["team"] = "blue"
        await catalog.vdis.create("temporary", 0, uid=OWNER, attributes={"team": "blue"})
        await catalog.vdis.rename("temporary", NAME, True, inherits=True, after=notes.get(NAME))

    new, _ = await catalog.vdis.get(NAME)
    assert (new.iops, new.bandwidth, new.attributes) == (5, 6, visible)
    assert await catalog.records.get(KEYS.cold_policy(new.id), ColdPolicy) == ColdPolicy(9)


async def test_another_user_does_not_get_them(catalog):
    before = await owners(catalog)
    await catalog.vdis.create("temporary", 0)
    with pytest.raises(VdiExistsError, match="has snapshots"):
        await catalog.vdis.rename("temporary", NAME, True, inherits=True)
    with pytest.raises(VdiExistsError, match="still use its name"):
        await create(catalog, await unlink(catalog), uid=0)
    assert await owners(catalog) == before


async def test_a_later_file_does_not_get_them(catalog, autojump_clock):
    notes = await unlink(catalog)
    await trio.sleep(RECREATED_WITHIN_S)
    with pytest.raises(VdiExistsError, match="still use its name"):
        await create(catalog, notes)


async def test_they_stay_if_the_disk_was_restored_and_then_deleted_by_a_command(catalog):
    notes = await unlink(catalog)
    await catalog.trash.restore(notes.get(NAME).vdi)
    await catalog.vdis.delete(NAME)
    with pytest.raises(VdiExistsError, match="still use its name"):
        await create(catalog, notes)


async def test_they_do_not_join_the_snapshots_of_another_disk(catalog, fake_etcd):
    await catalog.vdis.create("other.raw", 0, uid=OWNER)
    await take_snapshot(catalog, fake_etcd, "other.raw", "daily")
    before = await owners(catalog)
    with pytest.raises(VdiExistsError, match="and so has"):
        await catalog.vdis.rename("other.raw", NAME, True, inherits=True)
    assert await owners(catalog) == before


async def test_too_many_for_one_transaction_keep_the_name(catalog, monkeypatch):
    monkeypatch.setattr(replacement, "MOST_SNAPSHOTS", 1)
    before = await owners(catalog)
    with pytest.raises(VdiExistsError, match="too many"):
        await create(catalog, await unlink(catalog))
    assert await owners(catalog) == before


async def test_another_host_finds_them_after_the_former_disk_was_restored(catalog, fake_etcd):
    elsewhere = Catalog(fake_etcd, KEYS)
    daily = (await elsewhere.snapshots.get(NAME, "daily")).record
    new = await create(catalog, await unlink(catalog))
    await catalog.trash.restore(daily.vdi, "former.raw")
    assert (await elsewhere.snapshots.find(daily.id)).record.vdi == new.id
