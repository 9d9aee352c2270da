"""A slow flush or discard of QEMU's ends with EINTR, and its repeat gets the result."""

import errno
import struct
from contextlib import asynccontextmanager
from itertools import count

import pytest
import trio

from e2e.soak import slow
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.mount import protocol
from sheepfs.mount.protocol import FallocateMode, Op
from sheepfs.mount.qemu_callers import QemuCallers
from sheepfs.runtime.callbacks import completion
from sheepfs.runtime.hold_table import UNREPORTED
from unit.sheepfs.mount.tapped import burst, request, writing

pytestmark = slow
QEMU, FIO = 100, 200
PUNCH = FallocateMode.PUNCH_HOLE | FallocateMode.KEEP_SIZE


class Disk:
    """An open file whose flushes and discards end when the test calls what is in `running`."""

    def __init__(self, tap, handle, replies):
        self.tap, self.handle, self.replies = tap, handle, replies
        self.running = []
        self.is_qemu_blocked = True
        self._numbers = count(10)

    def send(self, op, body=b"", thread=QEMU):
        unique, body = next(self._numbers), struct.pack("<Q", self.handle.fh) + body
        size = protocol.IN_HEADER_SIZE + len(body)
        burst(self.tap, protocol.IN_HEADER.pack(size, op, unique, 0, 0, 0, thread, 0, 0) + body)
        return unique

    def write(self):
        burst(self.tap, request(Op.WRITE, unique := next(self._numbers), self.handle.fh, 0, b"w"))
        return unique

    async def reply(self, unique, within_s=0.2):
        """Return the errno of a request; None if it has no reply by then."""
        with trio.move_on_after(within_s):
            while unique not in self.replies:
                await trio.sleep(0.001)
        return self.replies.get(unique)

    async def flush(self, thread=QEMU, within_s=0.2):
        return await self.reply(self.send(Op.FSYNC, bytes(8), thread), within_s)

    async def discard(self, thread=QEMU, within_s=0.2, length=1 << 20, mode=PUNCH):
        unique = self.send(Op.FALLOCATE, struct.pack("<QQI4x", 0, length, mode), thread)
        return await self.reply(unique, within_s)


@pytest.fixture
def slow_disk(nursery, monkeypatch):
    async def repeats(self, thread, fh, inode, *, is_flush):
        return thread == QEMU

    @asynccontextmanager
    async def opened():
        monkeypatch.setattr(QemuCallers, "repeats", repeats)
        async with writing(nursery, monkeypatch) as (tap, handle, replies):
            disk, volume = Disk(tap, handle, replies), handle.node.volume
            monkeypatch.setattr(
                QemuCallers, "is_submitter_blocked", lambda *_: disk.is_qemu_blocked
            )
            note = tap._replies.send
            monkeypatch.setattr(tap._replies, "send", lambda parts: note(parts) or True)
            monkeypatch.setattr(volume, "flush", disk.running.append)
            monkeypatch.setattr(volume, "punch", lambda *_: completion(disk.running.append))
            yield disk

    return opened


both = pytest.mark.parametrize("ask", [Disk.flush, Disk.discard])


@both
@pytest.mark.parametrize("code", [0, errno.ENOSPC])
async def test_repeats_get_the_one_result_and_writes_wait_for_that(
    slow_disk, autojump_clock, ask, code
):
    async with slow_disk() as disk:
        assert await ask(disk) == errno.EINTR
        write = disk.write()
        assert [await ask(disk) for _ in range(20)] == [errno.EINTR] * 20
        assert await disk.discard(length=1) == errno.EINTR
        disk.running.pop()(code)
        assert await disk.reply(write, 0.01) is None
        assert await ask(disk) == code
        assert await disk.reply(write) == 0
        assert not disk.running
        assert not disk.tap._handles.holds.unreported


async def test_a_hole_is_discarded_at_once_unless_the_disk_grows_or_stalls(
    slow_disk, autojump_clock, monkeypatch
):
    async with slow_disk() as disk:
        volume = disk.handle.node.volume
        await volume.resize(OBJECT_SIZE)
        monkeypatch.setattr(volume, "punch_if_empty", lambda *_: True)
        assert await disk.discard(length=OBJECT_SIZE, within_s=0) == 0
        zero = FallocateMode.ZERO_RANGE
        assert await disk.discard(length=OBJECT_SIZE + 1, mode=zero) == errno.EINTR
        assert await disk.discard(length=OBJECT_SIZE) == errno.EINTR


@both
async def test_another_program_waits_for_its_result(slow_disk, autojump_clock, ask):
    async with slow_disk() as disk:
        assert await ask(disk, FIO, 1) is None
        disk.running.pop()(0)
        assert await ask(disk) == errno.EINTR
        assert await ask(disk, FIO, 1) is None
        assert len(disk.running) == 2


@both
async def test_a_flush_gets_eintr_only_for_a_write_that_waits(slow_disk, autojump_clock, ask):
    async with slow_disk() as disk:
        assert await ask(disk) == errno.EINTR
        disk.is_qemu_blocked = False
        flush = disk.send(Op.FSYNC, bytes(8))
        while disk.running:
            assert await disk.reply(flush, 0.5) is None
            disk.running.pop()(0)
            await trio.sleep(0.01)
        assert await disk.reply(flush) == 0
        flush = disk.send(Op.FSYNC, bytes(8))
        assert await disk.reply(flush, 0.5) is None
        disk.is_qemu_blocked = True
        assert await disk.reply(flush) == errno.EINTR


async def test_a_preallocation_is_never_abandoned(slow_disk, autojump_clock, monkeypatch):
    async with slow_disk() as disk:
        monkeypatch.setattr(disk.handle.node.volume, "resize", lambda size, is_write: trio.sleep(1))
        assert await disk.discard(within_s=2, mode=0) == 0


@both
async def test_the_work_is_done_again_for_a_write_that_ended_after_it_began(
    slow_disk, autojump_clock, monkeypatch, ask
):
    async with slow_disk() as disk:
        writes = []
        monkeypatch.setattr(disk.handle.node.volume, "write", lambda *row: writes.append(row[2]))
        disk.write()
        assert await ask(disk) == errno.EINTR
        disk.write()
        writes.pop()(0)
        disk.running.pop()(0)
        await trio.sleep(0.01)
        assert await ask(disk) == errno.EINTR
        assert not writes
        disk.running.pop()(0)
        await trio.sleep(0.01)
        assert await ask(disk) == 0
        assert len(writes) == 1
        writes.pop()(0)


@both
async def test_a_late_repeat_frees_the_writes_and_then_waits_for_new_work(
    slow_disk, autojump_clock, ask
):
    async with slow_disk() as disk:
        assert await ask(disk) == errno.EINTR
        write = disk.write()
        disk.running.pop()(0)
        assert await disk.reply(write, 1) == 0
        assert await ask(disk, within_s=2) is None
        disk.running.pop()(0)
        assert await ask(disk) == errno.EINTR


async def test_an_error_that_no_repeat_fetches_is_journaled_and_reported_later(
    slow_disk, autojump_clock
):
    async with slow_disk() as disk:
        handles = disk.tap._handles
        assert await disk.flush() == errno.EINTR
        disk.running.pop()(errno.EIO)
        await trio.sleep(5)
        assert handles._journal.document[UNREPORTED] == {str(disk.handle.fh): errno.EIO}
        close = disk.send(Op.FLUSH, bytes(16))
        disk.running.pop()(0)
        assert await disk.reply(close) == errno.EIO
        assert await disk.flush() == errno.EIO
        assert not handles.holds.unreported


async def test_a_copy_waits_for_an_abandoned_discard(slow_disk, autojump_clock):
    async with slow_disk() as disk:
        assert await disk.discard() == errno.EINTR
        target = (disk.handle.node.id, disk.handle.fh, 8192)
        copy = disk.send(Op.COPY_FILE_RANGE, struct.pack("<6Q", 0, *target, 1, 0), FIO)
        assert await disk.reply(copy, 1) is None
        disk.running.pop()(0)
        assert await disk.reply(copy, 1) == 0


async def test_closing_its_file_ends_an_abandoned_discard(slow_disk, autojump_clock):
    async with slow_disk() as disk:
        assert await disk.discard() == errno.EINTR
        disk.send(Op.RELEASE, bytes(16))
        await trio.sleep(1)
        assert not disk.handle.node.holder.in_flight
        assert not disk.tap._requests.stalled.stalls


async def test_repeats_are_paced_unless_writes_want_the_lock(slow_disk, autojump_clock):
    async with slow_disk() as disk:
        assert await disk.flush() == errno.EINTR
        for _ in range(20):
            disk.write()
            assert await disk.flush(within_s=0.01) == errno.EINTR
        await trio.sleep(1)
        assert await disk.flush(within_s=0.04) is None


async def test_many_threads_hold_the_lock_for_less_than_a_second_in_all(slow_disk, autojump_clock):
    async with slow_disk() as disk:
        assert await disk.flush() == errno.EINTR
        began = trio.current_time()
        for length in range(1, 65):
            for _ in range(2):  # A thread often takes the lock again before the next one wakes.
                assert await disk.discard(length=length) == errno.EINTR
        assert trio.current_time() - began < 1


async def test_a_repeated_flush_is_refused_quickly_only_if_a_write_will_end_later(
    slow_disk, autojump_clock
):
    async with slow_disk() as disk:
        assert await disk.flush() == errno.EINTR
        for length in range(1, 9):
            assert await disk.discard(length=length) == errno.EINTR
        disk.is_qemu_blocked = False
        repeat = disk.send(Op.FSYNC, bytes(8))
        assert await disk.reply(repeat, 1) is None
        disk.write()
        assert await disk.reply(repeat) == errno.EINTR
        disk.write()
        assert await disk.flush(within_s=0.01) == errno.EINTR
