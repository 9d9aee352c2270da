"""Waiting for a condition, with a deadline, instead of sleeping and hoping."""

from __future__ import annotations

import select
from collections.abc import Callable

import trio

DEADLINE_S = 60.0
"""For whatever must happen: only a hang takes this long, however busy the machine is."""
BLOCKED_S = 2 * DEADLINE_S
"""A thread that a test blocks goes on by itself only after the test has missed its deadline."""


async def wait_until(condition: Callable[[], object], deadline_s: float = DEADLINE_S) -> None:
    """Wait until `condition()` is true; TooSlowError after the deadline."""
    with trio.fail_after(deadline_s):
        while not condition():
            await trio.sleep(0.005)


def becomes_readable(file, deadline_s=DEADLINE_S):
    """Wait for input. Not with select(2): a worker's descriptors may be above its 1,023."""
    poll = select.poll()
    poll.register(file, select.POLLIN)
    return bool(poll.poll(deadline_s * 1000))
