"""A progress bar with rate and time left, for work that takes longer than a second."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar

AFTER_S = 1.0
HIDDEN = ContextVar("HIDDEN", default=False)
"""Whether bars are suppressed, as with --json."""

Moved = Callable[[int], None]
"""Called with the number of bytes done since the last call."""


@contextlib.contextmanager
def progress(title: str, total_bytes: int | None, things: bool = False) -> Iterator[Moved]:
    """Show a bar on a terminal (standard error); elsewhere nothing.

    Args:
        total_bytes: None when it is not known in advance.
        things: count items instead of bytes.
    """
    if HIDDEN.get() or not sys.stderr.isatty():
        yield lambda _count: None
        return
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        MofNCompleteColumn,
        Progress,
        ProgressColumn,
        TextColumn,
        TimeRemainingColumn,
        TransferSpeedColumn,
    )

    counts: tuple[ProgressColumn, ...] = (MofNCompleteColumn(),)
    if not things:
        counts = (DownloadColumn(binary_units=True), TransferSpeedColumn())
    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        *counts,
        TimeRemainingColumn(),
    )
    bar = Progress(*columns, console=Console(stderr=True), transient=True)
    task = bar.add_task(title, total=total_bytes)
    began = time.monotonic()
    shown = False

    def moved(count: int) -> None:
        nonlocal shown
        bar.update(task, advance=count)
        if not shown and time.monotonic() - began > AFTER_S:
            shown = True
            bar.start()

    try:
        yield moved
    finally:
        if shown:
            bar.stop()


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
