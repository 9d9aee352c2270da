"""Each call that a guest can make QEMU issue works or waits during an outage (I10).

Source: QEMU's block/file-posix.c. docs/internals/membership.md has the list.
"""

import os
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from e2e.soak import gate_cases, slow
from sheepfs.admin.base.client import Client
from sheepfs.admin.disks.snapshots import create as take_snapshot
from sheepfs.mount.protocol import FallocateMode
from sim.kernel import BACKING
from sim.open_files import BLOCK, DISK, commit, on_two_hosts, restart
from sim.stories import MIB
from sim.world import down

pytestmark = slow

END = 16 * MIB
OUTAGE_S = 45
"""Longer than the leases, and than the mount's patience with etcd."""
ZERO = FallocateMode.ZERO_RANGE
OLD, NEW, ZEROS = b"a" * BLOCK, b"b" * BLOCK, bytes(BLOCK)
QUESTIONS = [
    (lambda file: file.read(0, BLOCK), OLD),
    (lambda file: file.read(8 * MIB, BLOCK), ZEROS),
    (lambda file: file.read(END, BLOCK), b""),
    (lambda file: file.seek(0, os.SEEK_DATA), 0),
    (lambda file: file.seek(8 * MIB, os.SEEK_HOLE), 8 * MIB),
    (lambda file: file.size(), END),
]
CHANGES = {
    "overwrite": (0, NEW, lambda file, at: file.write(at, NEW)),
    "fill": (8 * MIB, NEW, lambda file, at: file.write(at, NEW)),
    "append": (END, NEW, lambda file, at: file.write(at, NEW)),
    "append-dsync": (END, NEW, lambda file, at: file.write(at, NEW, dsync=True)),
    "discard": (0, ZEROS, lambda file, at: file.punch(at, BLOCK)),
    "discard-object": (0, ZEROS, lambda file, at: file.punch(at, 4 * MIB)),
    "zero": (0, ZEROS, lambda file, at: file.fallocate(at, BLOCK, ZERO)),
    "zero-beyond": (END, ZEROS, lambda file, at: file.fallocate(at, MIB, ZERO)),
    "zero-far": (17 << 40, ZEROS, lambda file, at: file.fallocate(at, MIB, ZERO)),
    "allocate": (END, ZEROS, lambda file, at: file.fallocate(at, 2 * MIB)),
}
"""Name -> an offset, the block that must be there afterwards, and the call."""


@asynccontextmanager
async def without_etcd(mount):
    mount.world.etcd.is_down = True
    yield
    mount.world.etcd.elect()


@asynccontextmanager
async def without_nodes(mount):
    with down(*mount.world.nodes):
        for node in mount.world.nodes:
            await node.stop()
        yield


OUTAGES = {"etcd": [without_etcd], "nodes": [without_nodes], "both": [without_etcd, without_nodes]}


async def running_vm(mount, tool, name):
    await tool.catalog.vdis.create(f"{name}.raw", END, 3)
    mount.cluster.names_changed()
    file = await mount.open(f"{name}.raw")
    await file.lock()
    await commit(file, b"a")
    return file


async def files_to_read(mount, tool):
    """Return a VM's disk, and two backing files: a disk and a snapshot."""
    await (await running_vm(mount, tool, "base")).close()
    await take_snapshot(Client.over(tool), "base.raw", "s")
    await trio.sleep(3)
    files = [await mount.open(name, os.O_RDONLY) for name in ("base.raw", "base@s.raw")]
    for file in files:
        await file.lock(BACKING)
    return [*files, await running_vm(mount, tool, "reader")]


@gate_cases("etcd-runs", "nodes-killed")
@pytest.mark.parametrize("process", ["runs", "killed", "replaced"])
@pytest.mark.parametrize("outage", OUTAGES)
def test_no_call_fails(outage, process):
    async def ask(file, question, answer):
        assert await question(file) == answer

    async def change(file, offset, _, call):
        await call(file, offset)
        await file.fsync()

    async def story(a, b, tool):
        await (await a.open(DISK)).close()
        disks = {name: await running_vm(a, tool, name) for name in CHANGES}
        readers = await files_to_read(a, tool)
        async with trio.open_nursery() as guests, AsyncExitStack() as stack:
            for fault in OUTAGES[outage]:
                await stack.enter_async_context(fault(a))
            await trio.sleep(3)
            for name, file in disks.items():
                guests.start_soon(change, file, *CHANGES[name])
            for file in readers:
                for question in QUESTIONS:
                    guests.start_soon(ask, file, *question)
            await trio.sleep(1)
            if process != "runs":
                await restart(a, "kill" if process == "killed" else "leave")
            await trio.sleep(OUTAGE_S)
        for name, (offset, block, _) in CHANGES.items():
            async with await b.open(f"{name}.raw", os.O_RDONLY) as file:
                assert await file.read(offset, BLOCK) == block, name

    on_two_hosts(story)


def test_a_qcow2_file_grows_without_etcd_and_keeps_its_size_through_a_restart():
    async def story(a, b, tool):
        await (await a.open(DISK)).close()
        file = await running_vm(a, tool, "vm")
        async with without_etcd(a):
            with trio.fail_after(1):
                await file.fallocate(END, MIB, ZERO)
        await restart(a)
        assert await file.size() == END + MIB
        await file.fsync()
        assert (await tool.catalog.vdis.get("vm.raw"))[0].size == END + MIB

    on_two_hosts(story)


def test_a_snapshot_does_not_undo_a_growth_that_was_flushed_meanwhile():
    async def story(a, b, tool):
        await (await a.open(DISK)).close()
        file = await running_vm(a, tool, "vm")
        new_id = a.cluster.catalog.vdis.new_id

        async def after_an_append():
            await commit(file, b"b", END)
            return await new_id()

        a.cluster.catalog.vdis.new_id = after_an_append
        await take_snapshot(Client.over(tool), "vm.raw", "s")
        await restart(a)
        assert await file.read(END, BLOCK) == NEW

    on_two_hosts(story)
