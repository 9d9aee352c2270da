"""A quota stops no backup, and no restore that fits. Users gain nothing from that."""

import pytest

from e2e.soak import slow
from sheepfs.admin.backup.targets import restoring, sending
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.disks import snapshots, trash, vdis
from sheepfs.admin.disks.quotas import set_quota
from sheepfs.admin.hypervisor import vm_archive
from sheepfs.admin.transfer import backup
from sheepfs.core.errors import QuotaExceededError, UsageError
from sheepfs.core.names import OWN_TAG, STAND_IN
from sheepfs.metadata.folder_usage import STATE_DISK_BYTES
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, MemoryStore
from unit.sheepfs.admin.backup.targets.sites import VM, change, send, sites

pytestmark = slow

SIZE = 100 * BLOCK
COPY = "team/vm.raw"


@pytest.fixture
def target():
    return Repository(MemoryStore(), Key.generate())


async def limit(site, size=SIZE):
    for folder in ("/", "team"):
        await set_quota(site.client, folder, size=size, snapshots=0)


async def refused(call):
    with pytest.raises(QuotaExceededError):
        await call


async def test_a_restore_needs_room_only_for_its_result(target):
    async with sites() as (first, second):
        await limit(second)
        point = await send(first, target, "a")
        await restoring.restore(second.client, target, point, COPY)
        await refused(restoring.restore(second.client, target, point, "another.raw"))
        await restoring.update(second.client, target, await send(first, target, "b"), COPY)
        await second.write(COPY, 0, b"damage")
        await restoring.update(second.client, target, point, COPY, overwrite=True)

        await first.resize(VM, 2 * SIZE)
        point = (await sending.run(first.client, target, VM)).point
        await refused(restoring.update(second.client, target, point, COPY, overwrite=True))
        assert await second.contents(COPY) == await first.contents(VM, "a")
        await limit(second, 2 * SIZE)
        await restoring.update(second.client, target, point, COPY, overwrite=True)
        assert await second.contents(COPY) == await first.contents(VM)
        await refused(vdis.create(second.client, "more.raw", 1))


async def test_so_does_a_stream(tmp_path):
    async with sites() as (first, second):
        await limit(second)
        await change(first, "a")
        for tag, since in ("start", None), ("a", "start"):
            await backup.backup(first, f"vm@{tag}", str(tmp_path / tag), since=since)
            await backup.restore(second, str(tmp_path / tag), COPY)
        assert await second.contents(COPY) == await first.contents(VM)


async def test_a_user_cannot_keep_or_imitate_the_snapshot_of_a_backup(target):
    async with sites() as (site, _):
        await limit(site)
        tag = (await sending.run(site.client, target, VM)).point.tag
        with pytest.raises(UsageError, match="for sheepfs itself"):
            await snapshots.create(site.client, VM, "mine", attributes={OWN_TAG: "mine"})
        rename = site.client.catalog.snapshots.rename
        await refused(rename(VM, tag, "mine"))
        await rename(VM, "start", "first")
        await set_quota(site.client, "/", snapshots=2)
        await rename(VM, tag, "mine")


async def test_an_exempt_disk_counts_once_a_user_takes_it():
    async with sites() as (site, _):
        await limit(site)
        records = site.client.catalog.vdis
        left = await records.create("left.raw", SIZE, attributes={STAND_IN: "1"})
        await refused(records.rename("left.raw", "mine.raw"))
        await records.delete("left.raw")
        await refused(trash.restore(site.client, left.id))

        await site.client.catalog.entries.create(".vms")
        await records.create(".vms/db", vm_archive.MAX_BYTES)
        await refused(records.rename(".vms/db", "mine.raw"))
        await refused(records.create(".vms/large", STATE_DISK_BYTES + 1))
        await refused(records.create(".vms/mine", 1, uid=7))
