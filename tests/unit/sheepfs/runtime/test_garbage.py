"""Cycles are freed by the clock, however little the program allocates."""

import gc
import itertools
import weakref
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from sheepfs.runtime import garbage

FULL_S = 1.0


class Cycle:
    def __init__(self):
        self.itself = self


@pytest.fixture(autouse=True)
def slow_collector_that_never_starts_by_itself(monkeypatch):
    clock = itertools.count(step=FULL_S)
    monkeypatch.setattr(garbage, "time", SimpleNamespace(thread_time=clock.__next__))
    gc.disable()
    yield
    gc.enable()


async def seconds_until_freed(age_s):
    """Return how long a cycle outlives its last use, which is at this age."""
    garbage.start_collecting_garbage()
    await trio.sleep(1.5 * garbage.INTERVAL_S)
    cycle = Cycle()
    await trio.sleep(age_s)
    found, began = weakref.ref(cycle), trio.current_time()
    del cycle
    with trio.fail_after(2 * FULL_S / garbage.FULL_SHARE):
        while found():
            await trio.sleep(garbage.INTERVAL_S)
    return trio.current_time() - began


def test_a_young_cycle_is_freed_at_the_next_turn():
    clock = MockClock(autojump_threshold=0)
    assert trio.run(seconds_until_freed, 0, clock=clock) == garbage.INTERVAL_S


def test_an_old_cycle_waits_for_a_full_collection_which_is_rare_if_it_is_slow():
    clock = MockClock(autojump_threshold=0)
    waited_s = trio.run(seconds_until_freed, garbage.INTERVAL_S, clock=clock)
    assert waited_s == pytest.approx(FULL_S / garbage.FULL_SHARE, abs=2 * garbage.INTERVAL_S)
