"""A cluster that was rolled back as a whole gives out ids again. Its lost disks must be kept."""

import pytest

from e2e.soak import slow
from fakes.snapshot_taker import KEYS, put
from sheepfs.admin.backup.targets import catalogue
from sheepfs.admin.disks import vdis
from unit.sheepfs.admin.backup.targets.two_sites import disks_of, make, run, two_sites

pytestmark = slow


@pytest.fixture
async def sites():
    """The first site is back at the time before it made `lost`, which the standby has."""
    async with two_sites() as (first, second, target):
        await make(first, "lost", b"precious")
        await run(first, "out")
        await run(second, "dr")
        vdi = (await first.find("lost")).vdi
        await vdis.delete(first.client, vdi, keep_s=0, with_snapshots=True)
        await put(first.etcd.client(), KEYS.counter("vdi"), b"%d" % (vdi - 1))
        yield first, second, target


@pytest.mark.parametrize("taken_by", ["something that is gone", "a snapshot"])
async def test_a_lost_disk_is_not_deleted_when_the_counter_passes_its_id(sites, taken_by):
    first, _, target = sites
    if taken_by == "a snapshot":
        counter = await first.etcd.client().get(KEYS.counter("vdi"))
        await put(first.etcd.client(), counter.key, b"50")
        await make(first, "older", b"x")
        await put(first.etcd.client(), counter.key, counter.value)
        await first.snapshot("older", "hourly", {})
    await first.client.catalog.vdis.new_id()
    await catalogue.publish(first.client, target.open())
    assert not (await catalogue.read(target.open())).deleted


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_standby_does_not_take_a_lost_disk_for_the_next_with_its_id(sites, is_deleted):
    first, second, _ = sites
    await make(first, "scratch", b"scratch")
    await make(first, "lost", b"made again")
    await run(first, "out")
    if is_deleted:
        await first.delete("scratch")
        await run(first, "out")
    aside = f"lost-replaced-{(await second.find('lost')).vdi}.raw"
    for _ in range(2):
        await run(second, "dr")
        assert await disks_of(second) == await disks_of(first) | {aside: b"precious"}


async def test_snapshots_that_passed_to_a_new_file_are_no_sign_of_reused_ids():
    async with two_sites() as (first, second, target):
        await make(first, "vm", b"former")
        await run(first, "out")
        await run(second, "dr")
        await make(first, "temporary", b"replaced")
        await first.client.catalog.vdis.rename("temporary", "vm", True, inherits=True)
        await catalogue.publish(first.client, target.open())
        assert (await catalogue.read(target.open())).deleted
        await run(first, "out")
        await run(second, "dr")
        assert await second.contents("vm") == b"replaced"
        assert len(await first.client.catalog.snapshots.all()) == 1
