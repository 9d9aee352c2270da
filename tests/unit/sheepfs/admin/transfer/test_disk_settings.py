"""Each field of a disk's record has a class, and each setting survives where it should."""

from dataclasses import fields, replace

import pytest

from fakes.one_node import Site, one_node
from sheepfs.admin.backup.targets import restoring, sending
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.disks import snapshots, trash, vdis
from sheepfs.admin.transfer import backup
from sheepfs.core.names import user_attributes
from sheepfs.core.records import VdiRecord
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, MemoryStore

SETTINGS = {
    "mode": 0o640, "uid": 7, "gid": 8, "attributes": {"team": "a"}, "iops": 9000,
    "bandwidth": 1 << 30,
}  # fmt: skip
"""What users choose for a disk, each with a value that no new disk has.

Release 0.6 refuses a backup whose `settings` has a key that it does not know. So while it is to
read new backups, `DiskSettings` must store a new setting elsewhere, or only where it is set.
"""
OTHER_FIELDS = {
    "identity and times": "id created modified changed touched_after",
    "contents, and their place": "size copies layer map family next parent maps allocated",
    "the holder's state": "generation reserved_generation clean reserved_size",
    "an unfinished move": "is_moving is_flattening postponed_pool move_problem",
    "a restore of the metadata": "doubt doubt_maps decided_in found_in",
    "a newer version's fields": "unknown",
}
DISK, COPIES = "vm.raw", 2


def test_every_field_is_classified():
    others = " ".join(OTHER_FIELDS.values()).split()
    assert sorted(each.name for each in fields(VdiRecord)) == sorted([*SETTINGS, *others]), (
        "Add the new field to SETTINGS if users choose its value, and otherwise to OTHER_FIELDS."
    )
    new = VdiRecord(1, 1, 1, 1, 1, 1)
    assert not [name for name, value in SETTINGS.items() if getattr(new, name) == value]


async def configure(site: Site) -> None:
    await site.client.catalog.vdis.update(DISK, lambda record: replace(record, **SETTINGS))


async def create_again(site, folder):
    await configure(site)
    await site.mount.delete(DISK)
    await site.mount.create(DISK, 0o600, SETTINGS["uid"], 0)
    return DISK


async def rename_over(site, folder):
    await configure(site)
    await site.mount.create("new.raw", 0o600, SETTINGS["uid"], 0)
    await site.mount.rename("new.raw", DISK, replace=True)
    return DISK


async def rename(site, folder):
    await configure(site)
    return (await vdis.rename(site.client, DISK, "new.raw")).name


async def restore_from_trash(site, folder):
    await configure(site)
    await vdis.delete(site.client, DISK)
    return await trash.restore(site.client, DISK)


async def roll_back(site, folder):
    await configure(site)
    return (await snapshots.rollback(site.client, DISK, "plain")).name


async def move(site, folder):
    await configure(site)
    await vdis.set_copies(site.client, DISK, 1)
    return (await vdis.set_copies(site.client, DISK, COPIES)).name


async def clone(site, folder):
    await configure(site)
    return (await snapshots.clone(site.client, DISK, "new.raw")).name


async def restore_stream(site, folder, since=None):
    await configure(site)
    await site.snapshot(DISK, "set", {})
    await backup.backup(site, f"{DISK}@set", str(folder / "stream"), since=since)
    await backup.restore(site, str(folder / "stream"), "new.raw")
    return "new.raw"


async def apply_increment(site, folder):
    await backup.backup(site, f"{DISK}@plain", str(folder / "full"))
    await backup.restore(site, str(folder / "full"), "new.raw")
    return await restore_stream(site, folder, since="plain")


async def restore_point(site, folder, *, is_update=False):
    repository = Repository(MemoryStore(), Key.generate())
    await repository.create()

    async def send(tag):
        snapshot = (await site.find(DISK, tag)).snapshot
        return (await sending.back_up(site.client, repository, snapshot)).point

    if is_update:
        await restoring.restore(site.client, repository, await send("plain"), "new.raw")
    await configure(site)
    await site.snapshot(DISK, "set", {})
    restore = restoring.update if is_update else restoring.restore
    await restore(site.client, repository, await send("set"), "new.raw")
    return "new.raw"


async def update_to_point(site, folder):
    return await restore_point(site, folder, is_update=True)


LEFT_BEHIND = {
    # The program that writes the new file chooses these; see docs/reference/mounts.md.
    create_again: {"mode", "gid"},
    rename_over: {"mode", "gid", "copies"},
    # A clone is made by way of a snapshot's record, which has no limits.
    clone: {"iops", "bandwidth"},
    rename: set(),
    restore_from_trash: set(),
    roll_back: set(),
    move: set(),
    restore_stream: set(),
    apply_increment: set(),
    restore_point: set(),
    update_to_point: set(),
}
"""Each way by which settings reach a new record, with the settings that it does not pass on."""


@pytest.mark.parametrize("way", LEFT_BEHIND)
async def test_settings_survive(way, tmp_path):
    async with one_node() as site:
        await site.create(DISK, BLOCK, COPIES)
        await site.write(DISK, 0, b"data")
        await site.snapshot(DISK, "plain", {})
        record, _ = await site.client.catalog.vdis.get(await way(site, tmp_path))
    record = replace(record, attributes=user_attributes(record.attributes))
    wanted = SETTINGS | {"copies": COPIES}
    lost = {name for name, value in wanted.items() if getattr(record, name) != value}
    assert lost == LEFT_BEHIND[way]
