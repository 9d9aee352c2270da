"""Two clusters with the schedules of docs/guide/schedules.md, and a shared target in memory."""

from __future__ import annotations

from contextlib import asynccontextmanager, contextmanager
from io import BytesIO

import pytest
import trio

from fakes.one_node import one_node
from sheepfs.admin.backup.schedules import offsite, running
from sheepfs.admin.backup.targets import repository, targets, writing
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.core.errors import UnreachableError
from unit.sheepfs.admin.backup.schedules.scheduling import add
from unit.sheepfs.admin.backup.targets.in_memory import MemoryStore


class Target(MemoryStore):
    """Counts listings and data, and can go down after some more requests."""

    def __init__(self):
        super().__init__()
        self.key = Key.generate()
        self.listings = self.fetched = 0
        self.requests_left = float("inf")
        self.hangs = False
        self.lost_at = None
        """It goes down with the first read of an object whose name has this text."""

    def open(self) -> Repository:
        return Repository(self, self.key, "nas")

    def get(self, name, offset=0, length=None):
        if self.lost_at and self.lost_at in name:
            self.requests_left = -1
        data = super().get(name, offset, length)
        self.fetched += len(data) * ("/pack-" in name)
        return data

    def list(self, folder):
        self.listings += folder == "backups/"
        return super().list(folder)

    def age(self, days):
        self.modified = {name: at - days * 86400 for name, at in self.modified.items()}


@contextmanager
def target_in_memory():
    target = Target()

    async def request(work, *arguments):
        await trio.lowlevel.checkpoint()
        target.requests_left -= 1
        answer = work(*arguments) if target.requests_left >= 0 else None
        if target.requests_left < 0:
            await trio.sleep(float("inf") if target.hangs else 0)
            raise UnreachableError("the target is down")
        return answer

    @asynccontextmanager
    async def opened(client, name):
        yield await request(target.open)

    async def get(client, name):
        pass

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(targets, "opened", opened)
        patch.setattr(targets, "get", get)
        patch.setattr(repository, "in_thread", request)
        patch.setattr(writing, "_pack_buffer", BytesIO)
        patch.setattr(offsite, "_free_if_failed", lambda *_: None)
        yield target


@asynccontextmanager
async def two_sites(keep=1):
    """Each site has the schedules `out` and `dr`, which run only when a test says so."""
    with target_in_memory() as target:
        async with one_node() as first, one_node() as second:
            for site in first, second:
                options = {"backup": "nas", "keep": Keep(last=keep), "verify_every_s": 0}
                await add(site.client, "out", every_s=86400, **options)
                await add(site.client, "dr", every_s=86400, standby="nas")
            yield first, second, target


async def run(site, schedule):
    ended = await running.run_now(site.client, schedule)
    assert not ended.errors.keys() - {"patterns"}, ended.errors


async def make(site, name, data):
    await site.create(name, len(data), 1)
    await site.write(name, 0, data)


async def disks_of(site):
    return {name: await site.contents(name) for name in site.names}
