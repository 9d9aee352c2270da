"""A disk that gives way keeps few small reads at slow drives, and many at fast ones."""

import os

import trio

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.mount.protocol import Op
from sheepfs.runtime.scheduler import (
    ACTIVE_S,
    MEDIUM_WINDOW,
    REQUEST_COST,
    WIDE_WINDOW,
    Lane,
    Party,
)
from unit.sheepfs.mount import tapped
from unit.sheepfs.mount.tapped import tap_with_a_disk

DEPTH = 256
SLOW_S, FAST_S = 0.02, 0.001


async def test_the_reads_in_flight_follow_their_time(nursery, autojump_clock, monkeypatch):
    async with tap_with_a_disk(nursery) as (tap, handles, vdi):
        handle = await handles.open(vdi, os.O_RDONLY)
        volume, quiet, started = handle.node.volume, Lane(handles.scheduler, Party()), []
        monkeypatch.setattr(volume, "read_many", lambda *batch: started.append(batch))
        monkeypatch.setattr(tap._replies, "send_soon", lambda *_: None)

        async def burst(took_s, is_alone):
            if not is_alone:
                quiet.charge(1)
            tap._requests.reads[handle.fh] = dict.fromkeys(range(DEPTH), (0, BLOCK_SIZE))
            tap._requests.read_gathered()
            counts = []
            while sum(counts) < DEPTH:
                await trio.sleep(took_s)
                counts.append(sum(len(reads) for reads, _ in started))
                while started:
                    reads, answer = started.pop()
                    answer(dict.fromkeys(reads, bytes(BLOCK_SIZE)), ())
            return max(counts)

        async def most_in_flight(took_s, is_alone=False):
            return [await burst(took_s, is_alone) for _ in range(6)][-1]

        assert await most_in_flight(SLOW_S) == 8
        assert 42 <= await most_in_flight(FAST_S) < 64
        monkeypatch.setattr(volume, "count_drives", lambda: 3)
        assert 16 <= await most_in_flight(SLOW_S) < 24
        await trio.sleep(2 * ACTIVE_S)
        assert await most_in_flight(SLOW_S, is_alone=True) == DEPTH


async def test_a_round_takes_more_requests_from_the_kernel_than_a_window_holds(
    nursery, autojump_clock, monkeypatch
):
    async with tap_with_a_disk(nursery) as (tap, handles, vdi):
        handle, taken = await handles.open(vdi, os.O_RDONLY), []
        monkeypatch.setattr(tap._requests, "_start_reads", lambda fh, reads, _: taken.extend(reads))
        handle.node.lanes.reads.charge(WIDE_WINDOW)
        Lane(handles.scheduler, Party()).charge(1)
        tap._was_deep = True
        count = MEDIUM_WINDOW // (REQUEST_COST + BLOCK_SIZE) + 1
        tapped.burst(tap, *(tapped.request(Op.READ, 2 + n, handle.fh) for n in range(count)))
        assert len(taken) == count


async def test_small_reads_do_not_pause_for_another_disks_flush(nursery, autojump_clock):
    async with tap_with_a_disk(nursery) as (_, handles, vdi):
        lanes = (await handles.open(vdi, os.O_RDONLY)).node.lanes
        lanes.set_drives(3)
        lanes.reads.charge(WIDE_WINDOW)
        quiet = Lane(handles.scheduler, Party())
        quiet.charge(1)
        handles.scheduler.pause_for_flush(quiet.party, lambda _: None)
        assert lanes.reads.admit(MEDIUM_WINDOW // 4)
        assert not lanes.large_reads.admit(MEDIUM_WINDOW // 4)
        lanes.set_drives(8)
        assert not lanes.reads.admit(MEDIUM_WINDOW // 4), "this window cannot shrink instead"
