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
