"""QEMU's flushes and discards get EINTR while the nodes hang, and lose nothing by it."""

import errno
from contextlib import contextmanager
from functools import partial

import pytest
import trio

from e2e.soak import slow
from sheepfs.mount.file_requests import Requests
from sim import kernel
from sim.open_files import DISK, fails, on_two_hosts, restart, written
from sim.power_cuts import cut_power

pytestmark = slow
BLOCK = 4096


class AllAreQemu:
    async def repeats(self, thread, fh, inode, *, is_flush):
        return True

    def is_submitter_blocked(self, worker):
        return True

    def forget(self, fh):
        pass


@pytest.fixture(autouse=True)
def qemu(monkeypatch):
    monkeypatch.setattr(kernel, "Requests", partial(Requests, callers=AllAreQemu()))


@contextmanager
def hung_nodes(world):
    hosts = [node.host for node in world.nodes]
    for host in hosts:
        host.pause()
    yield
    for host in hosts:
        host.resume()


async def repeated(request):
    """Ask as QEMU does."""
    while True:
        try:
            return await request()
        except InterruptedError:
            await trio.sleep(0.001)


async def abandoned(request):
    with trio.fail_after(0.2), fails(errno.EINTR):
        await request()


def test_a_flush_waits_for_the_nodes_and_covers_what_was_written_before_its_last_repeat():
    async def story(mount, _other, _tool):
        file = await written(mount)
        await file.write(0, b"b" * BLOCK)
        async with trio.open_nursery() as nursery:
            with hung_nodes(mount.world):
                nursery.start_soon(file.write, 16 * BLOCK, b"c" * 64 * BLOCK)  # It is not cached.
                await trio.sleep(0.01)
                await abandoned(file.fsync)
                with trio.move_on_after(1) as waiting:
                    await repeated(file.fsync)
                assert waiting.cancelled_caught
        await repeated(file.fsync)
        await cut_power(mount.world)
        assert [await file.read(at * BLOCK, 1) for at in (0, 16)] == [b"b", b"c"]
        await repeated(file.fsync)

    on_two_hosts(story)


@pytest.mark.parametrize("then", ["nothing", "close", "kill", "leave"])
def test_a_discard_that_is_never_repeated_spares_later_writes(then):
    async def story(mount, _other, _tool):
        qemu, later = await written(mount), await mount.open(DISK)
        await later.write(0, b"b" * BLOCK)
        async with trio.open_nursery() as nursery:
            with hung_nodes(mount.world):
                await abandoned(partial(qemu.punch, 0, 8 << 20))
                nursery.start_soon(later.write, BLOCK, b"c" * BLOCK)
                await trio.sleep(0.2)
                if then == "close":
                    nursery.start_soon(qemu.close)
                elif then != "nothing":
                    nursery.start_soon(restart, mount, then)
                await trio.sleep(0.5)
        await trio.sleep(3)
        await repeated(later.fsync)
        assert await later.read(BLOCK, BLOCK) == b"c" * BLOCK

    on_two_hosts(story)


@pytest.mark.parametrize("is_lost", [False, True])
def test_the_next_process_gives_the_repeat_of_a_flush_the_true_result(is_lost):
    async def story(mount, _other, _tool):
        file = await written(mount)
        await file.write(0, b"b" * 64 * BLOCK)
        with hung_nodes(mount.world):
            await abandoned(file.fsync)
            await mount.leave()
            if is_lost:
                await cut_power(mount.world)
        await mount.start()
        if is_lost:
            with fails(errno.EIO):
                await repeated(file.fsync)
        else:
            await repeated(file.fsync)

    on_two_hosts(story)
