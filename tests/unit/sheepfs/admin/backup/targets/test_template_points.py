"""Retention and listings for VMs whose template has sets of its own, which their run finds."""

import random
from dataclasses import replace

import pytest

from e2e.soak import in_soak
from fakes.one_node import one_node
from sheepfs.admin.backup.schedules import grouping, manage, running
from sheepfs.admin.backup.schedules.upkeep import Upkeep
from sheepfs.admin.backup.targets import catalogue, choosing, pruning
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.backup.targets.writing import write_point
from sheepfs.admin.backup.vms import saved
from sheepfs.admin.disks import snapshots
from sheepfs.metadata.vm_sets import VmSet
from unit.sheepfs.admin.backup.schedules.scheduling import add
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, Blocks
from unit.sheepfs.admin.backup.targets.test_sets import DAY, brief
from unit.sheepfs.admin.backup.targets.test_sets import target as target
from unit.sheepfs.admin.backup.targets.test_shared_disks import Shop

pytestmark = in_soak
TEMPLATE = ord("t")


async def store(target, history):
    """Each word is a night. The disk t is the template, and each other letter a linked clone."""
    repository = target.open()
    for night, disks in enumerate(history.split(), 1):
        for disk in disks:
            vdi, backup = ord(disk), (await repository.listing()).next_id()
            vm_set, snapshot = VmSet((vdi,), run=str(night), shared=(TEMPLATE,)), int(backup[:8])
            if vdi != TEMPLATE:
                vm_set = replace(vm_set, vm=disk, left_out=(TEMPLATE,))
            draft = Point(
                backup, disk, str(night), 1e9 + night * DAY, BLOCK, 1, "c", vdi, snapshot,
                f"c/{vdi}/{snapshot}", vm_set=vm_set,
            )  # fmt: skip
            await write_point(repository, draft, Blocks(BLOCK, {0: b"x" * BLOCK}), None)
    return repository


async def test_a_damaged_shared_disk_keeps_the_older_sets_of_its_vms(target):
    repository = await store(target, "tab tab")
    damaged = next(point for point in await repository.points() if str(point) == "t@2")
    del target.objects[f"data/{damaged.id}/pack-0"]
    with pytest.raises(DamagedError):
        await pruning.prune(repository, Keep(last=1))
    assert brief(await repository.points()) == "a1 a2 b1 b2 t1 t2"


async def test_a_list_of_vms_stops_at_their_newest_complete_sets(target, monkeypatch):
    monkeypatch.setattr(saved, "_MANIFESTS_AT_ONCE", 3)
    repository = await store(target, "tab tab tab")
    assert brief(await saved.read_points(repository, {"a", "b"})) == "a3 b3 t3"


async def test_a_former_clone_makes_a_standby_read_few_manifests(target):
    async with one_node() as site:
        repository = await store(target, "tab " * 5 + "ta " * 5)
        await catalogue.publish(site.client, repository)
    choice = await choosing.read(target.open())
    assert brief(choice.points()) == "a10 b5 t10"
    assert sum(map(len, choice.sets.disks)) == 5


@pytest.fixture
async def shop(target, monkeypatch):
    async with one_node() as site:
        shop = Shop(random.Random(0), site, target, monkeypatch)
        monkeypatch.setattr(grouping, "_fits", lambda family: len(family) == 1)
        options = {"keep": Keep(last=1), "verify_every_s": 0, "backup": "nas"}
        await add(site.client, "out", every_s=DAY, **options)
        yield shop


@pytest.mark.parametrize("is_template_slow", [False, True])
async def test_a_set_that_is_still_being_sent_can_be_completed(shop, monkeypatch, is_template_slow):
    template, overlay, other = [await shop.create("raw") for _ in range(3)]
    shop.define([overlay, template])
    shop.define([other, template])
    slow, arrived = (template, overlay) if is_template_slow else (overlay, template)
    shop.failing = {slow}
    await shop.run()
    (snapshot,) = await snapshots.list_all(shop.site.client, slow)
    after = Upkeep.after

    async def while_sending(upkeep, step):
        with upkeep._outcome.reserve(VmSet.of(snapshot.record.attributes)):
            await after(upkeep, step)

    monkeypatch.setattr(Upkeep, "after", while_sending)
    for shop.day in 1, 2:
        await shop.run()
    assert shop.arrived[0][arrived] in (await shop.target.open().listing()).finished


async def test_a_disk_that_has_become_shared_does_not_pass_for_that_of_an_older_set(shop):
    base, data = await shop.create("raw"), await shop.create("raw")
    shop.define([base], [data])
    (vm,) = shop.vms
    async with one_node() as standby:
        await add(standby.client, "dr", every_s=DAY, standby="nas")
        await shop.run()
        await running.run_now(standby.client, "dr")
        await shop.site.write(base, 0, b"later")
        shop.vms[vm][0].insert(0, overlay := await shop.create("raw"))
        shop.define([await shop.create("raw"), base])
        shop.day, shop.failing = 1, {overlay}
        await shop.run()
        await running.run_now(standby.client, "dr")
        shop.target.requests_left = -1
        done = await manage.promote(standby.client, "dr")
        assert "of another time" in done.behind[data]
