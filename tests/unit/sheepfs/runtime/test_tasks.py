"""Tests of sheepfs.runtime.tasks."""

from __future__ import annotations

import trio
from trio.testing import MockClock

from sheepfs.runtime.tasks import sleep_about


async def test_who_looks_around_now_and_then_wakes_up_with_all_others(
    autojump_clock: MockClock,
) -> None:
    woken: set[float] = set()

    async def look_around(begin_s: float) -> None:
        await trio.sleep(begin_s)
        for _ in range(5):
            before = trio.current_time()
            await sleep_about(1)
            woken.add(trio.current_time() % 1)
            assert 0.49 <= trio.current_time() - before <= 1.51

    async with trio.open_nursery() as nursery:
        for number in range(100):
            nursery.start_soon(look_around, number * 0.07)
    assert len(woken) == 1


async def test_a_pause_always_takes_time(autojump_clock: MockClock) -> None:
    for _ in range(1000):
        before = trio.current_time()
        await sleep_about(0.05)
        assert trio.current_time() - before >= 0.02
