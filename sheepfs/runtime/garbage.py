"""Collecting reference cycles by the clock, in programs that run for months.

Python's collector counts objects, not bytes, and our programs let many pile up before it runs. But
a few objects in a cycle can hold megabytes, such as the buffers of a closed connection or disk.

A full collection pauses the program, and for longer the more objects it has. A mount has many.
"""

import gc
import sys
import time

import trio

INTERVAL_S = 60.0
FULL_SHARE = 1 / 10_000
"""Full collections take at most this share of the time."""
LONG_PAUSE_S = 0.1
"""After a longer one, the next also waits until the program has grown by `GROWTH`."""
GROWTH = 1.5
_NEVER = 2**31 - 1


def start_collecting_garbage() -> None:
    """Collect garbage regularly, until this run of trio ends."""
    trio.lowlevel.spawn_system_task(_collect_regularly)


async def _collect_regularly() -> None:
    full_at = full_from_blocks = 0.0
    while True:
        await trio.sleep(INTERVAL_S)
        gc.collect(1)  # This looks only at the objects that are new since the last time.
        if trio.current_time() >= full_at and sys.getallocatedblocks() >= full_from_blocks:
            began_s = time.thread_time()
            gc.collect()
            pause_s = time.thread_time() - began_s
            full_at = trio.current_time() + pause_s / FULL_SHARE
            full_from_blocks = GROWTH * sys.getallocatedblocks() if pause_s > LONG_PAUSE_S else 0
        if full_from_blocks:
            # Python starts a full collection itself after 50 partial ones, and this loop makes
            # one each minute. Turn that off, or the long pause would come about every hour.
            gc.set_threshold(*gc.get_threshold()[:2], _NEVER)
