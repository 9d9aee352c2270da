"""Collecting reference cycles by the clock, in programs that run for months.

Python's collector runs after so many allocations, and our programs make it run rarely. But a few
objects in a cycle can hold megabytes, such as the buffers of a closed connection or a closed disk.
"""

import gc
import time

import trio

INTERVAL_S = 60.0
FULL_SHARE = 1 / 10_000
"""Of the time, full collections take at most this. Their pause grows with the program's memory."""


def start_collecting_garbage() -> None:
    """Collect garbage regularly, until this run of trio ends."""
    trio.lowlevel.spawn_system_task(_collect_regularly)


async def _collect_regularly() -> None:
    next_full = 0.0
    while True:
        await trio.sleep(INTERVAL_S)
        gc.collect(1)  # This looks only at the objects that are new since the last time.
        if trio.current_time() >= next_full:
            began_s = time.thread_time()
            gc.collect()
            next_full = trio.current_time() + (time.thread_time() - began_s) / FULL_SHARE
