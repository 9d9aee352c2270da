"""Which tests run, and in which order."""

import pytest

from e2e.soak import SOAK
from harness.costs import Row, read_table

WAITING_FACTOR = 3
"""An end-to-end test mostly waits, so it lasts about this much longer than others of its cost."""


def pytest_configure(config):
    config.addinivalue_line("markers", "gate_cases(*ids): all other cases belong to the soak")


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector, name):
    """Apply `gate_cases`. An unknown id is an error, or a renamed case would leave the gate."""
    cases = yield
    if isinstance(cases, list) and cases and (mark := cases[0].get_closest_marker("gate_cases")):
        by_id = {case.callspec.id: case for case in cases}
        if unknown := set(mark.args) - by_id.keys():
            raise collector.CollectError(f"{name} has no case {sorted(unknown)}: {list(by_id)}")
        for other in by_id.keys() - set(mark.args):
            by_id[other].add_marker("soak")
    return cases


def pytest_itemcollected(item):
    if item.get_closest_marker("soak"):
        item.add_marker("slow")
    if "planted_bug" in item.name:
        item.add_marker("planted")


def _sort_longest_first(items):
    """Workers take whole files. If the longest come first, all workers end together."""
    table = read_table()
    has_slow = any(item.get_closest_marker("slow") for item in items)

    def duration(item):
        file = item.nodeid.partition("::")[0]
        row = table.get(file, Row())
        cost_s = row.quick_s + (row.slow_s if has_slow else 0)
        return cost_s * (WAITING_FACTOR if file.startswith("tests/e2e/") else 1)

    items.sort(key=duration, reverse=True)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if not SOAK:
        # Not skipped: the list of skips is for what this machine lacks.
        left_out = {item for item in items if item.get_closest_marker("full_length")}
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]
    if hasattr(config, "workerinput"):
        _sort_longest_first(items)
