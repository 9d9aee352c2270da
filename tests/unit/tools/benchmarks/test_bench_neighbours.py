"""The verdicts of `tools/bench neighbours`."""

from dataclasses import asdict, replace

import pytest

from benchmarks.bench_neighbours import Cell, repeat_if_stalled, table, waits_ms
from benchmarks.slow_drive import STALL_LOOKS, has_stalled

AT_THE_LIMITS = Cell(None, "stream", "commits", 1.0, 8.0, 1000.0, 100, 10.0, 5.0, "MB/s")
PLAIN = replace(AT_THE_LIMITS, beside_ms=50.0, rate_alone=None)


@pytest.mark.parametrize(
    ("changes", "missed"),
    [
        ({}, []),
        ({"beside_ms": 8.1, "plain": PLAIN}, ["median"]),
        ({"beside_ms": 50, "plain": PLAIN, "iops": 3000}, []),
        ({"beside_ms": 51, "plain": PLAIN, "iops": 3000}, ["median"]),
        ({"longest_ms": 1001, "iops": 3000}, ["longest"]),
        ({"longest_ms": 2000, "iops": 500}, []),
        ({"longest_ms": 2001, "iops": 500, "rate_beside": 4.9}, ["longest", "rate"]),
    ],
)
def test_a_cell_names_the_limits_that_it_misses(changes, missed):
    cell = replace(AT_THE_LIMITS, **changes)
    assert cell.missed() == missed
    shown = table({"cells": [{**asdict(cell), "missed": missed}]})
    assert shown.endswith(f"{', '.join(missed) or 'ok'} |")


def test_only_requests_that_met_the_neighbour_count():
    assert waits_ms([(0, 1), (2, 4), (5, 8), (9, 13)], [(3, 6)]) == [2000, 3000]


@pytest.mark.parametrize(
    ("longest_ms", "stalled", "repeats"),
    [([1001], False, 0), ([1000], True, 0), ([1001, 1000], True, 1), ([1001] * 3, True, 2)],
)
def test_only_a_miss_on_a_stalled_drive_is_repeated(longest_ms, stalled, repeats):
    runs = (replace(AT_THE_LIMITS, longest_ms=ms, drive_stalled=stalled) for ms in longest_ms)
    cell = repeat_if_stalled(runs.__next__)
    assert (cell.repeats, cell.longest_ms) == (repeats, longest_ms[-1])


def test_neither_an_idle_drive_nor_a_long_queue_is_a_stall():
    def stat(writes, in_flight):
        return f"0 0 0 0 {writes} 0 0 0 {in_flight} 0 0 0 0 0 0 0 0"

    looks = range(STALL_LOOKS + 1)
    assert has_stalled([stat(7, 1) for _ in looks])
    assert not has_stalled([stat(7, 0) for _ in looks])
    assert not has_stalled([stat(writes, 128) for writes in looks])
