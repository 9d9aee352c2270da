"""Runs that use a backup target, on a simulated cluster; the backup engine is a stand-in."""

import time
from contextlib import asynccontextmanager, contextmanager
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from sheepfs.admin.backup.schedules import manage, running
from sheepfs.admin.backup.schedules.freezing import SNAPSHOT, Freezer
from sheepfs.admin.backup.targets import catalogue, choosing, pruning, restoring, sending, targets
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.sets import Sets
from sheepfs.admin.backup.targets.store import DeniedError
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.disks.quotas import set_quota
from sheepfs.admin.hypervisor.guests import Guest
from sheepfs.core.errors import UnreachableError
from sheepfs.core.records import RequestRecord
from unit.sheepfs.admin.backup.schedules.scheduling import (
    add,
    ended,
    keys_of_problems,
    serving,
    tags,
    until,
)
from unit.sheepfs.admin.backup.targets.in_memory import MemoryStore
from unit.sheepfs.admin.simulated import simulated

NEVER = 300 * 86400


class Engine(Repository):
    def __init__(self):
        super().__init__(MemoryStore(), Key.generate())
        self.is_up = True
        self.calls = []
        self.point = Point(
            "1", "v1.raw", "t", time.time() - 7200, 1, 1, "another", 2, 3, "another/2/3"
        )
        self.may_end = trio.Event()

    async def get(self, client, name):
        pass

    @asynccontextmanager
    async def opened(self, client, name):
        if not self.is_up:
            raise UnreachableError("no answer")
        yield self

    async def points(self):
        return [self.point]

    async def read(self, repository):
        current = {point.name: point for point in await self.points()}
        return choosing.Choice(catalogue.Catalogue([], current, [], []), Sets([]))

    async def back_up(self, client, repository, snapshot, schedule, inventory, spared):
        self.calls.append(snapshot)

    async def prune(self, repository, keep, **which):
        raise DeniedError("append only")

    async def update(self, client, repository, point, *, deep, of_set):
        self.calls.append("begin")
        await self.may_end.wait()
        self.calls.append("end")


@contextmanager
def fake_engine():
    engine = Engine()
    names = {
        targets: "get opened",
        sending: "back_up",
        pruning: "prune",
        choosing: "read",
        restoring: "update",
    }
    with pytest.MonkeyPatch.context() as patch:
        for module, functions in names.items():
            for name in functions.split():
                patch.setattr(module, name, getattr(engine, name))
        yield engine


@simulated
async def test_the_base_of_the_next_backup_outlives_an_outage_of_the_target(client, two):
    with fake_engine() as engine:
        await add(client, every_s=NEVER, backup="offsite", keep=Keep(last=1))
        good = await running.run_now(client, "s")
        assert not good.errors
        assert "cannot delete" in good.note
        engine.is_up = False
        for _ in range(2):
            failed = await running.run_now(client, "s")
        assert (failed.errors, failed.failures) == ({"target offsite": "no answer"}, 2)
        assert await tags(client) == [good.tag, failed.tag]
        engine.is_up = True
        last = await running.run_now(client, "s")
        assert await tags(client) == [last.tag]
        assert len(engine.calls) == 2


@pytest.mark.slow
@simulated
async def test_a_run_tells_that_pruning_has_left_old_versions(client, two):
    done = Mock(retained=3 << 30, locked_until=None)
    with fake_engine(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(pruning, "prune", AsyncMock(return_value=done))
        await add(client, every_s=NEVER, backup="offsite", keep=Keep(last=1))
        run = await running.run_now(client, "s")
    assert not run.errors
    assert "offsite keeps 3 GiB in old versions" in run.note


@simulated
async def test_a_promotion_waits_for_a_running_update_and_ends_the_standby(client, two):
    async def is_updating():
        return engine.calls

    with fake_engine() as engine:
        await add(client, standby="offsite", max_lag_s=3600)
        async with serving(client), trio.open_nursery() as nursery:
            await until(is_updating)
            nursery.start_soon(manage.promote, client, "s")
            await trio.sleep(5)
            assert engine.calls == ["begin"]
            engine.may_end.set()
            await trio.sleep(25)
            assert engine.calls == ["begin", "end"] * 2
            assert (await manage.get(client, "s")).state == "promoted"
            await manage.resume(client, "s")
            await ended(client)
            assert await keys_of_problems(client) == ["schedule:s:lag"]


@simulated
async def test_a_quota_stops_no_backup_whoever_takes_the_snapshot(client, two):
    with fake_engine() as engine:
        await set_quota(client, "/", size=0, snapshots=0)
        await add(client, every_s=NEVER, backup="offsite")
        assert not (await running.run_now(client, "s")).errors
        assert len(engine.calls) == 1
    request = RequestRecord(SNAPSHOT, {"schedule": "s", "tag": "t", "disks": f"[{two.vdi}]"})
    hypervisor = Mock(with_sockets=lambda disks: {Guest("vm"): disks})
    await Freezer(client, "ours", hypervisor).serve("ours", request, None)
    assert "t" in await tags(client)


@simulated
async def test_snapshots_that_have_left_their_folder_still_expire(client, two):
    async def owners():
        return {each.vdi_id for each in await snapshots.list_all(client)}

    old = await vdis.create(client, "team/web.raw", 1)
    await add(client, patterns=["team/web"], every_s=NEVER, keep=Keep(last=1))
    await running.run_now(client, "s")
    await vdis.delete(client, old.id)
    await client.catalog.entries.delete("team")
    new = await vdis.create(client, "team/web.raw", 1)
    assert await owners() == {old.id}
    await running.run_now(client, "s")
    assert await owners() == {new.id}
