"""Progress and notes of an operation. The front end decides how they are shown."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from contextvars import ContextVar

Moved = Callable[[int], None]
"""Called with the number of bytes done since the last call."""
ShowProgress = Callable[[str, int | None, bool], contextlib.AbstractContextManager[Moved]]
"""Takes the arguments of `progress`."""

SHOW_PROGRESS: ContextVar[ShowProgress | None] = ContextVar("SHOW_PROGRESS", default=None)
SHOW_NOTE: ContextVar[Callable[[str], None]] = ContextVar(
    "SHOW_NOTE", default=logging.getLogger("sheepfs.api").info
)


def note(text: str) -> None:
    """Tell the user something that is not an error."""
    SHOW_NOTE.get()(text)


def progress(
    title: str, total_bytes: int | None, things: bool = False
) -> contextlib.AbstractContextManager[Moved]:
    """Report the progress of the block.

    Args:
        total_bytes: None when it is not known in advance.
        things: count items instead of bytes.
    """
    show = SHOW_PROGRESS.get()
    return show(title, total_bytes, things) if show else contextlib.nullcontext(lambda _count: None)


@contextlib.contextmanager
def steps(title: str, step_bytes: int = 0) -> Iterator[Callable[[int, int], None]]:
    """Yield `on_progress(done, total)`, which counts steps; the bar shows them, or their bytes."""
    with contextlib.ExitStack() as stack:
        moved: Moved | None = None
        before = 0

        def on_progress(done: int, total: int) -> None:
            nonlocal moved, before
            unit = step_bytes or 1
            if moved is None:
                moved = stack.enter_context(progress(title, total * unit, not step_bytes))
            moved((done - before) * unit)
            before = done

        yield on_progress
