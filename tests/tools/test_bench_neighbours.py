"""The verdicts of `tools/bench neighbours`."""

from dataclasses import asdict, replace

import pytest

from benchmarks.bench_neighbours import Cell, table, waits_ms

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
