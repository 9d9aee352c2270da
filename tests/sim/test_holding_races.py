"""Releases, hand-overs and fences that race other work on the same disk."""

from __future__ import annotations

import errno
import os
import struct
from contextlib import suppress

import pytest
import trio

from e2e.soak import gate_cases, slow
from sheepfs.cluster.holder_requests import ANSWER_POLL_S, HAND_OVER, RequestServer, ask_to_release
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import copies_of
from sheepfs.mount.protocol import Op
from sheepfs.volume import mapping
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
    letter_at,
    on_two_hosts,
    restart,
    written,
)
from sim.stories import MIB

pytestmark = slow


def test_a_snapshot_does_not_take_a_disk_that_was_offered():
    @on_two_hosts
    async def story(a, b, tool):
        await allow_handover(tool)
        old = await written(a)
        assert await ask_to_release(tool.catalog, old.vdi, HAND_OVER, 30)  # The asker then dies.
        with suppress(SheepError):
            await tool.snapshot(old.vdi, "daily")
        await commit(old, b"c")


@pytest.mark.parametrize("taken", [True, False])
def test_a_hand_over_does_not_hide_lost_writes(taken):
    @on_two_hosts
    async def story(a, b, tool):
        await allow_handover(tool)
        old = await written(a)
        await old.write(0, b"x" * BLOCK)
        a.cluster.volumes.get(old.vdi).attached.flusher.lose()
        await restart(a)
        with fails(errno.EIO):
            await old.fsync()
        if taken:
            with suppress(OSError):
                await written(b, b"b")
        else:
            await ask_to_release(tool.catalog, old.vdi, HAND_OVER, 30)
        await trio.sleep(8)
        with fails(errno.EIO):
            await old.fsync()


def test_what_the_previous_process_left_unflushed_is_flushed_before_a_hand_over():
    @on_two_hosts
    async def story(a, b, tool):
        await allow_handover(tool)
        old = await written(a)
        await old.write(8 * MIB, b"x" * BLOCK)
        await restart(a)
        await old.read(0, 1)
        there = await b.open(DISK)
        async with trio.open_nursery() as nursery:

            async def take():
                with suppress(OSError):
                    await commit(there, b"b")

            nursery.start_soon(take)
            with trio.move_on_after(3):
                while a.journal.holds[old.vdi].disk != "offered":
                    await trio.sleep(0.0001)
            a.kill()
        await a.start()
        await old.fsync()
        assert await there.read(8 * MIB, 1) == b"x"


def test_a_backing_file_is_not_shrunk():
    @on_two_hosts
    async def story(a, b, tool):
        f = await a.open(DISK)
        await commit(f, b"n", 8 * MIB)
        await close(f)
        base = await a.open(DISK, os.O_RDONLY)
        await base.lock(BACKING)
        with suppress(SheepError):
            await tool.resize(f.vdi, MIB)
        assert await base.read(8 * MIB, 1) == b"n"


@gate_cases("snapshot", "resize")
@pytest.mark.parametrize("what", ["snapshot", "resize", "copies"])
def test_a_request_that_races_the_last_close_leaves_no_lock(what):
    @on_two_hosts
    async def story(a, b, tool):
        await a.open(DISK, os.O_RDONLY)
        for moment in range(16):
            f = await written(a)

            async def work(f=f, moment=moment):
                with suppress(SheepError):
                    if what == "snapshot":
                        await tool.snapshot(f.vdi, f"s{moment}")
                    elif what == "copies":
                        await tool.change_copies(f.vdi, 2 + moment % 2)
                    else:
                        await tool.resize(f.vdi, (60 - moment) * MIB)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(work)
                await trio.sleep(moment * 0.001)
                await close(f)
            await trio.sleep(1)
            assert not await tool.attachments.is_held(f.vdi)


def test_a_copy_ends_when_its_target_is_fenced():
    @on_two_hosts
    async def story(a, b, tool):
        await tool.catalog.vdis.create("s.raw", 64 * MIB, 3)
        src = await a.open("s.raw")
        await commit(src, b"s")
        old = await written(a)
        volume = a.cluster.volumes.get(src.vdi)
        held = []
        volume.read = lambda *args: held.append(args)  # The source's read is slow.
        body = struct.pack("<7Q", src._fh, 0, old.vdi, old._fh, 0, BLOCK, 0)
        request = a.send(src.vdi, Op.COPY_FILE_RANGE, body)
        await trio.sleep(0.2)
        assert held
        await tool.attachments.take_from_holder(old.vdi)
        await close(await written(b, b"b"))
        with fails(errno.EIO):
            await old.read(0, 1)
        while a.cluster.volumes.get(old.vdi).attached is not None:
            await trio.sleep(0.00005)
        held[0][2](0, (b"s" * BLOCK,))  # It ends while the target is being detached.
        await request.answered.wait()
        await trio.sleep(5)
        assert await letter_at(b) == b"b"


def test_a_writer_without_etcd_still_refuses_a_backing_lock():
    @on_two_hosts
    async def story(a, b, tool):
        old = await a.open(DISK)
        await old.lock()
        await commit(old, b"a")
        a.world.clients["a"].partition(silent=True)
        await trio.sleep(15)
        base = await b.open(DISK, os.O_RDONLY)
        with fails(errno.EAGAIN):
            await base.lock(BACKING)


def test_a_snapshot_that_races_the_unlock_does_not_fail_a_migration():
    @on_two_hosts
    async def story(a, b, tool):
        here, there = await a.open(DISK), await b.open(DISK)
        for moment in range(24):
            await here.lock()
            await commit(here, b"a")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(tool.snapshot, here.vdi, f"s{moment}")
                await trio.sleep(moment * 0.0005)
                await here.unlock()
            await there.lock()
            await there.unlock()


def test_a_snapshot_succeeds_if_its_holder_lets_go_before_it_answers(monkeypatch):
    @on_two_hosts
    async def story(a, b, tool):
        file = await a.open(DISK)
        await file.lock()
        await commit(file, b"a")
        tell = RequestServer._tell

        async def late(*arguments):
            await file.unlock()
            await trio.sleep(ANSWER_POLL_S)
            await tell(*arguments)

        monkeypatch.setattr(RequestServer, "_tell", late)
        await tool.snapshot(file.vdi, "daily")
        await tool.lookup("v1@daily.raw")


def test_fsync_reports_writes_that_a_release_could_not_flush():
    @on_two_hosts
    async def story(a, b, tool):
        file = await a.open(DISK)
        await file.lock((101,))
        await file.write(0, b"x" * BLOCK)
        a.cluster.volumes.get(file.vdi).attached.flusher.lose()
        with fails(errno.EIO):
            await file.unlock((101,))
        with fails(errno.EIO):
            await file.fsync()
        await commit(file, b"y")


def test_a_request_that_outlasts_all_files_does_not_take_the_disk_from_a_later_one():
    @on_two_hosts
    async def story(a, b, tool):
        await allow_handover(tool)
        old, there = await written(a), await b.open(DISK)
        b.world.clients["b"].lose_watches()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(is_busy, there)
            await trio.sleep(0.3)
            await close(old)
            new = await a.open(DISK)
            await new.lock()
            await new.write(0, b"n" * BLOCK)
        await commit(new, b"m")


def test_seeking_finds_data_that_another_host_has_flushed_beyond_the_former_end():
    @on_two_hosts
    async def story(a, b, tool):
        here, there = await written(a), await b.open(DISK)
        b.world.clients["b"].lose_watches()
        await commit(here, b"e", 64 * MIB)
        found = await there._ask(Op.LSEEK, "QI4x", 64 * MIB, os.SEEK_DATA)
        assert struct.unpack("<Q", found) == (64 * MIB,)


def slow_down_rewrites(monkeypatch):
    copy_up = mapping._copy_up

    async def slowly(*arguments):
        await trio.sleep(4)
        copy_up(*arguments)

    monkeypatch.setattr(mapping, "PARALLEL_COPIES", 1)
    monkeypatch.setattr(
        mapping, "_copy_up", lambda held, *more: held._nursery.start_soon(slowly, held, *more)
    )


@gate_cases("written elsewhere", "locked elsewhere")
@pytest.mark.parametrize("before", ["idle", "written elsewhere", "locked elsewhere"])
def test_a_long_rewrite_follows_the_program_that_needs_the_disk(before, monkeypatch):
    slow_down_rewrites(monkeypatch)

    @on_two_hosts
    async def story(a, b, tool):
        await allow_handover(tool, value="on" if before == "written elsewhere" else "off")
        source, target = await a.open(DISK), await b.open(DISK)
        offsets = range(0, 64 * MIB, 4 * MIB)
        for offset in offsets:
            await commit(source, b"a", offset)
        if before == "idle":
            await close(source)
        elif before == "locked elsewhere":
            await source.lock()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tool.change_copies, target.vdi, 2)
            await trio.sleep(5)
            with trio.fail_after(15):
                if before == "locked elsewhere":
                    await source.unlock()
                    await target.lock()
                await commit(target, b"b", BLOCK)
        for offset in offsets:
            assert await target.read(offset, 1) == b"a"
        assert await target.read(BLOCK, 1) == b"b"
        entries = await b.cluster.volumes.get(target.vdi).entries(0, len(offsets))
        assert set(map(copies_of, entries.values())) == {2}


@gate_cases("False-8-True", "True-25-False")
@pytest.mark.parametrize(("away_s", "silent"), [(2, False), (8, True), (25, False)])
@pytest.mark.parametrize("is_held", [False, True])
def test_a_first_write_waits_out_a_short_outage_of_etcd(is_held, away_s, silent):
    @on_two_hosts
    async def story(a, b, tool):
        await allow_handover(tool)
        if is_held:
            await written(a)
        file, client = await b.open(DISK), b.world.clients["b"]
        client.partition(silent=silent)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(commit, file, b"b")
            await trio.sleep(away_s)
            client.heal()
        assert await letter_at(a) == b"b"


def test_a_process_that_leaves_during_a_rewrite_keeps_the_disk_for_its_programs(monkeypatch):
    slow_down_rewrites(monkeypatch)

    @on_two_hosts
    async def story(a, b, tool):
        file = await a.open(DISK)
        for offset in range(0, 64 * MIB, 4 * MIB):
            await commit(file, b"a", offset)
        other = await tool.catalog.vdis.create("other.raw", 64 * MIB, 3)
        await commit(await a.open("other.raw"), b"o")
        volume = a.cluster.volumes.get(other.id)
        detach = volume.detach

        async def slowly():
            await trio.sleep(6)
            await detach()

        volume.detach = slowly
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tool.change_copies, file.vdi, 2)
            await trio.sleep(5)
            await a.leave()
            nursery.cancel_scope.cancel()
        await trio.sleep(LATE_S)
        assert await letter_at(b) == b"a"
        await a.start()
        await commit(file, b"c")
