"""Repeating output: redrawn in place on a terminal, appended elsewhere."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from sheepctl.output import complain
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.runtime.tasks import first_error

CLEAR = "\x1b[H\x1b[2J\x1b[3J"
Shown = TypeVar("Shown")


async def watch(
    interval_s: float | None,
    look: Callable[[], Awaitable[Shown]],
    show: Callable[[Shown], int],
) -> int:
    """Poll and show: once if `interval_s` is None, else until interrupted.

    Args:
        look: fetches the data; after its first success, errors are printed and retried.
        show: prints what was fetched and returns the exit code.

    Raises:
        SheepError: the first poll failed.
    """
    found = await look()
    if interval_s is None:
        return show(found)
    while True:
        if sys.stdout.isatty():
            sys.stdout.write(CLEAR)
        show(found)
        sys.stdout.flush()
        found = await _next(interval_s, look)


async def _next(interval_s: float, look: Callable[[], Awaitable[Shown]]) -> Shown:
    while True:
        await trio.sleep(interval_s)
        try:
            return await look()
        except* UsageError:
            raise
        except* SheepError as group:
            complain(f"{first_error(group)}; trying again")
