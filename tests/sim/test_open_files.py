"""Who holds a disk, as programs see it through their open files on two hosts."""

from __future__ import annotations

import errno
from contextlib import contextmanager

import pytest
import trio

from sheepfs.tasks import plain_errors
from sim.kernel import SimMount
from sim.test_stories import MIB, tell

DISK = "v1.raw"
BLOCK = 4096


def on_two_hosts(story) -> None:
    """Run `story(a, b, tool)` at once: two mounts, and the cluster as sheepctl has it."""

    async def told(world, tool) -> None:
        await tool.catalog.vdis.create(DISK, 64 * MIB, 3)
        a, b = SimMount(world, "a"), SimMount(world, "b")
        await a.start()
        await b.start()
        try:
            await story(a, b, tool)
        finally:
            a.kill()
            b.kill()

    with plain_errors():
        tell(told, as_it_is=True)


@contextmanager
def fails(*codes):
    with pytest.raises(OSError, match="|".join(errno.errorcode[code] for code in codes)):
        yield


async def commit(file, letter, offset=0) -> None:
    await file.write(offset, letter * BLOCK)
    await file.fsync()


async def restart(mount, how="kill", after_s=0.0) -> None:
    if how == "kill":
        mount.kill()
    else:
        await mount.leave()
    await mount.start(after_s)


@pytest.mark.parametrize("how", ["kill", "leave"])
def test_files_locks_and_unanswered_requests_outlive_the_process(how) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        here, there = await a.open(DISK), await b.open(DISK)
        await here.lock()
        await here.write(0, b"a" * 2 * BLOCK)
        await here.punch(BLOCK, BLOCK)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(commit, here, b"b", 8 * MIB)
            await trio.sleep(0.0001)
            assert a.process.taken
            await restart(a, how)
        with fails(errno.EAGAIN):
            await there.lock()
        await here.unlock()
        await there.lock()
        assert await there.read(BLOCK - 1, 2) == b"a\0"
        assert await there.read(8 * MIB, 1) == b"b"
        await here.close()
        await a.unmount()
