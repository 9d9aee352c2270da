"""A qcow2 file's size is saved ahead of its end, and still covers every flushed write (I1)."""

import os
from contextlib import suppress
from functools import partial

import pytest
import trio

from e2e.soak import in_soak, slow
from sheepfs.admin.base.client import Client
from sheepfs.admin.disks.quotas import set_quota
from sheepfs.admin.disks.snapshots import create as take_snapshot
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.mount.protocol import FallocateMode
from sim.open_files import BLOCK, DISK, LATE_S, close, commit, on_two_hosts, restart

pytestmark = slow

CLUSTER = 64 << 10
NAME = "vm.qcow2"
QCOW2 = b"QFI\xfb\0\0\0\3"
OFFSETS = [OBJECT_SIZE + number * CLUSTER for number in range(-1, 2)]
"""Of clusters on both sides of the end of an object."""
CRASH_STEP_S = 0.0002
"""The latency of the simulated network, so that a crash follows each message."""


async def opened(mount, tool, name=NAME, size=CLUSTER, header=QCOW2):
    await tool.catalog.vdis.create(name, size, 3)
    await (await mount.open(DISK)).close()  # The mount has connected.
    mount.cluster.names_changed()
    file = await mount.open(name)
    await file.write(0, header.ljust(BLOCK, b"\0"))
    await file.fsync()
    return file


async def running_vm(mount, tool, name=NAME, size=CLUSTER, header=QCOW2):
    """Return a file that QEMU has grown to `size`, so that the mount has read its header."""
    file = await opened(mount, tool, name, BLOCK, header)
    await file.lock()
    await trio.sleep(0.1)  # The mount asks whether a quota applies.
    await commit(file, b"a", size - BLOCK)
    return file


async def add_cluster(file, offset):
    """Do what QEMU does when a guest commits to a new cluster."""
    await file.fallocate(offset, CLUSTER, FallocateMode.ZERO_RANGE)
    await commit(file, b"a", offset)


async def saved_size(tool, name=NAME):
    return (await tool.catalog.vdis.get(name))[0].size


def test_only_the_first_cluster_of_an_object_needs_etcd_and_the_exact_size_is_kept():
    async def story(a, b, tool):
        file = await running_vm(a, tool)
        await add_cluster(file, CLUSTER)
        assert await saved_size(tool) == OBJECT_SIZE

        volume = a.process.handles.by_fh[file._fh].node.volume
        a.world.etcd.is_down = True
        with trio.fail_after(1):
            await add_cluster(file, 2 * CLUSTER)
            assert volume.grow_at_once(4 * CLUSTER)
            assert volume.lease_commits()
            await commit(file, b"b", 4 * CLUSTER)
        a.world.etcd.elect()
        end = 4 * CLUSTER + BLOCK
        assert await file.size() == end

        assert (await take_snapshot(Client.over(tool), NAME, "s")).size == end
        await file.unlock()
        await close(file)
        assert await saved_size(tool) == end

    on_two_hosts(story)


def test_all_other_sizes_are_saved_exactly():
    async def story(a, b, tool):
        client = Client.over(tool)
        await set_quota(client, "limited", size="1G")
        files = {
            "copied.qcow2": await opened(a, tool, "copied.qcow2"),
            "vm.vhd": await running_vm(a, tool, "vm.vhd", header=b"conectix"),
            "limited/vm.qcow2": await running_vm(a, tool, "limited/vm.qcow2"),
        }
        unlimited = await running_vm(a, tool)
        for name, file in files.items():
            await add_cluster(file, CLUSTER)
            assert await saved_size(tool, name) == 2 * CLUSTER, name

        for size in 4 * CLUSTER, CLUSTER:
            # After a resize, the first growth has the header read again.
            await add_cluster(unlimited, await unlimited.size())
            await add_cluster(unlimited, await unlimited.size())
            assert await saved_size(tool) == OBJECT_SIZE
            await tool.resize(unlimited.vdi, size)
            assert await saved_size(tool) == size

    on_two_hosts(story)


def test_a_file_that_is_rewritten_in_another_format_keeps_its_footer_at_the_end():
    async def story(a, b, tool):
        file = await running_vm(a, tool)
        await add_cluster(file, CLUSTER)
        await tool.resize(file.vdi, 0)
        await commit(file, b"v")
        await add_cluster(file, CLUSTER)
        assert await saved_size(tool) == 2 * CLUSTER

    on_two_hosts(story)


async def guest(file, flushed):
    with suppress(OSError):
        for offset in OFFSETS:
            await add_cluster(file, offset)
            flushed.append(offset)


async def crash_after(delay_s, crash, before, a, b, tool):
    """`before` gets the clusters that were flushed before the crash."""
    file, flushed = await running_vm(a, tool, size=OFFSETS[0]), []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(guest, file, flushed)
        await trio.sleep(delay_s)
        before[:] = flushed
        if crash == "host":
            a.reboot()
        await restart(a)
    if crash == "process":
        assert flushed == OFFSETS
        assert await file.size() == OFFSETS[-1] + CLUSTER
        a.reboot()
        await a.start()
    await trio.sleep(LATE_S)
    async with await b.open(NAME, os.O_RDONLY) as found:
        for offset in flushed:
            assert await found.read(offset, CLUSTER) == (b"a" * BLOCK).ljust(CLUSTER, b"\0")
        assert not any(await found.read(OFFSETS[-1] + CLUSTER, CLUSTER))


@in_soak
@pytest.mark.parametrize("crash", ["process", "host"])
def test_a_crash_at_any_step_loses_no_flushed_cluster(crash):
    steps, before = 0, []
    while before != OFFSETS:
        on_two_hosts(partial(crash_after, steps * CRASH_STEP_S, crash, before))
        steps += 1
    assert steps > len(OFFSETS)
