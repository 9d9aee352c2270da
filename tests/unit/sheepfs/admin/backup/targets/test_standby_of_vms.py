"""A standby of VMs that share templates and grow overlays, which its pattern does not match."""

import random

import pytest

from e2e.soak import always_or_at_full_length, in_soak
from fakes.one_node import one_node
from sheepfs.admin.backup.schedules import host_requests, manage, running
from sheepfs.admin.backup.state import ages
from sheepfs.admin.backup.targets import restoring
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.disks import snapshots
from sheepfs.core.errors import UnreachableError
from unit.sheepfs.admin.backup.schedules.scheduling import add
from unit.sheepfs.admin.backup.targets.test_shared_disks import DAY, OUTSIDE, Shop
from unit.sheepfs.admin.backup.targets.two_sites import disks_of, target_in_memory

pytestmark = in_soak
RUNS = 6


@pytest.mark.parametrize("seed", always_or_at_full_length([1], range(2, 101)))
async def test_a_promoted_vm_is_whole(seed, monkeypatch):
    rng, update, failing = random.Random(seed), restoring.update, set()

    async def unless_failing(client, repository, point, **options):
        if point.name in failing:
            raise UnreachableError("no answer")
        return await update(client, repository, point, **options)

    async def no_hosts(_):
        return {}

    monkeypatch.setattr(restoring, "update", unless_failing)
    with target_in_memory() as target:
        async with one_node() as site, one_node() as standby:
            shop = Shop(rng, site, target, monkeypatch)
            options = {"keep": Keep(last=2), "verify_every_s": 0, "backup": "nas"}
            await add(site.client, "out", every_s=DAY, **options)
            await add(standby.client, "dr", ["*.raw"], every_s=DAY, standby="nas")
            template = await shop.create("template")
            for _ in range(2):
                shop.define([await shop.create("overlay"), await shop.create("raw"), template])
            for shop.day in range(RUNS):
                before = dict(shop.told)
                if shop.day:
                    await shop.change()
                await shop.run()
                # The template never changes, so its failure must cost no VM its newest backup.
                readers = [files for files in shop.told.values() if template in files]
                failing = {template} if shop.day and readers[1:] else set()
                ended = await running.run_now(standby.client, "dr")
                assert ended.errors.keys() <= failing
            schedules = {"dr": (await manage.get(standby.client, "dr")).schedule}
            assert not any(age.is_dropped for age in await ages.read(standby.client, schedules))
            monkeypatch.setattr(host_requests, "survey_hosts", no_hosts)
            target.requests_left = -1
            done = await manage.promote(standby.client, "dr")
            assert not done.errors
            # Only the next run's catalogue reports the state disk of a destroyed VM deleted.
            destroyed = before.keys() - shop.vms.keys()
            for warning in done.behind.values():
                assert any(f"that VM {vm} shares" in warning for vm in destroyed)
            here, there = await disks_of(standby), await disks_of(site)
            followed = {
                vm: [files for files in devices if any(name.endswith(".raw") for name in files)]
                for vm, devices in shop.vms.items()
            }
            for name in {name for own in followed.values() for files in own for name in files}:
                assert here[name] == there[name]
                assert name in done.disks
            late = {name for vm in destroyed for name in before[vm]}
            assert all(name.startswith(".vms") for name in here.keys() - there.keys() - late)
            taken = [each.vdi_name for each in await snapshots.list_all(standby.client)]
            assert len(taken) == len(set(taken))
            told = {vm.name: (vm.define_command, vm.gaps[0]) for vm in done.vms}
            assert all(told[vm] == (f"sheepctl vm define {vm}", OUTSIDE) for vm in shop.vms)
