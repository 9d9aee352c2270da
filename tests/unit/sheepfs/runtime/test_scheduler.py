"""Parties share a resource that is first in, first out, as a connection or a drive is."""

from collections import defaultdict
from functools import partial
from itertools import count
from math import inf
from random import Random
from statistics import median

import pytest
import trio
import trio.testing

from sheepfs.core.traffic import KINDS, Traffic
from sheepfs.runtime import poller
from sheepfs.runtime.scheduler import (
    ACTIVE_S,
    FRESH_S,
    LONGEST_CLAIM_S,
    LONGEST_PAUSE_S,
    LOOK_EVERY_S,
    NARROW_WINDOW,
    STUCK_S,
    WIDE_WINDOW,
    Lane,
    Party,
    Scheduler,
    Turn,
)

MIB = 1 << 20
RATE = 200 * MIB
SMALL = 20 << 10


class Host:
    def __init__(self, nursery):
        self.nursery, self.scheduler = nursery, Scheduler(nursery)
        self.free_at, self.served = defaultdict(float), defaultdict(int)
        self.late, self._began_ns = {}, count()
        self.scheduler.lane_flushes = lambda least_age_ns: self.late.items()

    def lane(self):
        return Lane(self.scheduler, Party())

    async def request(self, lane, cost, rate=RATE):
        """Return how long it took. Each rate is a resource of its own."""
        began = trio.current_time()
        turn = await lane.turn(cost)
        self.free_at[rate] = max(self.free_at[rate], trio.current_time()) + cost / rate
        await trio.sleep_until(self.free_at[rate])
        turn.end()
        self.served[lane] += cost
        return trio.current_time() - began

    def late_flush(self, party):
        """Return what takes it from the commit lane, which tells the scheduler nothing."""
        self.late[began_ns := next(self._began_ns)] = party
        return lambda _: self.late.pop(began_ns)

    def busy(self, cost, rate=RATE):
        async def work():
            while True:
                await self.request(lane, cost, rate)

        lane = self.lane()
        for _ in range(16):
            self.nursery.start_soon(work)
        return lane

    async def quiet(self, seconds):
        lane, waits = self.lane(), []
        with trio.move_on_after(seconds):
            while True:
                waits.append(await self.request(lane, SMALL))
                await trio.sleep(0.02)
        return median(waits)


@pytest.fixture
async def host(nursery):
    return Host(nursery)


@pytest.mark.parametrize(("neighbours", "ahead"), [(1, MIB), (6, 2 * MIB)])
async def test_a_quiet_disk_waits_for_one_window_and_the_resource_stays_busy(
    host, autojump_clock, neighbours, ahead
):
    for _ in range(neighbours):
        host.busy(MIB)
    assert await host.quiet(2) <= (ahead + SMALL) / RATE
    assert sum(host.served.values()) > 0.95 * 2 * RATE


async def test_busy_disks_get_the_same_cost_whatever_the_size_of_their_requests(
    host, autojump_clock
):
    lanes = [host.busy(cost) for cost in (MIB, MIB, MIB // 2, MIB // 4)]
    await host.quiet(3)
    served = [host.served[lane] for lane in lanes]
    assert max(served) < 1.3 * min(served)


async def test_a_disk_gets_its_wide_window_back_when_it_is_alone(host, autojump_clock):
    lane = host.busy(MIB)
    await host.quiet(0.5)
    assert lane.in_flight == MIB
    await trio.sleep(ACTIVE_S + 0.1)
    assert lane.in_flight == WIDE_WINDOW
    assert not host.scheduler.fresh


@pytest.mark.parametrize("kind", KINDS)
async def test_a_stream_gives_way_only_while_a_quiet_one_is_delayed(host, autojump_clock, kind):
    traffic = Traffic()
    busy, quiet = host.lane(), Lane(host.scheduler, Party(traffic=traffic))
    background = Lane(host.scheduler, Party(is_background=True))

    def seconds_given_way(*times_s):
        """The quiet disk makes two requests a second, which take so long; 0: none has ended."""
        seconds = 0
        for took_s in times_s:
            if took_s:
                getattr(traffic, kind).add(int(took_s * 1e9), 0)
            for lane, cost in (busy, 4 * MIB), (background, MIB), (quiet, SMALL):
                Turn(lane, cost).end()
                lane.charge(cost)
            assert background.party.gives_way
            seconds += 0.5 * busy.party.gives_way
            autojump_clock.jump(0.5)
        return seconds

    assert seconds_given_way(*[0] * 6) == ACTIVE_S, "a burst is no stream yet"
    assert seconds_given_way(*[0.2, 0.3] * 5) == ACTIVE_S, "a long link is no delay"
    assert seconds_given_way(*[0.001, 0.002] * 5) == 0
    assert seconds_given_way(*[0.03, 0.001] * 5) == 5
    assert seconds_given_way(60, *[0.001] * 30) == LONGEST_CLAIM_S
    autojump_clock.jump(ACTIVE_S)
    assert seconds_given_way(*[0.001] * 6) == ACTIVE_S, "each burst begins narrow"


async def test_disks_on_a_slow_drive_leave_the_shared_window_to_others(host, autojump_clock):
    for _ in range(4):
        host.busy(MIB, rate=MIB / FRESH_S / 4)
    fast = host.busy(MIB)
    await host.quiet(3)
    assert host.served[fast] > 0.9 * 3 * RATE


@pytest.mark.parametrize(("flush_s", "pause_s"), [(0.002, 0.002), (5, LONGEST_PAUSE_S)])
async def test_a_busy_disk_pauses_briefly_for_a_flush(host, autojump_clock, flush_s, pause_s):
    busy, quiet, flushed = host.lane(), host.lane(), []
    busy.submit(MIB, Turn.end)
    quiet.submit(SMALL, Turn.end)

    async def flush(done):
        await trio.sleep(flush_s)
        done(0)

    host.nursery.start_soon(flush, host.scheduler.pause_for_flush(quiet.party, flushed.append))
    await busy.turn(NARROW_WINDOW // 2)
    assert trio.current_time() == pytest.approx(pause_s)
    host.scheduler.pause_for_flush(quiet.party, flushed.append)
    assert busy.admit(NARROW_WINDOW // 2), "flushes that follow each other must not starve it"
    await trio.sleep(flush_s)
    assert flushed == [0]


async def test_a_flush_right_after_a_pause_gets_its_own_a_little_later(host, autojump_clock):
    busy, quiet = host.lane(), host.lane()
    busy.submit(MIB, Turn.end)
    quiet.submit(SMALL, Turn.end)
    first_done = host.scheduler.pause_for_flush(quiet.party, lambda _: None)
    await trio.sleep(0.01)
    first_done(0)

    host.scheduler.pause_for_flush(quiet.party, lambda _: None)
    await trio.sleep(0.004)
    assert busy.admit(NARROW_WINDOW // 2)
    await trio.sleep(0.002)
    await busy.turn(NARROW_WINDOW // 2)
    assert trio.current_time() == pytest.approx(0.015 + LONGEST_PAUSE_S)


@pytest.mark.parametrize(("flush_s", "pause_s"), [(0.0045, 0.0045), (inf, LONGEST_PAUSE_S)])
async def test_a_late_flush_in_the_commit_lane_gets_one_pause(
    host, autojump_clock, flush_s, pause_s
):
    busy, quiet = host.lane(), host.lane()
    busy.submit(MIB, Turn.end)
    quiet.submit(SMALL, Turn.end)

    async def flush(done):
        await trio.sleep(flush_s)
        done(0)

    async def wait_s():
        began = trio.current_time()
        (await busy.turn(NARROW_WINDOW // 2)).end()
        return trio.current_time() - began

    host.late_flush(busy.party)
    assert await wait_s() == 0, "a busy disk's flush pauses nobody"
    for _ in range(2):  # A flush that hangs must not take the next one's pause.
        host.nursery.start_soon(flush, host.late_flush(quiet.party))
        assert await wait_s() == pytest.approx(pause_s, abs=LOOK_EVERY_S)
        await trio.sleep(LONGEST_PAUSE_S)
        assert await wait_s() == 0


@pytest.mark.parametrize(("flushes", "pause_s"), [(3, 0.012), (20, LONGEST_PAUSE_S)])
async def test_flushes_that_overlap_share_one_pause(host, autojump_clock, flushes, pause_s):
    busy, quiet, started = host.lane(), host.lane(), []
    busy.submit(MIB, Turn.end)
    quiet.submit(SMALL, Turn.end)
    began, done = trio.current_time(), host.late_flush(quiet.party)
    busy.submit(MIB, lambda _: started.append(trio.current_time() - began))
    for left in reversed(range(flushes)):
        await trio.sleep(0.004)
        done(0)
        if left:
            done = host.late_flush(quiet.party)
    await trio.sleep(LONGEST_PAUSE_S)
    assert started == [pytest.approx(pause_s, abs=1.1 * LOOK_EVERY_S)]


async def test_a_late_event_loop_starts_work_between_two_pauses(host, autojump_clock):
    busy, quiet, started = host.lane(), host.lane(), []
    busy.submit(MIB, Turn.end)
    quiet.submit(SMALL, Turn.end)
    for _ in range(2):
        host.late_flush(quiet.party)
    busy.submit(MIB, started.append)
    await trio.testing.wait_all_tasks_blocked()
    assert not started
    autojump_clock.jump(2 * LONGEST_PAUSE_S)
    await trio.testing.wait_all_tasks_blocked()
    assert started


async def test_a_late_flush_does_not_prolong_the_pause_of_another(host, autojump_clock):
    busy, quiet, started = host.lane(), host.lane(), []
    busy.submit(MIB, Turn.end)
    quiet.submit(SMALL, Turn.end)
    done = host.scheduler.pause_for_flush(quiet.party, lambda _: None)
    busy.submit(MIB, started.append)
    await trio.sleep(LONGEST_PAUSE_S / 2)
    assert not started
    done(0)
    host.late_flush(quiet.party)
    autojump_clock.jump(LONGEST_PAUSE_S)  # The event loop misses the busy disk's time to run.
    await trio.testing.wait_all_tasks_blocked()
    assert started


@pytest.mark.parametrize("in_lane", [0, 2, 3])
@pytest.mark.parametrize("flush_s", [0.004, 0.03])
async def test_flushes_without_end_leave_a_busy_disk_a_third(
    host, autojump_clock, flush_s, in_lane
):
    busy = host.busy(NARROW_WINDOW // 2)
    in_python = partial(host.scheduler.pause_for_flush, done=lambda _: None)

    async def commit_forever(lane, flush):
        while True:
            lane.submit(1, Turn.end)
            done = flush(lane.party)
            await trio.sleep(flush_s)
            done(0)

    for number in range(3):
        flush = host.late_flush if number < in_lane else in_python
        host.nursery.start_soon(commit_forever, host.lane(), flush)
        await trio.sleep(0.0017)
    await trio.sleep(0.1)
    before = host.served[busy]
    await trio.sleep(0.2)
    assert busy.party.gives_way
    assert host.served[busy] - before >= 0.2 * RATE / 3


@pytest.mark.parametrize("readers", [8, 16])
async def test_large_reads_in_the_read_lane_do_not_starve_a_copy(host, autojump_clock, readers):
    cost = NARROW_WINDOW // 2

    async def read_forever(lane):
        while True:
            if (lane.room() or 0) > 0:  # The read lane's last read may exceed its room.
                turn = Turn(lane, cost)
                lane.charge(cost)
            else:
                turn = await lane.turn(cost)
            host.free_at[RATE] = max(host.free_at[RATE], trio.current_time()) + cost / RATE
            await trio.sleep_until(host.free_at[RATE])
            turn.end()
            await trio.sleep(0.0001)

    copy = host.busy(MIB)
    for _ in range(readers):
        host.nursery.start_soon(read_forever, host.lane())
    await host.quiet(0.5)
    before = host.served[copy]
    await host.quiet(1)
    assert host.served[copy] - before >= 0.5 * RATE / (readers + 1)


async def test_a_large_piece_of_background_work_leaves_room_for_disks(host, autojump_clock):
    disk, scrub = host.lane(), Lane(host.scheduler, Party(is_background=True))
    for lane in (disk, scrub):
        lane.submit(4 * MIB, Turn.end)
    await host.quiet(0.1)
    await scrub.turn(4 * MIB)
    assert disk.party.gives_way
    assert disk.admit(MIB)


async def test_requests_that_hang_hold_up_their_lane_only_briefly(host, autojump_clock):
    lane = host.lane()
    hung = await lane.turn(WIDE_WINDOW)
    assert await host.request(lane, SMALL) == pytest.approx(STUCK_S, rel=0.01)
    hung.end()
    assert lane.in_flight == 0


async def test_a_cancelled_request_takes_no_room(host, autojump_clock):
    lane = host.lane()
    first = await lane.turn(WIDE_WINDOW)
    with trio.move_on_after(STUCK_S / 2):
        await lane.turn(MIB)
    first.end()
    await trio.sleep(STUCK_S)
    assert (lane.in_flight, len(lane.waiting), lane.turns) == (0, 0, set())


@pytest.mark.parametrize("seed", range(5))
async def test_each_lane_starts_all_its_requests_in_order(host, autojump_clock, seed):
    rng, lanes = Random(seed), [host.lane() for _ in range(3)]
    asked, started = defaultdict(list), defaultdict(list)

    async def finish(turn):
        for part in (turn.cost // 2, None):
            await trio.sleep(rng.choice([0, 0.01, 2]))
            turn.end(part)

    def start(number, turn):
        assert turn.lane.in_flight - turn.cost < WIDE_WINDOW
        started[turn.lane].append(number)
        host.nursery.start_soon(finish, turn)

    for number in range(200):
        lane = rng.choice(lanes)
        asked[lane].append(number)
        lane.submit(rng.choice([SMALL, MIB, 4 * MIB]), partial(start, number))
        lane.rest(rng.choice([0, 0, 0.05]))
        await trio.sleep(rng.choice([0, 0.02]))
    await trio.sleep(1000)
    assert started == asked
    assert not any(lane.in_flight or lane.turns for lane in lanes)


def test_a_long_queue_may_end_at_once_with_the_pollers_timers():
    async def main():
        async with trio.open_nursery() as nursery:
            lane = Lane(Scheduler(nursery), Party())
            first = await lane.turn(WIDE_WINDOW)
            for _ in range(5000):
                lane.submit(SMALL, Turn.end)
            first.end()
            await lane.turn(SMALL)
            assert not lane.waiting

    poller.run(main)
