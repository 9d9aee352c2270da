"""The waiting write of a migration's target that has ended never takes the disk."""

from __future__ import annotations

import errno
import os

import pytest
import trio

from e2e.soak import gate_cases, in_soak, slow
from sheepfs.mount import protocol
from sheepfs.mount.askers import UNKNOWN_S
from sheepfs.mount.processes import Life
from sim.open_files import (
    BLOCK,
    DISK,
    allow_handover,
    close,
    commit,
    fails,
    letter_at,
    on_two_hosts,
    written,
)

pytestmark = slow


async def fails_to_write(file, code) -> None:
    with fails(code):
        await file.write(0, b"t" * BLOCK)


def delay_hand_overs(mount) -> trio.Event:
    """Let a holder answer only once the event is set."""
    answer, is_back = mount.cluster.sharing.on_handover, trio.Event()

    async def answer_late(vdi) -> None:
        await is_back.wait()
        await answer(vdi)

    mount.cluster.sharing.on_handover = answer_late
    return is_back


async def end(target, how) -> None:
    if how == "closed":
        await target._ask(protocol.Op.RELEASE, "I12x", os.O_RDWR)
    elif how == "killed":
        target.mount.life = Life.ENDED
    elif how == "interrupted":
        (unique,) = target.mount.process.taken
        target.mount.process._requests.withdraw(unique)
    else:
        target.mount.life = Life.UNKNOWN
        await trio.sleep(UNKNOWN_S + 10)


@gate_cases("closed-the holder", "killed-etcd", "interrupted-the holder")
@pytest.mark.parametrize("away", ["the holder", "etcd"])
@pytest.mark.parametrize("how", ["closed", "killed", "interrupted", "unknown"])
def test_the_source_keeps_its_disk_and_its_data(how, away) -> None:
    code = {"interrupted": errno.EINTR, "unknown": errno.EHOSTUNREACH}.get(how, errno.EIO)

    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        source, target = await written(a), await b.open(DISK)
        await b.open(DISK, os.O_RDONLY)
        is_back = delay_hand_overs(a)
        if away == "etcd":
            b.world.clients["b"].partition(silent=False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fails_to_write, target, code)
            await commit(source, b"r")
            await trio.sleep(5)
            await end(target, how)
            b.world.clients["b"].heal()
            is_back.set()
        await trio.sleep(8)
        assert await letter_at(b) == b"r"
        await commit(source, b"s")


@in_soak
def test_a_repeated_write_of_a_killed_program_does_not_land_on_a_free_disk() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        source, target = await written(a), await b.open(DISK)
        delay_hand_overs(a)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fails_to_write, target, errno.EIO)
            await trio.sleep(2)
            b.kill()
            b.life = Life.ENDED
            await commit(source, b"r")
            await close(source)
            await b.start()
        assert await letter_at(a) == b"r"


@in_soak
def test_a_write_goes_on_asking_when_another_of_its_file_is_interrupted() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await allow_handover(tool)
        await written(a)
        target, is_back = await b.open(DISK), delay_hand_overs(a)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fails_to_write, target, errno.EINTR)
            await trio.sleep(2)
            (unique,) = b.process.taken
            nursery.start_soon(commit, target, b"u", BLOCK)
            await trio.sleep(2)
            b.process._requests.withdraw(unique)
            is_back.set()
        assert await target.read(BLOCK - 1, 2) == b"au"
