"""Running the chores of a periodic job, so that one which fails or hangs stops no other."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from sheepfs.core.errors import SheepError, TerminalError
from sheepfs.core.quoting import cause
from sheepfs.runtime.tasks import first_error
from sheepfs.runtime.units import format_duration

log = logging.getLogger(__name__)
_T = TypeVar("_T")


async def outcome_of(work: Callable[[], Awaitable[_T]], patience_s: float) -> _T | SheepError:
    """Return a chore's result, or else why it has none.

    To be given up after `patience_s`, a chore must do what blocks in a thread that it abandons.
    """
    try:
        with trio.move_on_after(patience_s):
            return await work()
    except Exception as raised:
        log.debug("a chore has failed", exc_info=True)
        error = first_error(raised)
        return error if isinstance(error, SheepError) else TerminalError(cause(error))
    return TerminalError(f"it has not ended within {format_duration(patience_s)}")
