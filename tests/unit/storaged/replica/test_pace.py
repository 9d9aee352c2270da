"""Background work takes turns with disks."""

from unittest.mock import Mock

import pytest
import trio

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.records import RecoveryRecord
from sheepfs.runtime.scheduler import ACTIVE_S, Lane, Party, Scheduler
from storaged.replica.pacing import BUSY_PIECE, PIECE, TERMS, Pacer, Work
from storaged.store.disk import DiskHealth
from storaged.store.fast_path import FastPath
from storaged.store.segments import store
from storaged.store.workers import Inline
from unit.storaged.store.segments.rig import SMALL

MIB = 1 << 20


@pytest.fixture
async def pacer(nursery):
    store.create(disk := FaultyDisk(), SMALL)
    segments = store.SegmentStore(disk, DiskHealth(), Inline(), SMALL)
    return Pacer(Scheduler(nursery), FastPath(Mock(), segments, Mock()), Mock())


async def guest(pacer, cost=4096, requests=10**9):
    lane = Lane(pacer.scheduler, Party())
    for _ in range(requests):
        assert lane.admit(cost), "a disk never gives way to background work"
        await trio.sleep(0.1)


async def pieces_in(seconds, pacer, work, piece_s=0.1, workers=1):
    done = 0

    async def worker():
        nonlocal done
        while True:
            async with pacer.piece(work):
                await trio.sleep(piece_s)
            done += 1

    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for _ in range(workers):
                nursery.start_soon(worker)
    return done


async def test_without_disks_work_runs_at_full_speed(pacer, autojump_clock):
    assert await pieces_in(1.05, pacer, Work.PACK, workers=64) == 640


@pytest.mark.parametrize("work", Work)
async def test_beside_a_quiet_disk_work_takes_its_share_of_the_time(
    pacer, autojump_clock, nursery, work
):
    nursery.start_soon(guest, pacer)
    assert await pieces_in(20, pacer, work) == pytest.approx(200 / (1 + TERMS[work].rest), rel=0.15)


async def test_a_hung_piece_and_the_rests_of_other_work_do_not_stop_a_repair(
    pacer, autojump_clock, nursery
):
    nursery.start_soon(guest, pacer)
    nursery.start_soon(pieces_in, 99, pacer, Work.MOVE, 0.5)
    nursery.start_soon(pieces_in, 99, pacer, Work.REPAIR, 50, 2)
    assert await pieces_in(10, pacer, Work.REPAIR) > 100 / 3


@pytest.mark.parametrize(("cost", "size"), [(4096, PIECE), (10 * MIB, BUSY_PIECE)])
async def test_pieces_are_small_while_disks_are_active(pacer, autojump_clock, nursery, cost, size):
    nursery.start_soon(pieces_in, 99, pacer, Work.REPAIR)
    await guest(pacer, cost, requests=10)
    assert pacer.piece_bytes(Work.REPAIR) == size
    await trio.sleep(2 * ACTIVE_S)
    assert pacer.piece_bytes(Work.REPAIR) == 4 * MIB


async def test_steps_are_charged_from_one_to_the_next(pacer, autojump_clock, nursery):
    nursery.start_soon(guest, pacer)
    step = pacer.steps(Work.MOVE)
    for _ in range(100):
        await step(MIB)
        await trio.sleep(0.1)
    assert trio.current_time() == pytest.approx(10 * (1 + TERMS[Work.MOVE].rest), rel=0.15)


@pytest.mark.parametrize("limit", [2 * MIB, 20 * MIB])
async def test_a_node_pulls_as_much_as_operators_allow(pacer, autojump_clock, limit):
    moved = 0
    pacer.follow(lambda: RecoveryRecord(bandwidth=limit))
    with trio.move_on_after(10):
        while True:
            await pacer.turn(4 * MIB)
            pacer.give_back(3 * MIB)
            moved += MIB
    assert 9 * limit <= moved <= 10 * limit + 2 * MIB


async def test_a_second_disk_shortens_the_rounds_of_scattered_reads(pacer, autojump_clock):
    await guest(pacer, requests=1)
    alone_s = pacer.round_s()
    await guest(pacer, requests=1)
    assert pacer.round_s() < alone_s
