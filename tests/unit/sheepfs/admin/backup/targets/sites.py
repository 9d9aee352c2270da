"""A cluster whose disk is changed and backed up, and an empty cluster to restore it to."""

from __future__ import annotations

from contextlib import asynccontextmanager

from fakes.one_node import Site, one_node
from sheepfs.admin.backup.targets import sending
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import Repository
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, restored

VM = "vm.raw"


@asynccontextmanager
async def sites():
    """One with a disk and its snapshot `start`, and an empty one."""
    async with one_node() as first, one_node() as second:
        await first.create(VM, 100 * BLOCK, 1)
        await first.write(VM, 0, b"." * 100 * BLOCK)
        await first.snapshot(VM, "start", {})
        yield first, second


async def change(site: Site, tag: str) -> int:
    await site.write(VM, (ord(tag) - ord("a")) * BLOCK, tag.encode())
    await site.snapshot(VM, tag, {})
    return (await site.find(VM, tag)).snapshot


async def send(site: Site, repository: Repository, tag: str) -> Point:
    point = (await sending.back_up(site.client, repository, await change(site, tag))).point
    assert (await repository.points())[-1] == point
    assert b"".join((await restored(repository, point)).values()) == await site.contents(VM)
    return point
