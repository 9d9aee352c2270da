"""Real waiting times. Tests only record them; `tools/bench stalls` holds them to their limits.

How long something takes beside other tests tells how busy the machine is.
"""

import pytest


def pytest_itemcollected(item):
    if "record_stall" in item.fixturenames:
        item.add_marker("stalls")


@pytest.fixture
def record_stall(request):
    """A function of what waited, how long, and its limit on an idle machine."""

    def record(what, waited_s, limit_s):
        print(f"{what}: {waited_s:.3f} s (limit when idle: {limit_s:.3f} s)")
        request.node.user_properties.append(("stall", f"{waited_s} {limit_s} {what}"))

    return record
