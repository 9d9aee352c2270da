"""What a durable append of 8 KiB costs a trio task: in a worker thread, or through Linux AIO."""

from __future__ import annotations

import os
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing
from itertools import product
from pathlib import Path
from statistics import mean, median, quantiles

import trio

from benchmarks.layouts.aio import WRITE, Aio
from benchmarks.layouts.drive import MIB, write_whole

APPEND = 8192
TURN = 100
Append = Callable[[int], Awaitable[None]]


def _in_thread(stack: ExitStack, path: Path) -> Append:
    fd, data = os.open(path, os.O_WRONLY), os.urandom(APPEND)
    stack.callback(os.close, fd)

    def append(offset: int) -> None:
        os.pwrite(fd, data, offset)
        os.fdatasync(fd)

    return lambda offset: trio.to_thread.run_sync(append, offset)


def _through_aio(stack: ExitStack, path: Path) -> Append:
    stack.callback(os.close, fd := os.open(path, os.O_WRONLY | os.O_DIRECT | os.O_DSYNC))
    stack.callback(os.close, eventfd := os.eventfd(0))
    aio = stack.enter_context(closing(Aio(eventfd)))
    aio.buffer[:APPEND] = os.urandom(APPEND)

    async def append(offset: int) -> None:
        aio.submit(WRITE, [(fd, offset, APPEND)])
        await trio.lowlevel.wait_readable(eventfd)
        os.eventfd_read(eventfd)
        aio.wait()

    return append


async def _in_turns(ways: dict[str, Append], turns: int) -> dict[str, dict[str, float]]:
    waits: dict[str, list[float]] = {name: [] for name in ways}
    costs: dict[str, list[float]] = {name: [] for name in ways}
    for turn, name in product(range(turns), ways):
        before = time.process_time()
        for number in range(turn * TURN, (turn + 1) * TURN):
            began = time.monotonic()
            await ways[name](number * APPEND)
            waits[name].append((time.monotonic() - began) * 1e6)
        costs[name].append((time.process_time() - before) * 1e6 / TURN)
    return {
        name: {
            "median_us": median(waits[name]),
            "p99_us": quantiles(waits[name], n=100)[-1],
            "cpu_us": mean(costs[name]),
        }
        for name in ways
    }


def measure(directory: Path, turns: int) -> dict[str, dict[str, float]]:
    """Return the figures of each way to append, on fallocated and on written blocks."""
    size_mib = turns * TURN * APPEND // MIB + 1
    with ExitStack() as stack:
        ways = {}
        for name, way in (("thread", _in_thread), ("AIO", _through_aio)):
            with (path := directory / f"{name}, fallocated").open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, size_mib * MIB)
            ways[path.name] = way(stack, path)
            write_whole(path := directory / f"{name}, written", size_mib)
            ways[path.name] = way(stack, path)
        return trio.run(_in_turns, ways, turns)
