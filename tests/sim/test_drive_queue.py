"""The simulated drive takes the time that its rate says."""

from random import Random

import pytest
import trio

from fakes.faulty_disk import BLOCK, FaultyDisk
from sim.drive_queue import DEPTH, Rate
from sim.machine import HOST, ProcessDisk, Threads
from sim.network import SimNetwork
from storaged.store.disk import Activity


async def test_a_sync_pays_for_each_extent_and_delays_other_work(autojump_clock):
    threads = Threads(Random(0))
    HOST.set(SimNetwork(Random(0)).host("node"))
    disk = ProcessDisk(FaultyDisk(), print, print, print)
    threads.queues["node"], disk.queue.rate = disk.queue, Rate(10, 100 * BLOCK)
    fd = disk.open("file", create=True)

    async def takes(seconds, *call):
        began = trio.current_time()
        await threads.run_sync(*call)
        assert trio.current_time() - began == pytest.approx(seconds, abs=0.02)

    await takes(0, disk.pwrite, fd, b"a" * 200 * BLOCK, 0)
    await takes(2, disk.fdatasync, fd)
    await takes(0, disk.fdatasync, fd)
    for number in range(300):
        disk.pwrite(fd, b"b", 2 * number * BLOCK)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(takes, 30.1, disk.syncfs)
        await trio.sleep(1)
        await takes(0, disk.pread, fd, BLOCK, 0)
        disk.drop_cache(fd)
        await takes((DEPTH + 1) / 10 - 1, disk.pread, fd, BLOCK, 0)
    assert disk.activity() == Activity(1, 302, busy_ms=32_100)
