"""The snapshots of schedules and backups never keep a deleted disk's name or folder in use."""

from dataclasses import replace

import pytest

from fakes.snapshot_taker import KEYS, put, take_snapshot
from sheepfs.cluster.unlinked_names import UnlinkedNames
from sheepfs.core.errors import FolderNotEmptyError, QuotaExceededError, VdiExistsError
from sheepfs.core.names import MADE_BY, OWN_TAG, TAKEN_FOR
from sheepfs.core.records import LockRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.entry_records import DELETED_DISKS

NAME = "team/web.raw"
MARKS = {"a": {MADE_BY: "nightly/a"}, "b": {OWN_TAG: "b"}, "backup-1": {TAKEN_FOR: "offsite"}}


@pytest.fixture
async def catalog(fake_etcd):
    catalog = Catalog(fake_etcd, KEYS)
    await catalog.entries.create("team")
    return catalog


@pytest.fixture(params=["closed", "open"])
async def web(catalog, request):
    vdi = await backed_up(catalog, NAME)
    if request.param == "open":
        await put(catalog.store, KEYS.lock(vdi), LockRecord(vdi, 0, "host").encode())
    return vdi


async def backed_up(catalog, name):
    vdi = (await catalog.vdis.create(name, 5)).id
    for tag, marks in MARKS.items():
        record = replace(await take_snapshot(catalog, catalog.store, name, tag), attributes=marks)
        await put(catalog.store, KEYS.snapshot(vdi, tag), record.encode())
    return vdi


async def assert_found_as(catalog, vdi, name):
    assert [each.vdi_name for each in await catalog.snapshots.of(vdi)] == [name] * len(MARKS)
    assert await catalog.names.id_of(name) == vdi


async def assert_undelete_works(catalog, vdi):
    restore = catalog.trash.restore if await catalog.trash.find(vdi) else catalog.vdis.bring_back
    await restore(vdi, "back.raw")
    await assert_found_as(catalog, vdi, "back.raw")
    assert not (await catalog.store.list(KEYS.retired))[0]


@pytest.mark.parametrize("how", ["create", "mkdir", "mv", "mv a folder", "undelete"])
async def test_they_give_up_the_name(catalog, web, how):
    await backed_up(catalog, "other.raw")
    await catalog.entries.create("folder")
    await catalog.vdis.create("trashed.raw", 0)
    trashed = await catalog.vdis.delete("trashed.raw")
    notes = UnlinkedNames(catalog)
    await notes.note(NAME, await catalog.vdis.delete(NAME, lives_on=True))
    ways = {
        "create": lambda: catalog.vdis.create(NAME, 0),
        "mkdir": lambda: catalog.entries.create(NAME),
        "mv": lambda: catalog.vdis.rename("other.raw", NAME, after=notes.get(NAME)),
        "mv a folder": lambda: catalog.entries.rename("folder", NAME),
        "undelete": lambda: catalog.trash.restore(trashed.id, NAME),
    }
    await ways[how]()
    await assert_found_as(catalog, web, f"team/web-deleted-{web}.raw")
    await assert_undelete_works(catalog, web)


@pytest.mark.parametrize("inherits", [False, True])
async def test_a_disk_that_has_its_own_can_replace_theirs(catalog, web, inherits):
    other = await backed_up(catalog, "team/other.raw")
    await catalog.entries.create(f"team/web-deleted-{web}.raw")
    await catalog.quotas.set("team", 0, 0)
    await catalog.vdis.rename("team/other.raw", NAME, True, inherits=inherits)
    await assert_found_as(catalog, other, NAME)
    await assert_found_as(catalog, web, f"team/web-deleted-{web + 1}.raw")
    await assert_undelete_works(catalog, web)


async def test_they_give_way_to_a_snapshot_from_the_trash(catalog, web):
    other = await backed_up(catalog, "other.raw")
    snapshot = await catalog.snapshots.get("other.raw", "a")
    await catalog.vdis.delete("other.raw", with_snapshots=True)
    await catalog.vdis.delete(NAME, lives_on=True)
    await catalog.trash.restore(snapshot.record.id, "team/web@a.raw")
    assert await catalog.names.id_of(NAME) == other
    await catalog.trash.revive(web)
    await assert_found_as(catalog, web, f"team/web-deleted-{web}.raw")


@pytest.mark.parametrize("how", ["rmdir", "mv"])
async def test_they_leave_a_folder_for_a_private_one(catalog, web, how):
    await catalog.vdis.delete(NAME, lives_on=True)
    await catalog.quotas.set("", 0, 0)
    if how == "rmdir":
        await catalog.entries.delete("team")
    else:
        await catalog.entries.create("new")
        await catalog.entries.rename("new", "team", replace=True)
    await assert_found_as(catalog, web, f"{DELETED_DISKS}/team-web-deleted-{web}.raw")
    assert (await catalog.entries.get(DELETED_DISKS)).mode == 0o700
    with pytest.raises(FolderNotEmptyError):
        await catalog.entries.delete(DELETED_DISKS)
    await catalog.quotas.set("", 5, 0)
    await assert_undelete_works(catalog, web)


async def test_they_never_move_to_the_folder_of_a_user(catalog, web):
    await catalog.entries.create(DELETED_DISKS, uid=7)
    await catalog.vdis.delete(NAME, lives_on=True)
    await catalog.entries.delete("team")
    await assert_found_as(catalog, web, f"{DELETED_DISKS}-2/team-web-deleted-{web}.raw")


async def test_a_change_that_fails_does_not_move_them(catalog, web):
    await catalog.vdis.delete(NAME, lives_on=True)
    await catalog.quotas.set("team", 0, None)
    await catalog.entries.create("team/more")
    with pytest.raises(QuotaExceededError):
        await catalog.vdis.create(NAME, 1)
    with pytest.raises(FolderNotEmptyError, match="team/more"):
        await catalog.entries.delete("team")
    await assert_found_as(catalog, web, NAME)


@pytest.mark.parametrize("tag", MARKS)
async def test_one_that_a_user_has_renamed_keeps_name_and_folder(catalog, tag):
    await backed_up(catalog, NAME)
    await catalog.snapshots.rename(NAME, tag, "mine")
    await catalog.vdis.delete(NAME)
    with pytest.raises(VdiExistsError, match="still use its name"):
        await catalog.vdis.create(NAME, 0)
    with pytest.raises(FolderNotEmptyError, match="snapshots of it are left"):
        await catalog.entries.delete("team")


@pytest.mark.parametrize("by", ["rename", "undelete"])
@pytest.mark.parametrize("how", ["create", "rmdir"])
async def test_a_users_snapshot_that_appears_meanwhile_keeps_the_name(
    catalog, how, by, monkeypatch
):
    vdi, name_aside = await backed_up(catalog, NAME), catalog.names.name_aside
    mine = await take_snapshot(catalog, catalog.store, NAME, "mine")
    await catalog.snapshots.delete(NAME, "mine")
    await catalog.vdis.delete(NAME)

    async def overtaken(*arguments):
        monkeypatch.setattr(catalog.names, "name_aside", name_aside)
        other = Catalog(catalog.store, KEYS)
        if by == "rename":
            await other.snapshots.rename(NAME, "a", "mine")
        else:
            await other.trash.restore(mine.id)
        return await name_aside(*arguments)

    monkeypatch.setattr(catalog.names, "name_aside", overtaken)
    with pytest.raises((VdiExistsError, FolderNotEmptyError)):
        await (catalog.vdis.create(NAME, 0) if how == "create" else catalog.entries.delete("team"))
    assert await catalog.names.id_of(NAME) == vdi
