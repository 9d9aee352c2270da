"""Who holds a disk, as programs see it through their open files on two hosts."""

from __future__ import annotations

import errno
import os
from contextlib import suppress

import pytest
import trio

from e2e.soak import gate_cases, slow
from sheepfs.cluster.holder_requests import delete_vdi
from sheepfs.core.errors import HeldElsewhereError, SheepError
from sim.kernel import BACKING
from sim.open_files import (
    BLOCK,
    DISK,
    LATE_S,
    allow_handover,
    close,
    commit,
    fails,
    is_busy,
    is_lost,
    letter_at,
    on_two_hosts,
    restart,
    written,
)
from sim.planted import planted
from sim.stories import MIB

pytestmark = slow

MOMENTS = 24
"""At so many moments of a request is a process killed."""


async def killed_within(mount, moment, request, *arguments) -> None:
    """Make a request; kill the mount's process at its `moment`th call of etcd, or afterwards."""
    client, is_time = mount.world.clients[mount.name], trio.Event()
    call, calls = client._call, iter(range(moment))

    async def counted() -> None:
        if next(calls, None) is None:
            is_time.set()
        await call()

    async def kill() -> None:
        await is_time.wait()
        await restart(mount)
        await mount.call(lambda cluster: trio.sleep(0.1))

    client._call = counted
    async with trio.open_nursery() as nursery:
        nursery.start_soon(kill)
        await request(*arguments)
        is_time.set()


# -- restarts of a mount's process ----------------------------------------------------------------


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


@gate_cases("kill-delete", "leave-snapshot")
@pytest.mark.parametrize(
    ("how", "meanwhile"),
    [("kill", "idle"), ("kill", "read"), ("kill", "snapshot"), ("kill", "delete"),
     ("leave", "read"), ("leave", "snapshot")],
)  # fmt: skip
def test_a_mount_that_is_back_late_keeps_a_disk_that_no_writer_wanted(how, meanwhile) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        file = await written(a)
        await file.write(8 * MIB, b"b" * BLOCK)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(restart, a, how, LATE_S)
            await trio.sleep(LATE_S - 8)
            if meanwhile == "read":
                with trio.fail_after(3):
                    assert await letter_at(b) == b"a"
            elif meanwhile == "snapshot":
                with suppress(SheepError):
                    await tool.snapshot(file.vdi, "daily")
            elif meanwhile == "delete":
                with pytest.raises(HeldElsewhereError):
                    await delete_vdi(tool.catalog, DISK)
        await commit(file, b"c")
        assert await letter_at(b, 8 * MIB) == b"b"


def test_a_mount_that_is_back_late_replays_nothing_over_another_writer() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        old = await written(a)
        await old.write(0, b"o" * BLOCK)
        a.kill()
        await trio.sleep(LATE_S)
        await close(await written(b, b"b"))
        for _ in range(2):
            await restart(a)
            await is_lost(old)
            with fails(errno.EIO, errno.EBADF):
                await old.fsync()
        await commit(await a.open(DISK), b"n", BLOCK)
        assert await letter_at(a) == b"b"


def test_a_write_to_a_disk_held_elsewhere_is_refused_whenever_the_mount_is_killed() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        holder, file = await written(b), await a.open(DISK)
        for moment in range(MOMENTS):
            await killed_within(a, moment, is_busy, file)
            assert await file.read(0, 1) == b"a"
        await commit(holder, b"c")
        await close(holder)
        await trio.sleep(5)
        await commit(await b.open(DISK), b"d", BLOCK)
        assert await file.read(0, 1) == b"c"


@gate_cases("lock", "unlock")
@pytest.mark.parametrize("during", ["lock", "unlock", "close"])
def test_a_disk_moves_with_locks_whenever_the_mount_is_killed(during) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        there = await b.open(DISK)
        for moment in range(MOMENTS):
            here, letter = await a.open(DISK), bytes([moment + 1])
            await (killed_within(a, moment, here.lock) if during == "lock" else here.lock())
            await here.write(0, letter * BLOCK)
            if during == "close":
                await killed_within(a, moment, close, here)
                await trio.sleep(2)
            else:
                await (here.unlock() if during == "lock" else killed_within(a, moment, here.unlock))
            await there.lock()
            assert await there.read(0, 1) == letter
            await there.unlock()


@pytest.mark.parametrize(("how", "flags"), [("kill", os.O_RDONLY), ("leave", os.O_RDWR)])
def test_a_reader_of_a_crashed_disk_is_a_reader_after_a_restart(how, flags) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        vdi = (await written(a)).vdi
        a.reboot()
        await tool.attachments.take_from_holder(vdi)
        reader = await b.open(DISK, flags)
        assert await reader.read(0, 1) == b"a"
        await restart(b, how)
        assert await reader.read(0, 1) == b"a"
        await a.start()
        await written(a, b"b")
        await trio.sleep(2)
        assert await reader.read(0, 1) == b"b"


# -- a fence is final -----------------------------------------------------------------------------


@gate_cases("True-kill", "False-write")
@pytest.mark.parametrize("then", ["lock", "write", "kill", "leave"])
@pytest.mark.parametrize("has_noticed", [True, False])
def test_a_file_that_lost_its_disk_fails_for_good_and_new_ones_work(then, has_noticed) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        old = await written(a)
        await tool.attachments.take_from_holder(old.vdi)
        await close(await written(b, b"b"))
        if has_noticed:
            await is_lost(old)
        new = await a.open(DISK)
        if then == "lock":
            await new.lock()
            await new.unlock()
        elif then == "write":
            await commit(new, b"n", BLOCK)
        else:
            await restart(a, then)
        await is_lost(old)
        await new.write(BLOCK, b"m" * BLOCK)
        await restart(a)
        await is_lost(old)
        with suppress(OSError):
            await close(old)
        await new.fsync()
        assert await new.read(BLOCK - 1, 2) == b"bm"


@gate_cases("force-shared with a snapshot", "a writer, while it has no etcd-a hole")
@pytest.mark.parametrize("offset", [0, 8 * MIB], ids=["shared with a snapshot", "a hole"])
@pytest.mark.parametrize("by", ["force", "a writer, while it has no etcd"])
def test_a_file_that_lost_its_disk_reads_nothing_stale(offset, by) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        old = await written(a)
        await tool.snapshot(old.vdi, "daily")
        await old.read(offset, BLOCK)
        if by != "force":
            a.world.clients["a"].partition(silent=True)
        await trio.sleep(12)
        if by == "force":
            await tool.attachments.take_from_holder(old.vdi)
        await commit(await b.open(DISK), b"b", offset)
        with fails(errno.EIO):
            await old.read(offset, BLOCK)


def test_a_process_that_learns_of_a_take_over_in_its_last_flush_leaves_in_order() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        old = await written(a)
        await old.write(0, b"o" * BLOCK)
        await tool.attachments.take_from_holder(old.vdi)
        await restart(a, "leave")
        await is_lost(old)


# -- what another host sees -----------------------------------------------------------------------


def test_a_file_open_for_writing_sees_at_once_what_was_flushed_elsewhere() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        here, there = await written(a), await b.open(DISK)
        for offset in (8 * MIB, 12 * MIB):
            assert await there.read(offset, 1) == b"\0"
            await commit(here, b"n", offset)
            assert await there.read(offset, 1) == b"n"
        await tool.snapshot(here.vdi, "daily")
        assert await there.read(0, 1) == b"a"
        await commit(here, b"s")
        assert await there.read(0, 1) == b"s"
        await here.punch(8 * MIB, 4 * MIB)
        await here.fsync()
        assert await there.read(8 * MIB, 1) == b"\0"
        b.world.clients["b"].lose_watches()
        await commit(here, b"e", 64 * MIB)
        assert await there.read(64 * MIB, 1) == b"e"
        await commit(here, b"e", 65 * MIB)
        assert await there.size() == 65 * MIB + BLOCK


@pytest.mark.planted
def test_a_reader_that_trusts_its_map_is_found_out() -> None:
    with planted("trust_the_map_for_a_second"), pytest.raises(AssertionError, match="== b'n'"):
        test_a_file_open_for_writing_sees_at_once_what_was_flushed_elsewhere()


def test_any_file_sees_what_was_flushed_before_it_was_opened() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        here, earlier = await written(a), await b.open(DISK, os.O_RDONLY)
        b.world.clients["b"].lose_watches()
        for offset in (8 * MIB, 64 * MIB):
            await earlier.read(offset, 1)
            await commit(here, b"n", offset)
            assert await letter_at(b, offset) == b"n"


# -- locks and open files count on all hosts ------------------------------------------------------


@gate_cases("a late restart", "an outage of etcd")
@pytest.mark.parametrize("after", ["nothing", "a restart", "a late restart", "an outage of etcd"])
def test_the_lock_of_a_backing_file_keeps_writers_on_other_hosts_out(after) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        base, beside = await a.open(DISK, os.O_RDONLY), await b.open(DISK, os.O_RDONLY)
        await base.lock(BACKING)
        await beside.lock(BACKING)
        await close(beside)
        if after == "an outage of etcd":
            a.world.clients["a"].partition(silent=True)
            await trio.sleep(LATE_S)
            a.world.clients["a"].heal()
        elif after != "nothing":
            await restart(a, after_s=LATE_S if "late" in after else 0)
        await trio.sleep(0 if after == "nothing" else 12)
        writer = await b.open(DISK)
        with fails(errno.EAGAIN):
            await writer.lock()
        await base.unlock(BACKING)
        await writer.lock()
        with fails(errno.EAGAIN):
            await base.lock(BACKING)


def test_of_a_writer_and_a_backing_file_that_lock_at_once_at_most_one_wins() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        base, writer = await a.open(DISK, os.O_RDONLY), await b.open(DISK)
        winners = []

        async def lock(after_s, file, *wanted) -> None:
            await trio.sleep(after_s)
            with suppress(BlockingIOError):
                await file.lock(*wanted)
                winners.append(file)

        for moment in range(MOMENTS):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lock, moment * 0.0003, base, BACKING)
                nursery.start_soon(lock, 0.003, writer)
            assert len(winners) <= 1
            while winners:
                await winners.pop().unlock()


@gate_cases("an unlock", "a late restart")
@pytest.mark.parametrize("after", ["nothing", "an unlock", "a restart", "a late restart"])
def test_a_disk_that_is_open_for_writing_is_neither_rolled_back_nor_deleted(after) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        reader, file = await b.open(DISK, os.O_RDONLY), await a.open(DISK)
        await tool.snapshot(reader.vdi, "daily")
        daily = (await tool.catalog.snapshots.get(DISK, "daily")).record
        if after == "an unlock":
            await file.lock()
            await file.unlock()
        elif after != "nothing":
            await restart(a, after_s=LATE_S if "late" in after else 0)
            await trio.sleep(12)
        with pytest.raises(HeldElsewhereError):
            await tool.rollback(file.vdi, daily)
        with pytest.raises(HeldElsewhereError):
            await delete_vdi(tool.catalog, DISK, 0)
        await close(file)
        await tool.rollback(file.vdi, daily)
        await tool.catalog.snapshots.delete(DISK, "daily")
        await delete_vdi(tool.catalog, DISK)


@gate_cases("True-elsewhere", "False-here")
@pytest.mark.parametrize("where", ["here", "elsewhere"])
@pytest.mark.parametrize("is_locked", [True, False])
def test_an_unlinked_disk_works_until_the_last_close(where, is_locked) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        file, reader = await written(a), await b.open(DISK, os.O_RDONLY)
        await file.lock()
        if not is_locked:
            await file.unlock()
        await (a if where == "here" else b).call(lambda cluster: cluster.delete(DISK))
        await file.unlock()
        await trio.sleep(5)
        assert await file.read(0, 1) == b"a"
        await restart(a)
        assert await file.read(0, 1) == b"a"
        await commit(file, b"b", 8 * MIB)
        await close(file)
        await trio.sleep(5)
        assert await reader.read(8 * MIB, 1) == b"b"
        await close(reader)
        assert await tool.catalog.trash.find(file.vdi) is not None


# -- hand-over, for writers without locks ---------------------------------------------------------


@pytest.mark.parametrize("first", ["write", "discard"])
def test_a_vm_without_locks_moves_to_and_fro_and_its_old_files_stay_lost(first) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        files = [await written(a)]
        for turn, mount in enumerate((b, a, b, a), 1):
            target, offset = await mount.open(DISK), turn * 4 * MIB
            assert await target.read(offset, 1) == b"\0"
            await commit(files[-1], b"s", offset)  # That read has handed nothing over.
            await (target.write(BLOCK, b"t") if first == "write" else target.punch(BLOCK, BLOCK))
            await target.fsync()
            for old in files:
                await is_lost(old)
            assert await target.read(offset, 1) == b"s"
            files.append(target)
        assert await letter_at(b) == b"a"


def test_a_folder_allows_the_hand_over_of_all_disks_below_it() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        for folder in ("images", "images/100"):
            await tool.make_folder(folder, 0o755, 0, 0)
        source, target = await written(a), await b.open(DISK)
        await allow_handover(tool, "images")
        await is_busy(target)
        await tool.rename(DISK, f"images/100/{DISK}", False)
        await commit(target, b"b")
        await is_lost(source)


@pytest.mark.parametrize(
    ("why", "how"),
    [("off", ""), ("locked", ""), ("locked", "kill"), ("unflushed", ""), ("discarded", "")],
)
def test_a_disk_in_use_is_not_handed_over(why, how) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool, value="off" if why == "off" else "on")
        first, second = await written(a), await b.open(DISK)
        if why == "locked":
            await first.lock()
        elif why == "unflushed":
            await first.write(BLOCK, b"u" * BLOCK)
        elif why == "discarded":
            await first.punch(BLOCK, BLOCK)
        if how:
            await restart(a, how)
        await trio.sleep(7)  # The mount's own flushes say nothing about the program.
        await is_busy(second)
        await commit(first, b"c", BLOCK)
        await first.unlock()
        await allow_handover(tool)
        await commit(second, b"b", 2 * BLOCK)
        assert await second.read(BLOCK - 1, 2) == b"ac"


@pytest.mark.parametrize("killed", ["source", "target"])
def test_a_hand_over_completes_whenever_a_mount_is_killed(killed) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        source = await written(a)
        for moment in range(MOMENTS):
            target = await (b if source.mount is a else a).open(DISK)
            victim = (source if killed == "source" else target).mount
            await trio.sleep(2)
            await killed_within(victim, moment, commit, target, b"t", (moment + 1) * BLOCK)
            await is_lost(source)
            source = target
        assert await source.read(BLOCK - 1, MOMENTS * BLOCK) == b"a".ljust(MOMENTS * BLOCK, b"t")


def test_a_hand_over_completes_although_the_source_is_replaced_while_it_waits() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        source, target = await written(a), await b.open(DISK)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(commit, target, b"t")
            await trio.sleep(0.5)
            a.host.stand_still(1.0)
            await restart(a, "leave")
        await is_lost(source)


@pytest.mark.parametrize("how", ["kill", "leave"])
def test_the_next_process_of_the_source_answers_a_hand_over_at_once(how):
    @on_two_hosts
    async def story(a, b, tool):
        await allow_handover(tool)
        await written(a)
        target = await b.open(DISK)
        with trio.fail_after(3):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(commit, target, b"t")
                await trio.sleep(0.2)
                await restart(a, how)


def test_a_vm_that_is_started_twice_leaves_the_disk_to_the_one_that_commits() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        first, second = await written(a), await b.open(DISK)
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(is_busy, second)
                await trio.sleep(0.6)
                await commit(first, b"c")
            await first.write(0, b"d")
        assert await first.read(0, 2) == b"dc"


def test_a_snapshot_and_a_hand_over_that_the_holder_finds_by_polling_both_succeed() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        source = await written(a)
        for client in a.world.clients.values():
            client.lose_watches()
        for turn, mount in enumerate((b, a, b, a)):
            target = await mount.open(DISK)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(tool.snapshot, source.vdi, f"s{turn}")
                with trio.fail_after(8):
                    await commit(target, b"t")
        assert len(await tool.catalog.snapshots.all()) == 4
