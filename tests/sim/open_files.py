"""Run a story with two simulated mounts, and use files on them as programs do."""

from __future__ import annotations

import errno
import os
from contextlib import contextmanager

import pytest
import trio

from sheepfs.runtime.tasks import plain_errors
from sim.kernel import SimMount
from sim.stories import MIB, tell

DISK = "v1.raw"
BLOCK = 4096
LATE_S = 25.0
"""The lease has long expired, and idle mounts have looked for disks without a holder."""


def on_two_hosts(story) -> None:
    """Run `story(a, b, tool)` at once: two mounts, and the cluster as sheepctl has it."""

    async def told(world, tool) -> None:
        world.network.latency_s, world.network.far = 0.0002, (1.0,)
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


async def written(mount, letter=b"a"):
    """Return a file that has committed to the first block, without a lock."""
    file = await mount.open(DISK)
    await commit(file, letter)
    return file


async def letter_at(mount, offset=0) -> bytes:
    async with await mount.open(DISK, os.O_RDONLY) as file:
        return await file.read(offset, 1)


async def close(file) -> None:
    """Close, and give the RELEASE its time."""
    await file.close()
    await trio.sleep(0.1)


async def is_lost(file) -> None:
    for request in (
        lambda: commit(file, b"?"),
        lambda: file.write(0, b"?"),
        lambda: file.read(0, 1),
        lambda: file.punch(0, BLOCK),
    ):
        with fails(errno.EIO, errno.EBADF):
            await request()


async def is_busy(file) -> None:
    with fails(errno.EBUSY), trio.fail_after(15):
        await file.write(0, b"?" * BLOCK)


async def allow_handover(tool, name=DISK, value="on") -> None:
    await tool.set_user_attribute((await tool.lookup(name)).id, "sheepfs.handover", value)
