"""Limits of a disk: no more than they allow, in order, and no less where there is more to do."""

from __future__ import annotations

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock

from sheepfs.volume.throttle import BURST_S, Throttle

REQUESTS = st.lists(st.tuples(st.floats(0, 0.2), st.integers(0, 1 << 20)), min_size=1, max_size=40)


async def begun(
    throttle: Throttle, requests: list[tuple[float, int]]
) -> list[tuple[float, int, int]]:
    """Send requests, each so long after the one before; returns when they began, which, how large.

    Times are in seconds since the first was sent.
    """
    found: list[tuple[float, int, int]] = []
    start = trio.current_time()
    for number, (after_s, size) in enumerate(requests):
        await trio.sleep(after_s if number else 0)

        def begin(number: int = number, size: int = size) -> None:
            found.append((trio.current_time() - start, number, size))

        throttle.begin(size, begin)
    with trio.fail_after(3600):
        while len(found) < len(requests):
            await trio.sleep(0.01)
    return found


@given(REQUESTS, st.integers(1, 500), st.integers(1 << 16, 1 << 24))
def test_no_more_begins_than_the_limits_allow(
    requests: list[tuple[float, int]], iops: int, bandwidth: int
) -> None:
    async def main() -> list[tuple[float, int, int]]:
        async with trio.open_nursery() as nursery:
            return await begun(Throttle(nursery, iops, bandwidth), requests)

    found = trio.run(main, clock=MockClock(autojump_threshold=0))
    assert [number for _, number, _ in found] == list(range(len(requests)))
    for first in range(len(found)):
        for last in range(first + 1, len(found)):
            # What began before the last one of them had to be paid for by then.
            allowed_s = found[last][0] - found[first][0] + BURST_S + 1e-6
            assert (last - first) / iops <= allowed_s
            assert sum(size for *_, size in found[first:last]) / bandwidth <= allowed_s


async def test_what_may_begin_does(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    found = await begun(Throttle(nursery, 100, 0), [(0.0, 4096)] * 1001)
    assert found[-1][0] == pytest.approx(10, rel=0.02)
    found = await begun(Throttle(nursery, 0, 10 << 20), [(0.0, 1 << 20)] * 101)
    assert found[-1][0] == pytest.approx(10, rel=0.02)


async def test_who_waits_goes_by_new_limits(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    throttle = Throttle(nursery, 1, 0)
    nursery.start_soon(begun, throttle, [(0.0, 4096)] * 10_000)
    await trio.sleep(1.5)
    throttle.set(0, 0)
    began = trio.current_time()
    await begun(throttle, [(0.0, 4096)])
    assert trio.current_time() - began < 1.1


async def test_the_same_limits_again_change_nothing(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    """A mount takes them from each record that it reads."""
    throttle = Throttle(nursery, 1, 0)

    async def set_again() -> None:
        while True:
            throttle.set(1, 0)
            await trio.sleep(0.1)

    nursery.start_soon(set_again)
    found = await begun(throttle, [(0.0, 4096)] * 10)
    assert found[-1][0] > 8.5
