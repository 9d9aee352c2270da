"""Which tests run, and in which order."""

import pytest

from e2e.soak import SOAK

FIRST = (
    "tests/e2e/test_three_hosts.py",
    "tests/e2e/test_packages.py",
    "tests/e2e/test_torture.py",
    "tests/e2e/test_partition.py",
    "tests/e2e/proxmox/",
    "tests/sim/test_seeds.py",
    "tests/test_source.py",
    "tests/e2e/guests/",
    "tests/e2e/",
    "tests/sim/",
)
"""Workers take whole files. The longest come first, so that all workers end together."""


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


def _rank(item):
    return next((n for n, path in enumerate(FIRST) if item.nodeid.startswith(path)), len(FIRST))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if not SOAK:
        # Not skipped: the list of skips is for what this machine lacks.
        left_out = {item for item in items if item.get_closest_marker("full_length")}
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]
    if hasattr(config, "workerinput"):
        items.sort(key=_rank)
