"""What is left of a request whose program was told that a signal has interrupted it: nothing."""

from __future__ import annotations

import os
import signal
from unittest.mock import AsyncMock

import pytest
import trio
from trio.testing import MockClock

from fakes.mount_process import MountProcess
from fakes.waiting import wait_until
from sheepfs.core.backend import Done
from sheepfs.core.errors import FencedError
from sheepfs.mount import protocol
from sheepfs.mount.protocol import Op
from sheepfs.mount.tap import INTERRUPT_GRACE_S
from sheepfs.runtime.scheduler import WIDE_WINDOW
from sheepfs.volume.throttle import Throttle
from unit.sheepfs.mount.tapped import tap_with_a_disk


@pytest.mark.parametrize(
    "command",
    [
        ("truncate", "-s", "5", "endless.raw"),
        ("dd", "if=/dev/null", "of=endless.raw"),
        ("fallocate", "-p", "-l", "4096", "endless.raw"),
    ],
    ids=["truncate", "open", "punch"],
)
async def test_what_a_program_was_interrupted_in_does_not_go_on(
    unmounted: MountProcess, command: tuple[str, ...]
) -> None:
    mount = unmounted
    mount.start(MEMORY_VDIS="endless.raw", MEMORY_PATIENCE="0.1")
    process = mount.popen(*command)
    await wait_until(lambda: "attach endless.raw" in mount.journal)
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == -signal.SIGTERM
    assert "end endless.raw" in mount.journal
    await wait_until(lambda: "detach endless.raw" in mount.journal)


async def test_a_write_that_was_interrupted_in_the_queue_never_starts(
    nursery: trio.Nursery, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would land on top of what the program wrote after the error."""
    async with tap_with_a_disk(nursery) as (tap, handles, vdi):
        handle = await handles.open(vdi, os.O_RDWR)
        monkeypatch.setattr("sheepfs.runtime.scheduler.STUCK_S", 2 * INTERRUPT_GRACE_S)
        started: dict[int, Done] = {}
        monkeypatch.setattr(
            handle.node.volume, "write", lambda offset, data, done: started.update({offset: done})
        )
        for number in (1, 2, 3):
            write = protocol.TRANSFER.pack(handle.fh, number, WIDE_WINDOW, 0, 0, 0, 0)
            request = bytes(protocol.IN_HEADER_SIZE) + write + bytes(WIDE_WINDOW)
            tap._take(protocol.Op.WRITE, number, memoryview(request))
        tap._interrupt(2)
        await trio.sleep(INTERRUPT_GRACE_S + 1)
        started[1](0)
        await trio.testing.wait_all_tasks_blocked()
        assert list(started) == [1, 3]


async def test_a_batch_that_has_waited_starts_without_its_interrupted_writes(
    nursery, autojump_clock
):
    async with tap_with_a_disk(nursery) as (tap, handles, vdi):
        handle, started = await handles.open(vdi, os.O_RDWR), []
        async with handles.changing(handle) as volume:
            volume.write_many = lambda offsets, data, done: started.extend(offsets)
            volume.write = lambda offset, data, done: started.append(offset)
        handle.node.lanes.writes.rest(INTERRUPT_GRACE_S + 1)
        for numbers in ((1, 2, 3), (4, 5)):
            tap._requests.gathered[handle.fh] = [(n, n, 1, b"x") for n in numbers]
            tap._requests.write_gathered()
        tap._interrupt(2)
        await trio.sleep(INTERRUPT_GRACE_S + 2)
        assert started == [1, 3, 4, 5]


async def test_discards_wait_for_the_limits_and_can_be_interrupted_there(nursery, autojump_clock):
    async with tap_with_a_disk(nursery) as (tap, handles, vdi):
        handle = await handles.open(vdi, os.O_RDWR)
        volume = handle.node.volume
        volume.throttle, volume.punch = Throttle(nursery, 10, 0), AsyncMock()
        with trio.move_on_after(0.925):
            for _ in range(100):
                await tap._requests._discard(handle, 0, 1 << 30)
        await trio.sleep(1)
        assert volume.punch.await_count == 10


async def test_a_discard_whose_file_was_fenced_while_it_waited_never_starts(
    nursery, autojump_clock
):
    async def fence():
        await trio.testing.wait_all_tasks_blocked()
        handle.node.volume.attach = AsyncMock(side_effect=FencedError("taken over"))
        await handles.go_on(vdi)

    async with tap_with_a_disk(nursery) as (tap, handles, vdi):
        handle = await handles.open(vdi, os.O_RDWR)
        handle.node.volume.punch = punch = AsyncMock()
        handle.node.lanes.discards.rest(60)
        nursery.start_soon(fence)
        with pytest.raises(OSError, match="Input/output error"):
            await tap._requests._discard(handle, 0, 4096)
        punch.assert_not_awaited()


async def test_a_write_that_was_interrupted_while_its_disk_was_resumed_never_starts(
    nursery: trio.Nursery, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with tap_with_a_disk(nursery) as (tap, _, vdi):
        started: list[int] = []
        monkeypatch.setattr(tap, "_take", lambda op, unique, request: started.append(unique))
        tap._later[vdi] = [
            protocol.IN_HEADER.pack(0, op, number, vdi, 0, 0, 0, 0, 0)
            for number, op in ((2, Op.WRITE), (4, Op.WRITE), (6, Op.FLUSH))
        ]
        tap._interrupt(2)
        tap._interrupt(6)
        await trio.sleep(INTERRUPT_GRACE_S + 1)
        await tap._hold_again(vdi)
        assert started == [4, 6]
