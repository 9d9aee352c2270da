"""Cycles are freed by the clock, and a program that this would pause for long is spared."""

import gc
import itertools
import weakref
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from sheepfs.runtime import garbage

DAY_S = 86_400


class Cycle:
    def __init__(self):
        self.itself = self


@pytest.fixture
def lifetime(monkeypatch):
    """Return for how long a cycle outlives its last use; None if for over a day."""

    async def watch(age_s, growth):
        garbage.start_collecting_garbage()
        await trio.sleep(1.5 * garbage.INTERVAL_S)
        cycle = Cycle()
        await trio.sleep(age_s)
        found, began = weakref.ref(cycle), trio.current_time()
        del cycle
        garbage.sys.getallocatedblocks = lambda: 1000 * growth
        with trio.move_on_after(DAY_S):
            while found():
                await trio.sleep(garbage.INTERVAL_S)
            return trio.current_time() - began

    def measure(pause_s, age_s, growth=1):
        clock = itertools.count(step=pause_s)
        monkeypatch.setattr(garbage, "time", SimpleNamespace(thread_time=clock.__next__))
        monkeypatch.setattr(garbage, "sys", SimpleNamespace(getallocatedblocks=lambda: 1000))
        return trio.run(watch, age_s, growth, clock=MockClock(autojump_threshold=0))

    thresholds = gc.get_threshold()
    gc.disable()
    yield measure
    gc.set_threshold(*thresholds)
    gc.enable()


def test_a_young_cycle_is_freed_at_the_next_turn(lifetime):
    assert lifetime(pause_s=1, age_s=0) == 60


def test_an_old_cycle_waits_longer_if_full_collections_are_slower(lifetime):
    assert lifetime(pause_s=0.005, age_s=60) == 60
    assert lifetime(pause_s=0.05, age_s=60) == pytest.approx(500, abs=120)


def test_a_long_pause_is_repeated_only_after_the_program_has_grown(lifetime):
    assert lifetime(pause_s=0.5, age_s=60, growth=1.4) is None
    assert lifetime(pause_s=0.5, age_s=60, growth=1.6) == pytest.approx(5000, abs=120)


def test_python_does_not_repeat_a_long_pause_by_itself(lifetime):
    gc.set_threshold(100, 20, 50)
    assert lifetime(pause_s=0.5, age_s=60) is None
    full_before = gc.get_stats()[2]["collections"]
    # Python starts a full collection only once a quarter of the old objects is new.
    survivors = [[] for _ in gc.get_objects()]
    gc.collect(1)
    gc.enable()
    survivors += [[] for _ in range(1000)]
    assert gc.get_stats()[2]["collections"] == full_before
