"""Add schedules, run their service, and wait for their runs."""

import time
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import trio

from sheepfs.admin.backup.schedules import manage, status
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.hypervisor.guests import Hypervisor
from sheepfs.admin.services.scheduler import Scheduler
from sheepfs.runtime.tasks import plain_errors
from unit.sheepfs.admin.simulated import MIB


async def add(client, name="s", patterns=("*",), every_s=10, **options):
    schedule = manage.define(patterns, every_s=60, time_zone="UTC", **options)
    return await manage.add(client, name, replace(schedule, every_s=every_s))


async def tags(client, disk="v1.raw"):
    return [each.tag for each in await snapshots.list_all(client, disk)]


async def keys_of_problems(client):
    return [problem.key for problem in await status.problems(client, time.time())]


async def until(condition):
    with trio.fail_after(300):
        while not await condition():
            await trio.sleep(1)


async def ended(client, name="s"):
    """Wait for the end of another attempt."""
    before = (await manage.get(client, name)).run.ended

    async def has_ended():
        return (await manage.get(client, name)).run.ended != before

    await until(has_ended)
    return (await manage.get(client, name)).run


@asynccontextmanager
async def serving(client, count=1):
    with plain_errors():
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(Scheduler(client, Hypervisor()).run)
            yield
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def held(client, two, names):
    """Make more disks, which the same mount holds."""
    async with AsyncExitStack() as stack:
        for name in names:
            disk = await vdis.create(client, name, MIB)
            await (await stack.enter_async_context(two.one.opened(disk.id))).attach()
        yield
