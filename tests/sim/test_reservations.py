"""Under hand-over, a disk that is open for writing is taken as soon as it is free."""

from __future__ import annotations

import os
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from e2e.soak import gate_cases, in_soak, slow
from sheepfs.cluster.group_snapshots import Wanted
from sheepfs.cluster.holder_requests import delete_vdi
from sheepfs.cluster.reservations import BATCH, POLL_S
from sheepfs.core.errors import HeldElsewhereError, SheepError
from sheepfs.core.wire import Op
from sim.kernel import BACKING, File
from sim.open_files import (
    BLOCK,
    DISK,
    LATE_S,
    allow_handover,
    close,
    commit,
    is_lost,
    letter_at,
    on_two_hosts,
    restart,
    written,
)
from sim.stories import MIB
from sim.world import down

pytestmark = slow

SOON_S = 3.0


async def holder(tool, name=DISK) -> str:
    """Return the host that holds a disk, once the mounts have had time to take it."""
    await trio.sleep(SOON_S)
    record, _ = await tool.catalog.vdis.get(name)
    return (await tool.catalog.claims.holder(record)).partition(":")[0]


async def idle(mount, tool):
    """Return a file that has reserved a disk with data, and has not written."""
    await allow_handover(tool)
    await close(await written(mount))
    file = await mount.open(DISK)
    assert await holder(tool) == mount.name
    return file


@asynccontextmanager
async def reading(file):
    """Read the first block all the time, as a running VM does."""

    async def read() -> None:
        while True:
            assert await file.read(0, 2 * BLOCK) == b"a" * BLOCK + bytes(BLOCK)
            await trio.sleep(0.001)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        yield
        nursery.cancel_scope.cancel()


def count_reads(client, key: str) -> list[None]:
    """Return a list that grows with each batched read of a key."""
    reads, read = [], client.read

    async def counted(keys, *more):
        if key in keys:
            reads.append(None)
        return await read(keys, *more)

    client.read = counted
    return reads


async def open_by_inode(mount, vdi) -> File:
    """Open a disk for writing; unlike a name, an inode needs no etcd."""
    handle = await mount.ask(vdi, 0, lambda handles, _: handles.open(vdi, os.O_RDWR))
    return File(mount, vdi, handle.fh, os.O_RDWR)


# -- a VM that only reads -------------------------------------------------------------------------


@gate_cases("leave", "etcd was down at the open")
@pytest.mark.parametrize("before", ["nothing", "kill", "leave", "etcd was down at the open"])
def test_the_first_write_of_a_running_vm_needs_no_etcd(before) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        file = await idle(a, tool)
        if before in ("kill", "leave"):
            async with reading(file):
                await restart(a, before)
                await trio.sleep(0.3)
        elif before != "nothing":
            reader = await a.open(DISK, os.O_RDONLY)
            await close(file)
            a.world.clients["a"].partition(silent=True)
            file = await open_by_inode(a, reader.vdi)
            await trio.sleep(LATE_S)
            a.world.clients["a"].heal()
            await trio.sleep(LATE_S)
        assert await holder(tool) == "a"
        a.world.clients["a"].partition(silent=True)
        with trio.fail_after(1):
            await commit(file, b"b")
        assert await letter_at(b) == b"b"


@gate_cases("has unlocked")
@pytest.mark.parametrize("why", ["off", "read-only", "has unlocked", "a backing file"])
def test_other_open_files_take_no_disk(why) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool, value="off" if why == "off" else "on")
        if why == "a backing file":
            await (await b.open(DISK, os.O_RDONLY)).lock(BACKING)
        file = await a.open(DISK, os.O_RDONLY if why == "read-only" else os.O_RDWR)
        if why == "has unlocked":
            assert await holder(tool) == "a"
            await file.lock()
            await file.unlock()
        assert await holder(tool) == ""


def test_any_host_snapshots_and_grows_a_reserved_disk_and_removes_it_after_the_close() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        file = await idle(a, tool)
        await tool.snapshot(file.vdi, "daily")
        await b.call(lambda cluster: cluster.grow(file.vdi, 96 * MIB))
        await a.call(lambda cluster: cluster.snapshot(file.vdi, "here"))
        assert (await file.size(), await holder(tool)) == (96 * MIB, "a")
        daily = (await tool.catalog.snapshots.get(DISK, "daily")).record
        with pytest.raises(HeldElsewhereError):
            await tool.rollback(file.vdi, daily)
        with pytest.raises(HeldElsewhereError):
            await delete_vdi(tool.catalog, DISK, with_snapshots=True)
        await close(file)
        await tool.rollback(file.vdi, daily)
        await delete_vdi(tool.catalog, DISK, with_snapshots=True)


@in_soak
def test_many_disks_wait_for_their_holder_without_polling() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        names = [f"d{number}.raw" for number in range(BATCH + 1)]
        for name in names:
            await tool.catalog.vdis.create(name, MIB, 3)
            await allow_handover(tool, name)
        sources = [await a.open(name) for name in names]
        for name in names:
            await b.open(name)
        await trio.sleep(SOON_S)
        reads = count_reads(b.world.clients["b"], tool.keys.lock(sources[0].vdi))
        await trio.sleep(POLL_S + SOON_S)
        assert 1 <= len(reads) <= 2
        for source in sources:
            await source.close()
        await trio.sleep(SOON_S)
        assert len(b.cluster.volumes.held()) == len(names)


# -- migrations -----------------------------------------------------------------------------------


@pytest.mark.parametrize("has_written", [True, False])
def test_the_target_takes_the_disk_only_when_the_source_closes_it(has_written) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        source = await idle(a, tool)
        target = await b.open(DISK)
        if has_written:
            await commit(source, b"a")
        assert await holder(tool) == "a"
        await close(source)
        assert await holder(tool) == "b"
        assert await target.read(0, 1) == b"a"


@gate_cases("writes", "loses power")
@pytest.mark.parametrize("target_then", ["closes", "is killed", "loses power", "writes"])
def test_a_source_that_writes_gets_the_disk_from_a_target_that_was_first(target_then) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        target = await idle(b, tool)
        source = await a.open(DISK)
        if target_then == "is killed":
            b.kill()
        elif target_then == "loses power":
            b.host.die(silent=True)
        assert await source.read(0, 1) == b"a"
        await commit(source, b"s")
        if target_then == "writes":
            assert await target.read(0, 1) == b"s"
            await commit(target, b"t")
            await is_lost(source)
            return
        if target_then == "closes":
            await close(target)
        await commit(source, b"c", BLOCK)
        assert await source.read(BLOCK - 1, 2) == b"sc"


def test_a_source_that_only_reads_goes_on_after_another_host_has_written() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        source = await idle(a, tool)
        a.world.network.latency_s = 0.002
        for turn in range(1, 4):
            other = await b.open(DISK)
            async with reading(source):
                await commit(other, bytes([turn]), 8 * MIB)
            assert await source.read(8 * MIB, 1) == bytes([turn])
            await close(other)
            assert await holder(tool) == "a"
        await commit(source, b"s")


@gate_cases("kill-True", "kill-False")
@pytest.mark.parametrize("opens_first", [True, False])
@pytest.mark.parametrize("how", ["kill", "leave", "no etcd", "no network"])
def test_a_source_that_is_away_for_long_keeps_its_disk_from_the_target(how, opens_first) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        source = await written(a)
        await source.write(8 * MIB, b"u" * BLOCK)
        target = await b.open(DISK) if opens_first else None
        await trio.sleep(1.5)
        if how == "kill":
            a.kill()
        elif how == "leave":
            await a.leave()
        elif how == "no etcd":
            a.world.clients["a"].partition(silent=True)
        else:
            a.host.stand_still(2 * LATE_S)
        target = target or await b.open(DISK)
        await trio.sleep(LATE_S)
        with trio.move_on_after(12), suppress(SheepError):
            await tool.snapshot(source.vdi, "hourly")
        await close(target)
        if how == "no etcd":
            a.world.clients["a"].heal()
        elif how != "no network":
            await a.start()
        await commit(source, b"s")
        assert await letter_at(b, 8 * MIB) == b"u"


def test_a_snapshot_spares_an_absent_source_after_the_mount_of_the_target_has_restarted() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        source, target = await written(a), await b.open(DISK)
        await a.leave()
        await restart(b, "leave", after_s=2)
        await trio.sleep(15)
        with trio.move_on_after(20), suppress(SheepError):
            await tool.snapshot(source.vdi, "hourly")
        await close(target)
        await a.start()
        await commit(source, b"s")


@in_soak
def test_a_reservation_that_is_cancelled_gives_the_disk_back() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        file, scope = await b.open(DISK), trio.CancelScope()

        async def cancel(vdi) -> None:
            scope.cancel()
            await trio.lowlevel.checkpoint()

        async def reserve(cluster) -> None:
            cluster.sharing.on_free = cancel
            with scope:
                await cluster.sharing._reservations._reserve(file.vdi, "no holder")
            assert scope.cancelled_caught
            assert cluster.volumes.get(file.vdi).attached is None

        await b.call(reserve)


# -- failovers ------------------------------------------------------------------------------------


@gate_cases("group")
@pytest.mark.parametrize("work", ["snapshot", "grow", "group"])
def test_a_restarted_vm_reserves_the_disks_that_its_platform_takes_from_a_dead_host(work) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        second = await tool.catalog.vdis.create("second.raw", MIB, 3)
        await allow_handover(tool, "second.raw")
        await a.open("second.raw")
        old = await idle(a, tool)
        a.kill()
        await trio.sleep(LATE_S)
        new, _ = await b.open(DISK), await b.open("second.raw")
        assert await holder(tool) == "a"
        for vdi in (new.vdi, second.id):
            assert await tool.attachments.take_from_silent(vdi, "a:1:/mnt")
        assert await holder(tool) == "b"
        if work == "snapshot":
            await tool.snapshot(new.vdi, "daily")
        elif work == "grow":
            await b.call(lambda cluster: cluster.grow(new.vdi, 96 * MIB))
        else:
            await tool.snapshot_group({new.vdi: Wanted("daily"), second.id: Wanted("daily")})
        assert await holder(tool) == "b"
        await a.start()
        await is_lost(old)
        assert await new.read(0, 1) == b"a"


@gate_cases("force")
@pytest.mark.parametrize("by", ["force", "a writer, while it has no etcd"])
def test_a_file_whose_reserved_disk_was_taken_over_stays_fenced(by) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        old = await idle(a, tool)
        if by == "force":
            await tool.attachments.take_from_holder(old.vdi)
        else:
            a.world.clients["a"].partition(silent=True)
        await close(await written(b, b"b"))
        a.world.clients["a"].heal()
        await is_lost(old)
        assert await holder(tool) == ""
        new = await a.open(DISK)
        assert await holder(tool) == "a"
        await is_lost(old)
        assert await new.read(0, 1) == b"b"


# -- writes that wait -----------------------------------------------------------------------------


async def stalls(tool) -> str:
    """Return the stalls that the nodes report."""
    links = list(tool.router.links.values())
    return str([(await link.call_json(Op.STATUS))["stalled"] for link in links])


@gate_cases("etcd refuses")
@pytest.mark.parametrize("away", ["etcd refuses", "etcd is silent", "the holder"])
def test_a_write_waits_out_a_long_outage_and_shows_as_stalled(away) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        await written(a)
        file, client, is_back = await b.open(DISK), b.world.clients["b"], trio.Event()
        if away.startswith("etcd"):
            client.partition(silent=away == "etcd is silent")
        else:
            answer = a.cluster.sharing.on_handover

            async def answer_late(vdi) -> None:
                await is_back.wait()
                await answer(vdi)

            a.cluster.sharing.on_handover = answer_late
        async with trio.open_nursery() as nursery:
            nursery.start_soon(commit, file, b"b")
            await trio.sleep(80)
            assert f"{DISK}: waiting to be attached" in await stalls(tool)
            client.heal()
            is_back.set()
        await trio.sleep(SOON_S)
        assert "waiting to be attached" not in await stalls(tool)
        assert await letter_at(a) == b"b"


@in_soak
def test_a_first_write_waits_for_nodes_that_are_down() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        await close(await written(a))
        async with trio.open_nursery() as nursery:
            with down(*a.world.nodes):
                for node in a.world.nodes:
                    await node.kill(power=False)
                file = await b.open(DISK)
                await trio.sleep(SOON_S)
                nursery.start_soon(commit, file, b"b")
                await trio.sleep(80)
        assert await letter_at(a) == b"b"
