"""Schedules on a simulated cluster, beside a mount that holds `v1.raw`."""

import time
from contextlib import asynccontextmanager

import pytest
import trio

from e2e.soak import slow
from sheepfs.admin.backup.schedules import expiry, leases, manage, running, taking
from sheepfs.admin.backup.targets import history
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.hypervisor.guests import Hypervisor
from sheepfs.admin.services.scheduler import Scheduler
from sheepfs.core.errors import UnreachableError
from unit.sheepfs.admin.backup.schedules.scheduling import (
    add,
    ended,
    held,
    keys_of_problems,
    serving,
    tags,
    until,
)
from unit.sheepfs.admin.simulated import MIB, simulated

pytestmark = slow


@simulated
async def test_three_services_run_each_slot_once(client, two):
    await add(client)
    assert await keys_of_problems(client) == ["schedules:no-service"]
    async with serving(client, 3):
        slots = [(await ended(client)).slot for _ in range(3)]
        assert await keys_of_problems(client) == []
    assert slots == [slots[0] + step for step in (0, 10, 20)]
    assert len(await tags(client)) == 3


@simulated
async def test_retention_deletes_only_what_the_schedule_made(client, two):
    await vdis.set_attributes(client, "v1.raw", {"team": "a"})
    await add(client, keep=Keep(last=1))
    await add(client, "other")
    kept = [(await running.run_now(client, "other")).tag, "s-2020-01-01-000000", "renamed"]
    await snapshots.create(client, "v1.raw", kept[1])
    await snapshots.rename(client, f"v1.raw@{(await running.run_now(client, 's')).tag}", kept[2])
    for until_s in (None, time.time() + 3600):
        kept.append((await running.run_now(client, "s")).tag)
        await snapshots.protect(client, f"v1.raw@{kept[-1]}", until=until_s)
    await running.run_now(client, "s")
    last = await running.run_now(client, "s")
    assert not last.errors
    assert await tags(client) == sorted([*kept, last.tag])
    assert (await snapshots.get(client, f"v1.raw@{last.tag}")).attributes == {"team": "a"}


@simulated
async def test_the_largest_group_fits_into_one_transaction(client, two):
    async with held(client, two, [f"more{n}.raw" for n in range(taking.MAX_GROUP - 1)]):
        await add(client)
        run = await running.run_now(client, "s")
    assert (run.disks, run.errors, run.warnings) == (taking.MAX_GROUP, {}, {})
    published = {each.mod_revision for each in await client.catalog.snapshots.all()}
    assert len(published) == 1


@simulated
async def test_a_failing_disk_stops_no_other_and_is_retried(client, two):
    take = snapshots.take

    async def failing(client, group):
        if two.vdi in group:
            raise UnreachableError("no answer")
        return await take(client, group)

    async with held(client, two, ["v2.raw"]):
        await add(client, every_s=300 * 86400)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(snapshots, "take", failing)
            failed = await running.run_now(client, "s")
        assert (failed.errors, list(failed.warnings)) == ({"v1.raw": "no answer"}, ["v2.raw"])
        assert "schedule:s:failed" in await keys_of_problems(client)
        async with serving(client):
            assert not (await ended(client)).errors
    assert await tags(client) == await tags(client, "v2.raw") == [failed.tag]


@simulated
async def test_a_freeze_without_a_service_on_the_host_is_reported(client, two):
    await vdis.create(client, "off.raw", MIB)
    await add(client, freeze=True)
    run = await running.run_now(client, "s")
    assert (run.disks, run.errors) == (2, {})
    assert run.warnings == {"v1.raw": "not frozen: sheepfs-scheduler does not run on mount"}
    assert "schedule:s:inconsistent" in await keys_of_problems(client)


@asynccontextmanager
async def stuck(name):
    """Let one schedule's runs hang after their snapshots; yields the list of those that do."""
    expire, hanging = expiry.expire, []

    async def hang(client, of, *more):
        if of == name:
            hanging.append(of)
            try:
                await trio.sleep_forever()
            finally:
                hanging.pop()
        await expire(client, of, *more)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(expiry, "expire", hang)
        yield hanging


@simulated
async def test_a_long_run_delays_no_other_schedule_and_ends_with_its_schedule(client, two):
    await add(client, "long")
    await add(client)
    async with stuck("long") as hanging, serving(client):
        for _ in range(2):
            assert not (await ended(client)).errors
        assert hanging == ["long"]
        with pytest.raises(leases.ClaimedError):
            await running.run_now(client, "long")
        await manage.remove(client, "long")
        await trio.sleep(2 * leases.RENEW_S)
        assert not hanging


@simulated
async def test_a_runner_without_etcd_stops_and_its_run_is_finished_later(client, two):
    await add(client, every_s=300 * 86400)

    async def cut_off():
        await until(lambda: tags(client))
        two.world.clients["other"].partition(silent=True)

    async with stuck("s"), trio.open_nursery() as nursery:
        nursery.start_soon(cut_off)
        with pytest.raises(leases.LeaseLostError):
            await running.run_now(client, "s")
    two.world.clients["other"].heal()
    async with serving(client):
        run = await ended(client)
    assert (run.errors, await tags(client)) == ({}, [run.tag])


@simulated
async def test_a_paused_schedule_runs_once_when_it_is_resumed(client, two):
    await add(client)
    await manage.pause(client, "s")
    async with serving(client):
        await trio.sleep(25)
        assert await tags(client) == []
        await manage.resume(client, "s")
        await ended(client)
    assert len(await tags(client)) == 1


@simulated
async def test_metrics_show_the_last_success(client, two):
    await add(client, every_s=300 * 86400)
    run = await running.run_now(client, "s")
    await history.note_failure(client, "offsite", (await vdis.get(client, "v1.raw")).id, "full")
    scheduler = Scheduler(client, Hypervisor())
    with trio.move_on_after(1):
        await scheduler.run()
    text = "".join(scheduler.metrics())
    assert f'last_success_timestamp_seconds{{schedule="s"}} {run.succeeded}\n' in text
    assert 'sheepfs_schedule_failures{schedule="s"} 0\n' in text
    assert 'sheepfs_backup_failed{target="offsite",vdi="v1.raw"} 1\n' in text
    assert "sheepfs_alerts_open 0\n" in text
