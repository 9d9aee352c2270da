"""An fsync covers the writes that another process of the same mount has acknowledged (I1)."""

from __future__ import annotations

import errno
import os

import pytest
import trio

from e2e.soak import slow
from sim.kernel import SimMount
from sim.open_files import BLOCK, DISK, fails
from sim.stories import MIB, tell

pytestmark = slow
FRONT, WORKER = "a:1:/mnt", "a:2:/mnt.sheepfs-workers/1"


def after_a_write(writer_name=WORKER, reader_name=FRONT):
    """Run `story(writer, written file, the reader's file)` at once. The write is not flushed."""

    def run(story) -> None:
        async def told(world, tool) -> None:
            await tool.catalog.vdis.create(DISK, 64 * MIB, 3)
            writer, reader = mounts = SimMount(world, "a"), SimMount(world, "b")
            writer.owner, reader.owner = writer_name, reader_name
            for mount in mounts:
                mount.has_siblings = True
                await mount.start()
            try:
                read, written = await reader.open(DISK, os.O_RDONLY), await writer.open(DISK)
                await written.write(0, b"a" * BLOCK)
                await story(writer, written, read)
            finally:
                writer.kill()
                reader.kill()

        tell(told, as_it_is=True)

    return run


@pytest.mark.parametrize("names", [(WORKER, FRONT), (FRONT, WORKER)])
def test_a_write_survives_its_process_after_an_fsync_in_another(names) -> None:
    @after_a_write(*names)
    async def story(writer, written, read) -> None:
        await read.fsync()
        writer.reboot()
        assert await read.read(0, 1) == b"a"


def test_an_fsync_waits_for_a_worker_that_restarts() -> None:
    @after_a_write()
    async def story(writer, written, read) -> None:
        writer.kill()
        writer.world.nursery.start_soon(writer.start, 2)
        await read.fsync()
        writer.reboot()
        assert await read.read(0, 1) == b"a"


def test_an_fsync_succeeds_if_the_worker_lets_go_meanwhile() -> None:
    @after_a_write()
    async def story(writer, written, read) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(written.close)
            await read.fsync()


def test_an_fsync_fails_if_the_worker_stays_away() -> None:
    @after_a_write()
    async def story(writer, written, read) -> None:
        writer.kill()
        with fails(errno.EHOSTUNREACH):
            await read.fsync()


def test_the_fsync_of_a_vm_that_has_not_written_yet_needs_no_etcd() -> None:
    @after_a_write()
    async def story(writer, written, read) -> None:
        unwritten = await read.mount.open(DISK)
        writer.world.etcd.is_down = True
        with trio.fail_after(1):
            await unwritten.fsync()
        writer.world.etcd.elect()


@pytest.mark.parametrize("name", ["b:2:/mnt.sheepfs-workers/1", "a:2:/other"])
def test_an_fsync_does_not_wait_for_another_mount(name) -> None:
    @after_a_write(name)
    async def story(writer, written, read) -> None:
        writer.kill()
        with trio.fail_after(1):
            await read.fsync()
