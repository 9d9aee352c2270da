"""What a newer release stores with an additional key reads as it does without that key."""

import json
from dataclasses import replace
from unittest.mock import patch

import pytest

from fakes.one_node import one_node
from sheepfs.admin.backup.targets import catalogue, sending, targets
from sheepfs.admin.backup.targets.checkpoints import Checkpoint
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.hypervisor.vm_archive import Archive, SavedDisk
from sheepfs.admin.transfer.backup_stream import BackupHeader, BackupReader, BackupWriter
from sheepfs.admin.transfer.disk_settings import DiskSettings
from sheepfs.metadata.vm_sets import VmSet
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, MemoryStore

SETTINGS = DiskSettings(0o640, 1, 2, 3, 4, {"a": "b"})
SET = VmSet((2,), "vm")
POINT = Point("1", "vm.raw", "t", 1.0, BLOCK, 1, "c", 2, 3, "c/2/3", settings=SETTINGS, vm_set=SET)


def adding_a_key(beside: str):
    """Patch JSON's encoder to add a key to each object that has the key `beside`."""
    dumps = json.dumps

    def extended(value):
        if isinstance(value, dict):
            added = {"from_a_newer_release": "x"} if beside in value else {}
            return {key: extended(each) for key, each in value.items()} | added
        return [*map(extended, value)] if isinstance(value, list | tuple) else value

    def encode(value, **options):
        text = dumps(extended(value), **options)
        encode.has_added |= "from_a_newer_release" in text
        return text

    encode.has_added = False
    return patch.object(json, "dumps", encode)


async def new_target() -> Repository:
    repository = Repository(MemoryStore(), Key.generate())
    await repository.create()
    return repository


async def config(folder):
    await (await new_target()).check()


async def marker(folder):
    repository = await new_target()
    backup = (await repository.listing()).next_id()
    await repository.begin(backup, None, "c/2", ["earlier"])
    assert await repository.marker(backup) == ("", "c/2", ["earlier"])


async def manifest(folder):
    found = Point.decode(POINT.encode())
    assert (found, found.vm_set) == (POINT, SET)


async def catalogue_of_disks(folder):
    repository = await new_target()
    async with one_node() as site:
        await site.create("old.raw", BLOCK, 1)
        await site.snapshot("old.raw", "t", {})
        await sending.back_up(site.client, repository, (await site.find("old.raw", "t")).snapshot)
        await site.rename("old.raw", "new.raw")
        await catalogue.publish(site.client, repository)
        # Only the catalogue has the new name.
        assert list((await catalogue.read(repository)).current) == ["new.raw"]


async def checkpoint(folder):
    stored = Checkpoint("c/2/", ((5, POINT.id),))
    assert Checkpoint.find(stored.encode(), POINT) == stored


async def stream(folder):
    header = BackupHeader("c", "vm.raw", 2, "t", 3, BLOCK, 1, 1.0, settings=SETTINGS)
    assert next(BackupReader().feed(BackupWriter(header).header())) == header


async def archive(folder):
    stored = Archive("lxc", "100", "arch: amd64", {"firewall": b"x"}, {"a": SavedDisk(2, "a.raw")})
    assert Archive.decode(stored.encode()) == stored


async def record_of_target(folder):
    async with one_node() as site:
        await targets.add(site.client, "nas", str(folder / "target"), str(folder / "key"))
        secrets, key = site.client.catalog.secrets, site.client.catalog.keys.backup_targets + "nas"
        record = replace(await secrets.get(key, targets.TargetRecord), s3={"region": ""})
        await site.client.catalog.records.commit(lambda draft: secrets.put(draft, key, record))
        async with targets.opened(site.client, "nas") as repository:
            assert await repository.points() == []


@pytest.mark.parametrize(
    ("write_and_read", "beside"),
    [
        (config, "key"),
        (marker, "base"),
        (manifest, "identity"),
        (manifest, "iops"),
        (manifest, "disks"),  # Its VM set.
        (catalogue_of_disks, "disks"),
        (catalogue_of_disks, "is_deleted"),
        (checkpoint, "stages"),
        (stream, "iops"),  # The rest of a stream's header changes only with its format number.
        (archive, "definition"),
        (record_of_target, "url"),
        (record_of_target, "region"),
    ],
)
async def test_an_unknown_key_is_skipped(write_and_read, beside, tmp_path):
    with adding_a_key(beside) as encoder:
        await write_and_read(tmp_path)
    assert encoder.has_added
